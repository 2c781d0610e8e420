//! The event log: what happened to a node and its cluster, stored on the node's disk.
//!
//! ```text
//! agent, threads ─► Event log::note ─► bounded queue ─► thread ─► breaker ─► DATA/events.log
//!                                                                  (when full: renamed to events.old)
//! ```
//!
//! Each event is one line with a checksum. Lines are appended and never changed, so a torn or damaged line affects no
//! other event. Readers report damaged lines.
//!
//! Writing an event never blocks. The thread keeps events until the disk accepts them. Events that do not fit into the
//! queue are counted, and the count is logged as an event later.

mod fact;
mod file;
mod follow;
#[cfg(test)]
mod tests;

use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use crossbeam::channel::{Receiver, Sender, bounded};
pub use fact::{Fact, FactKind};
use file::File;
pub use file::{Entry, read};
pub use follow::Follower;
use redirector_types::node::NodeId;
use serde::{Deserialize, Serialize};

use crate::breaker::Breaker;
use crate::moment::Moment;
use crate::worker;

/// Size of the queue, and the maximum number of events that the thread holds.
const QUEUE_LENGTH: usize = 1024;

/// Pause between two attempts while the circuit breaker is closed.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// How long [`EventLog::flush`] waits at most.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);

/// The kind of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// The agent started or ended.
    Agent,
    /// An operator changed the cluster, or a new configuration was applied.
    Change,
    /// A peer became suspect, or alive again.
    Peer,
    /// This node became syncing, active or isolated.
    Own,
    /// This node acquired or released a VIP.
    Takeover,
    /// This node's Raft role changed.
    Role,
    /// The cluster lost its quorum, or has one again.
    Consensus,
    /// Failure detection was paused or resumed.
    DetectionPaused,
    /// Tables differ from what they should be.
    Mismatch,
    /// An error in the tables was repaired.
    Repair,
    /// Stored or received data was damaged and not used.
    Damage,
    /// Invalid input from outside was ignored: from an unknown sender, another cluster or an unknown version.
    InvalidInput,
    /// Two nodes had chosen different backends for one flow.
    Conflict,
    /// The disk failed, or works again.
    Disk,
    /// A backend went down or is up again, or too much of a pool is down.
    Backend,
    /// A service went down, or is up again.
    Service,
    /// A hook failed.
    Hook,
    /// Events before this one are missing.
    Lost,
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// An event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[expect(missing_docs, reason = "the names say it")]
pub struct LoggedEvent {
    /// Wall clock in milliseconds since 1970. It may jump; use it for display only.
    pub at_ms: u64,
    /// Milliseconds since the host booted.
    pub uptime_ms: u64,
    /// Changes with each boot of the host.
    pub boot: u32,
    pub kind: Kind,
    /// The node that the event is about, unless it is this node.
    pub node: Option<NodeId>,
    pub message: String,
    /// The same for programs, if the event is about a fault.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fact: Option<Fact>,
}

impl LoggedEvent {
    /// Creates an event with the current time.
    fn now(kind: Kind, node: Option<NodeId>, what: String) -> Self {
        let Moment { at_ms, uptime_ms, boot } = Moment::now();
        Self { at_ms, uptime_ms, boot, kind, node, message: what, fact: None }
    }

    /// Returns when it was logged.
    pub fn moment(&self) -> Moment {
        Moment { at_ms: self.at_ms, uptime_ms: self.uptime_ms, boot: self.boot }
    }

    /// Returns the message without what a change has changed. The values of a configuration may be tokens, or fingerprints
    /// of passwords.
    pub fn public_message(&self) -> &str {
        match self.message.split_once(':') {
            Some((subject, _)) if self.kind == Kind::Change => subject,
            _ => &self.message,
        }
    }
}

enum Input {
    Event(LoggedEvent),
    Flush(Sender<()>),
}

/// Numbers of events that are not on disk.
#[derive(Debug, Default)]
struct Counts {
    /// Events that wait to be written.
    waiting: AtomicU64,
    /// Events that were dropped since the last one that reports a loss.
    lost: AtomicU64,
}

