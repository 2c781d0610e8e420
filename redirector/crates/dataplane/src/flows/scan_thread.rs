//! The thread that scans the flow tables. It has its own access to the maps, so nothing waits for it.

use std::path::Path;
use std::sync::{Arc, Weak};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use anyhow::Result;
use parking_lot::Mutex;
use redirector_base::clock::now;
use redirector_base::error::with_causes;
use redirector_base::worker;
use redirector_ebpf::reason::Reason;
use redirector_ebpf::tables::BackendState;
use redirector_ebpf::tables::flow::WAYS;
use redirector_tables::error::MapsError;
use redirector_tables::flows::FlowCounts;
use redirector_tables::liveness::LivenessTables as _;
use redirector_tables::scan_result::ScanResult;

use super::inquiry::Inquiries;
use super::scan::{FlowScan, ScanTask};
use crate::maps::Maps;

/// Pause between two parts of a scan. A whole scan takes 5 s.
const PAUSE: Duration = Duration::from_millis(40);
/// The pause at [`Pace::Fast`], or if a client must soon be tickled again. A whole scan takes 1 s.
const SHORT_PAUSE: Duration = Duration::from_millis(8);

/// Pauses accumulate up to this length while the parts take little time, so that an idle agent seldom wakes up.
const LONGEST_PAUSE: Duration = Duration::from_millis(640);

/// The longest that the thread works without a pause, unless one part takes longer.
const LONGEST_BURST: Duration = Duration::from_millis(2);

/// Interval at which the claims on source ports are aged.
const CLAIM_AGEING_INTERVAL: Duration = Duration::from_secs(3600);

/// How soon the agent needs the result of a scan.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pace {
    /// Nothing waits for it.
    #[default]
    Slow,
    /// A short migration runs, a backend drains, or closed flows fill the table.
    Fast,
    /// A drain waits for its first count, so the scan does not pause.
    AtOnce,
}

/// Handle of the scan thread. Dropping it stops the thread.
pub struct FlowScanner {
    thread: Thread,
    shared: Arc<Mutex<Shared>>,
}

/// What the thread shares with status queries, so that they need not map and walk the flow tables again.
#[derive(Clone)]
pub struct Scanned {
    /// The scan thread's own handles of the maps.
    pub maps: Arc<Maps>,
    /// The counts of the last scan.
    pub flows: Arc<FlowCounts>,
}

/// The last scan. Any thread may read it.
#[derive(Clone, Default)]
pub struct LastScan(Arc<Mutex<Option<Scanned>>>);

impl LastScan {
    /// Returns `None` until the first scan has ended.
    pub fn get(&self) -> Option<Scanned> {
        self.0.lock().clone()
    }

    fn set(&self, scanned: Scanned) {
        *self.0.lock() = Some(scanned);
    }
}

#[derive(Default)]
struct Shared {
    /// The next scan. The agent sets it, and the thread takes it.
    task: Option<ScanTask>,
    /// Whether the thread waits for a task.
    is_idle: bool,
    /// Result of the last scan.
    result: Option<ScanResult>,
    pace: Pace,
}

impl FlowScanner {
    /// Starts the thread. `directory` has the pinned maps.
    pub fn start(directory: &Path, last: LastScan) -> Result<Self> {
        let maps = Arc::new(Maps::open(directory)?);
        let shared = Arc::<Mutex<Shared>>::default();
        let weak = Arc::downgrade(&shared);
        let thread = worker::spawn("flow scan", move || run(&maps, &weak, &last))?.thread().clone();
        Ok(Self { thread, shared })
    }

    /// Takes the result of the last scan, and starts the next one if none runs. The `pace` also applies to a
    /// scan that runs.
    pub fn exchange(&self, pace: Pace, task: impl FnOnce() -> ScanTask) -> Option<ScanResult> {
        let mut shared = self.shared.lock();
        if shared.is_idle || pace > shared.pace {
            self.thread.unpark();
        }
        shared.pace = pace;
        if std::mem::take(&mut shared.is_idle) {
            shared.task = Some(task());
        }
        shared.result.take()
    }
}

