//! What the paths of a backend say about it: why it fails, and when it last worked.

use redirector_policy::backend::check_result::PathFault;
use redirector_tables::paths::PathTables;
use redirector_types::time::Time;

use super::PathSet;
use crate::path_health::checked_path::CheckedPath;
use crate::path_health::path_state::PathState;
use crate::path_health::shared_probe::SharedProbe;

impl<P: SharedProbe, M: PathTables> PathSet<P, M> {
    /// Returns why a service fails on these paths, while others work.
    pub fn why_closed(&self, paths: &[u16]) -> Option<String> {
        let mut used = self.with_ids(paths).filter(|path| path.health.admitted);
        let failure = used.find(|path| !path.closed.is_empty())?.services.failure()?;
        Some(format!("only its other services use it: {failure}"))
    }

    /// Returns whether a check has found any of these paths alive.
    pub fn have_answered(&self, paths: &[u16]) -> bool {
        let mut watched = self.with_ids(paths);
        watched.any(|path| path.health.state != PathState::Unchecked)
    }

    /// Returns when a path was last known to work. `None` if no check has a result.
    pub(super) fn worked_at(&self, path: &CheckedPath<P>, service: Option<u16>) -> Option<Time> {
        // The peers may commit a failure before this node's checks notice it. So use the last passed check, and not the
        // present: otherwise the downtime would lack the detection time.
        self.failed_after(path, service).or_else(|| path.checks().filter_map(|check| check.passed_at()).min())
    }

    /// Returns the last success of the check that has failed first. `None` if the path works.
    fn failed_after(&self, path: &CheckedPath<P>, service: Option<u16>) -> Option<Time> {
        let is_timed_out = path.health.is_out_for(PathFault::Unreachable);
        let heartbeat =
            path.tracking.monitor.filter(|_| is_timed_out).map(|monitor| self.maps.monitor_rx(monitor).at.load());
        let times = [
            path.services.failed_after(service),
            path.probed.as_ref().and_then(|probe| probe.failed_after()),
            heartbeat.filter(|at| *at != 0).map(Time::from_nanos),
            (!path.health.admitted).then_some(path.health.since),
        ];
        times.into_iter().flatten().min()
    }
}