/// Writes events to the log. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct EventLog {
    inputs: Option<Sender<Input>>,
    counts: Arc<Counts>,
}

impl EventLog {
    /// Creates an event log that discards everything.
    pub fn none() -> Self {
        Self::default()
    }

    /// Starts the event log in a data directory. The file is opened at the first event.
    pub fn start(data: &Path, breaker: Arc<Breaker>) -> Self {
        let (inputs, waiting) = bounded(QUEUE_LENGTH);
        let counts = Arc::<Counts>::default();
        let file = File::new(data);
        let counted = counts.clone();
        match worker::spawn("event log", move || write(file, &waiting, &counted, &breaker)) {
            Ok(_) => Self { inputs: Some(inputs), counts },
            Err(error) => {
                tracing::error!(%error, "cannot start the event log thread: events are not stored");
                Self::none()
            }
        }
    }

    /// Logs an event with the current time. Never blocks.
    pub fn note(&self, kind: Kind, node: Option<NodeId>, what: impl Into<String>) {
        self.send(LoggedEvent::now(kind, node, what.into()));
    }

    /// As [`EventLog::note`], for an event about a fault.
    pub fn note_fact(&self, kind: Kind, node: Option<NodeId>, what: impl Into<String>, fact: Fact) {
        self.send(LoggedEvent { fact: Some(fact), ..LoggedEvent::now(kind, node, what.into()) });
    }

    fn send(&self, event: LoggedEvent) {
        let Some(inputs) = &self.inputs else { return };
        // Count first, since the thread may write the event at once.
        self.counts.waiting.fetch_add(1, Relaxed);
        if inputs.try_send(Input::Event(event)).is_err() {
            self.counts.waiting.fetch_sub(1, Relaxed);
            self.counts.lost.fetch_add(1, Relaxed);
        }
    }

    /// Waits until everything is on disk, but at most for half a second. Logs how many events are lost if the process
    /// exits now.
    pub fn flush(&self) {
        self.flush_within(FLUSH_TIMEOUT);
    }

    /// As [`EventLog::flush`], with another time limit.
    pub fn flush_within(&self, timeout: Duration) {
        let Some(inputs) = &self.inputs else { return };
        let (done, flushed) = bounded(1);
        if inputs.try_send(Input::Flush(done)).is_err() || flushed.recv_timeout(timeout).is_err() {
            let Counts { waiting, lost } = &*self.counts;
            let missing = waiting.load(Relaxed) + lost.load(Relaxed);
            tracing::error!("{missing} events are not on disk and are lost if this process exits: check the disk");
        }
    }
}

/// Writes events in batches until all senders are gone.
fn write(mut file: File, waiting: &Receiver<Input>, counts: &Arc<Counts>, breaker: &Breaker) {
    while let Ok(first) = waiting.recv() {
        let mut events = Vec::new();
        let mut flushes = Vec::new();
        for input in std::iter::once(first).chain(waiting.try_iter()).take(QUEUE_LENGTH) {
            match input {
                Input::Event(event) => events.push(event),
                Input::Flush(done) => flushes.push(done),
            }
        }
        let noted = events.len() as u64;
        let missing = counts.lost.swap(0, Relaxed);
        if missing > 0 {
            let what = format!("{missing} events before this one were not stored");
            events.push(LoggedEvent::now(Kind::Lost, None, what));
        }
        while let Err(again) = append(&mut file, &events, breaker) {
            // If no `EventLog` is left, nobody waits for the disk.
            if Arc::strong_count(counts) == 1 {
                return;
            }
            std::thread::sleep(again);
        }
        counts.waiting.fetch_sub(noted, Relaxed);
        for done in flushes {
            // The receiver may have given up.
            let _ = done.send(());
        }
    }
}

/// Appends events, or returns how long to wait before the next attempt. The circuit breaker logs failures.
fn append(file: &mut File, events: &[LoggedEvent], breaker: &Breaker) -> Result<(), Duration> {
    if events.is_empty() {
        return Ok(());
    }
    let permit = breaker.acquire().map_err(|open| open.again)?;
    let appended = file.append(events);
    permit.report_result(&appended);
    appended.map_err(|_| RETRY_PAUSE)
}