/// Scans until the agent has dropped the shared state.
fn run(maps: &Arc<Maps>, shared: &Weak<Mutex<Shared>>, last: &LastScan) {
    let mut losses = None;
    let mut claims_aged_at = Instant::now();
    let mut last_task = None;
    let mut inquiries = Inquiries::default();
    while let Some(waiting) = shared.upgrade() {
        let mut state = waiting.lock();
        let task = state.task.take();
        state.is_idle = task.is_none();
        drop(state);
        drop(waiting);
        if claims_aged_at.elapsed() >= CLAIM_AGEING_INTERVAL {
            claims_aged_at = Instant::now();
            maps.flows.age_port_claims(now());
        }
        let Some(task) = task else {
            thread::park_timeout(LONGEST_PAUSE);
            continue;
        };

        let with_changes = match &last_task {
            Some(previous) => task.clone().following(previous),
            None => task.clone(),
        };
        match scan(with_changes, maps, &mut inquiries, shared) {
            Ok(result) => {
                // Only now, so that the retry of a failed scan still finds the same changes.
                last_task = Some(task);
                if let Some(result) = &result {
                    last.set(Scanned { maps: maps.clone(), flows: Arc::new(result.kept.clone()) });
                }
                let has_losses = Losses::update(&mut losses, maps);
                let is_incomplete = has_losses || result.as_ref().is_some_and(|result| result.is_incomplete);
                if let Some(shared) = shared.upgrade() {
                    shared.lock().result = result.map(|result| ScanResult { is_incomplete, ..result });
                }
            }
            Err(error) => tracing::error!("cannot scan the flow tables, will retry: {}", with_causes(&error)),
        }
    }
}

/// Scans the flow tables once. Returns `None` if the agent ends.
fn scan(
    task: ScanTask,
    maps: &Maps,
    inquiries: &mut Inquiries,
    shared: &Weak<Mutex<Shared>>,
) -> Result<Option<ScanResult>, MapsError> {
    let mut scan = FlowScan::start(task, maps, &maps.flows)?;
    let mut pause = Duration::ZERO;
    let mut woke_at = Instant::now();
    while let Some(shared) = shared.upgrade() {
        scan.spare_active_backends(|backend| maps.backend_state(backend) == BackendState::Active);
        if let Some(result) = scan.step(maps, &maps.flows, inquiries, now()) {
            return Ok(Some(result));
        }
        let pace = shared.lock().pace;
        drop(shared);
        if pace == Pace::AtOnce {
            continue;
        }
        let is_urgent = pace == Pace::Fast || inquiries.is_urgent(now().into());
        pause += PAUSE;
        if is_urgent || pause >= LONGEST_PAUSE || woke_at.elapsed() >= LONGEST_BURST {
            thread::park_timeout(if is_urgent { SHORT_PAUSE } else { pause });
            pause = Duration::ZERO;
            woke_at = Instant::now();
        }
    }
    Ok(None)
}

/// Counters of flows that the tables have not kept.
#[derive(Clone, Copy)]
struct Losses {
    unrecorded: u64,
    evicted: u64,
}

impl Losses {
    fn read(maps: &Maps) -> Self {
        let count = |reason| maps.counters.reason(reason);
        let unrecorded = count(Reason::FlowBucketFull) + count(Reason::FlowInsertLimit);
        Self { unrecorded, evicted: count(Reason::FlowEvicted) }
    }

    fn total(&self) -> u64 {
        self.unrecorded + self.evicted
    }

    /// Updates the counters of the `last` scan. Returns whether a scan since then may have missed a flow.
    ///
    /// A bucket evicts its oldest flow first, so evictions count only in a flood: more of them than there are buckets.
    /// Before an agent's first scan, each one counts: nothing has deleted closed flows, so they may have displaced idle ones.
    fn update(last: &mut Option<Self>, maps: &Maps) -> bool {
        let known = &maps.liveness.local_status().known_flow_losses;
        let present = Self::read(maps);
        let Some(before) = last.replace(present) else { return present.total() != known.load() };
        // Only the previous result has certainly reached the drains, so the next agent must find newer losses again.
        known.store(before.total());

        let (v4, v6) = maps.flows.capacity();
        present.unrecorded > before.unrecorded || present.evicted > before.evicted + (v4.min(v6) / WAYS) as u64
    }
}
