//! When a backend last worked. Downtime counts from then, and not from the end of the failed checks.

use redirector_base::clock::TimeExt as _;
use redirector_node::path_health::shared_probe::SharedProbe as _;
use redirector_policy::backend::check_result::PathFault;
use redirector_types::time::Time;

use super::Paths;
use super::path::MonitoredPath;

impl Paths {
    /// Returns the monotonic time at which any of these paths last worked: for one service, or for any. That is the present
    /// if one works.
    pub fn alive_at(&self, paths: &[u16], service: Option<u16>) -> Time {
        let present = Time::now();
        self.states
            .with_ids(paths)
            .map(|monitored| self.failed_after(monitored, service).unwrap_or(present))
            .max()
            .unwrap_or(present)
    }

    /// Returns the last success of the check that has failed first. `None` if the path works.
    fn failed_after(&self, monitored: &MonitoredPath, service: Option<u16>) -> Option<Time> {
        let is_timed_out = monitored.health.is_out_for(PathFault::Unreachable);
        let heartbeat =
            monitored.tracking.monitor.filter(|_| is_timed_out).map(|monitor| self.maps.monitor_rx(monitor).at.load());
        let times = [
            monitored.services.failed_after(service),
            monitored.probed.as_ref().and_then(|probe| probe.failed_after()),
            heartbeat.filter(|at| *at != 0).map(Time::from_nanos),
            (!monitored.health.admitted).then_some(monitored.health.since),
        ];
        times.into_iter().flatten().min()
    }
}
