//! Repeats the probe of one target, and records its results.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use redirector_base::clock::TimeExt as _;
use redirector_node::path_health::shared_probe::SharedProbe as _;
use redirector_policy::backend::check_failure::CheckFailure;
use redirector_types::time::Time;
use tokio::sync::Semaphore;

use super::attempt::Attempt;
use super::backoff::Backoff;
use super::connect::{self, Deadline, Route};
use super::files::ProbeFiles;
use super::neighbour::NeighbourProber;
use super::via_vip::VipConnector;
use super::{ProbeResults, Target, dispatch};

/// How long the route of a probe to a VIP outlives the probe, so that the last packets of its connection get through.
const CLOSE_LINGER: Duration = Duration::from_millis(200);

/// The task of one target.
pub(super) struct ProbeRunner {
    pub(super) target: Target,
    pub(super) results: Arc<ProbeResults>,
    pub(super) vips: Option<VipConnector>,
    pub(super) neighbours: Arc<NeighbourProber>,
    pub(super) permits: Arc<Semaphore>,
}

impl ProbeRunner {
    /// Probes the target until the task is aborted.
    pub(super) async fn run(self) {
        let mut files = None;
        let mut backoff = Backoff::default();
        loop {
            let due = self.results.machine().due;
            tokio::time::sleep(due - Time::now()).await;
            let Ok(_permit) = self.permits.acquire().await else { return };
            self.results.update(|machine| machine.record_start(Time::now(), random()));

            // A missing file is a fault of this node, and must not take backends out.
            files = self.read_files().or(files);
            match &files {
                Some(files) => self.probe(files, &mut backoff).await,
                // Leave the result pending: without a probe, a backend with the wrong role could get traffic.
                None if self.target.may_select_role => {}
                None => self.results.update(|machine| machine.give_up()),
            }
        }
    }

    /// Reads the files for each probe, so that a new password needs no restart.
    fn read_files(&self) -> Option<ProbeFiles> {
        let files = ProbeFiles::read(&self.target.probe.login);
        *self.results.file_error.lock() = files.as_ref().err().cloned();
        files.ok()
    }

    async fn probe(&self, files: &ProbeFiles, backoff: &mut Backoff) {
        let target = &self.target;
        // The VIPs are probed in turn. A failing one is repeated, so that successes of the others do not hide it.
        let turn = self.results.machine().succeeded as usize;
        let vip = match self.vips.as_ref().map(|vips| vips.reserve(turn, &target.probe.request)).transpose() {
            Ok(vip) => vip,
            Err(error) => return self.record(Err(CheckFailure::unhealthy(format!("cannot reserve a port: {error}")))),
        };

        let deadline = Deadline::after(target.probe.timeout);
        let since_success = self.results.machine().succeeded_at.elapsed();
        let attempt = Attempt {
            target,
            route: Route::new(target, vip.as_ref()),
            files,
            deadline,
            since_success,
            denied: AtomicBool::new(false),
        };
        let mut open = None;
        let probe = backoff.run(&attempt, Time::now(), dispatch::send(&attempt, &self.neighbours, &mut open));
        self.await_result(deadline, self.with_host_check(deadline, probe)).await;

        if let Some(stream) = open {
            connect::close(stream, deadline).await;
        }
        if let Some(vip) = vip {
            tokio::spawn(async move {
                tokio::time::sleep(CLOSE_LINGER).await;
                drop(vip);
            });
        }
    }

    /// Runs a probe. If the previous one failed, also sends an ARP or ND probe, to tell a filtered port from a dead
    /// host. A firewall at the probe's port must not cause the backend's connections to be reset.
    async fn with_host_check(
        &self,
        deadline: Deadline,
        probe: impl Future<Output = Result<(), CheckFailure>>,
    ) -> Result<(), CheckFailure> {
        let probe = pin!(probe);
        if !self.target.checks_host || !self.has_just_failed() {
            return probe.await;
        }
        match tokio::join!(probe, self.neighbours.send_probe(&self.target, deadline)) {
            (Err(failure), Ok(())) if failure.verdict.is_unreachable() => {
                Err(CheckFailure::unhealthy(format!("{failure}, but its host responds")))
            }
            (result, _) => result,
        }
    }

    fn has_just_failed(&self) -> bool {
        let machine = self.results.machine();
        machine.failed_at > machine.succeeded_at
    }

    /// Records the result of a probe. A probe that exceeds its deadline fails once in each interval, until it ends.
    async fn await_result(&self, deadline: Deadline, probe: impl Future<Output = Result<(), CheckFailure>>) {
        let started_at = Time::now();
        let mut probe = pin!(probe);
        let late = match deadline.within("the response", &mut probe).await {
            Ok(result) => return self.record(result.map(|()| started_at.elapsed())),
            Err(late) => CheckFailure::from(late),
        };
        self.record(Err(late.clone()));
        while tokio::time::timeout(self.target.probe.interval, &mut probe).await.is_err() {
            self.record(Err(late.clone()));
        }
    }

    fn record(&self, result: Result<Duration, CheckFailure>) {
        self.results.update(|machine| {
            // The default DNS probe ignores two cases. A server that has never responded may filter the nodes' queries,
            // or may not speak DNS. A closed port is left to the L4 checks, which fail only that service.
            let is_inconclusive = self.target.probe.is_default_dns()
                && result.as_ref().is_err_and(|failure| machine.succeeded == 0 || failure.verdict.is_refusal());
            if is_inconclusive {
                return machine.give_up();
            }
            machine.record_result(Time::now(), result.map(Some));
        });
    }
}

/// Returns a random number, or 0 if that fails. Probes then start at the same time, which does little harm.
pub(super) fn random() -> u64 {
    getrandom::u64().unwrap_or(0)
}
