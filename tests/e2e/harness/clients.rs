//! Clients that run in the background while a backend or a path fails.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use lab::testbed::Lab;
use lab::traffic::{HTTP_PORT, Load, LoadReport, LongConnections, LongReport, Stream, Streaming};

use crate::harness::{Cluster, WAIT_TIMEOUT, ensure_all_ok, wait_until};

/// How long clients may need to reach other backends on a busy machine. The simulation enforces the guides' figures.
pub(crate) const OUTAGE_MAX: Duration = Duration::from_secs(8);

/// Opens connections that exchange several lines a second.
pub(crate) fn open_busy(cluster: &Cluster, targets: &[SocketAddr], count: usize) -> Result<LongConnections> {
    cluster.lab.client().run(|| LongConnections::open(targets, count, Duration::from_millis(250), WAIT_TIMEOUT))?
}

/// Waits until the connections have exchanged several more lines each, on average.
pub(crate) fn wait_for_lines(busy: &LongConnections) -> Result<()> {
    let before = busy.lines();
    wait_until("the connections exchange lines", || Ok(busy.lines() > before + 4 * busy.opened()))
}

/// Checks that all connections to a backend were reset, and that no others broke.
pub(crate) fn ensure_reset_on(report: &LongReport, backend: &str) -> Result<()> {
    let opened = report.backends.get(backend).copied().unwrap_or_default();
    let resets = report.errors.iter().filter(|error| error.contains("Connection reset by peer")).count() as u64;
    ensure!(opened > 0 && (report.broken, resets, report.wrong) == (opened, opened, 0), "{report:#?}");
    ensure!(report.backends.len() > 1, "no connection was on another backend: {report:#?}");
    Ok(())
}

/// Starts UDP flows that never pause, as those of SIP do. Returns when all get replies.
pub(crate) fn start_calls(cluster: &Cluster, targets: &[SocketAddr]) -> Result<Streaming> {
    let calls = cluster.lab.client().run(|| Stream::new(240, targets, 48).start())??;
    wait_for_replies(&calls)?;
    Ok(calls)
}

/// Waits until each flow has a new reply. Those of the next half second may have been sent before a fault, and do not count.
pub(crate) fn wait_for_replies(calls: &Streaming) -> Result<()> {
    let since = Instant::now() + Duration::from_millis(500);
    wait_until("all UDP flows get replies", || Ok(since.elapsed() > calls.reply_age()))
}

/// Checks that the flows of a failed backend soon continue on others.
pub(crate) fn ensure_calls_move(calls: Streaming) -> Result<()> {
    wait_for_replies(&calls)?;
    let report = calls.finish()?;
    ensure!(report.moved > 0 && report.wrong == 0, "{report:#?}");
    let pause = Duration::from_micros(report.gap_max_us);
    ensure!(pause < OUTAGE_MAX, "a UDP flow paused for {pause:?}");
    Ok(())
}

/// Checks that no flow has lost a datagram, or has changed its backend.
pub(crate) fn ensure_calls_stay(calls: Streaming) -> Result<()> {
    wait_for_replies(&calls)?;
    let report = calls.finish()?;
    ensure!(report.lost == 0 && report.wrong == 0 && report.moved == 0, "{report:#?}");
    Ok(())
}

/// Requests over new connections, until [`Requests::finish`].
pub(crate) struct Requests {
    stop_flag: Arc<AtomicBool>,
    thread: JoinHandle<LoadReport>,
}

impl Requests {
    /// Starts requests to all web services.
    pub(crate) fn start(cluster: &Cluster) -> Result<Self> {
        Self::of(&cluster.lab, Load::new(cluster.config.targets(HTTP_PORT), 100, 4 * WAIT_TIMEOUT))
    }

    pub(crate) fn of(lab: &Lab, load: Load) -> Result<Self> {
        let stop_flag = Arc::new(AtomicBool::new(false));
        let stop = stop_flag.clone();
        // A thread inherits the network namespace of its creator.
        let thread = lab.client().run(|| thread::spawn(move || load.run_until(&stop, |_, _| {})))?;
        Ok(Self { stop_flag, thread })
    }

    /// Waits for the last responses.
    pub(crate) fn finish(self) -> Result<LoadReport> {
        self.stop_flag.store(true, Ordering::Relaxed);
        self.thread.join().ok().context("the requests' thread panicked")
    }

    /// As [`Requests::finish`]. All requests must have worked, and have reached exactly these backends.
    pub(crate) fn ensure_served_by(self, backends: &[&str]) -> Result<()> {
        let report = self.finish()?;
        ensure!(report.backends.keys().eq(backends), "{report:#?}");
        ensure_all_ok(&report)
    }
}
