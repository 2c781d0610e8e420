//! Configures the thread that scans the flow tables, and acts on its results.

use std::collections::BTreeSet;
use std::time::Duration;

use redirector_base::clock::TimeExt as _;
use redirector_config::Config;
use redirector_dataplane::flows::scan::ScanTask;
use redirector_dataplane::flows::scan_thread::{FlowScanner, LastScan, Pace};
use redirector_health::backend::tickle::Tickler;
use redirector_policy::state::MigrationPhase;
use redirector_tables::desired::DesiredTables;
use redirector_tables::liveness::LivenessTables as _;
use redirector_tables::scan_result::ScanResult;
use redirector_types::time::Time;

use crate::member::Cluster;
use crate::reconcile::installer::DataPlane;

/// A pool migration shorter than this gets extra scans. For a longer one, a delay of some seconds does not matter.
const SHORT_MIGRATION: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(super) struct FlowScans {
    /// `None` until its thread has started.
    scanner: Option<FlowScanner>,
    pub(super) last: LastScan,
}

impl FlowScans {
    /// Returns the result of the last scan, and requests the next one.
    pub(super) fn poll(&mut self, config: &Config, data_plane: &DataPlane, cluster: &Cluster) -> Option<ScanResult> {
        let DataPlane { directory, desired, maps, .. } = data_plane;
        if self.scanner.is_none() {
            self.scanner = FlowScanner::start(directory, self.last.clone())
                .inspect_err(|error| tracing::error!("cannot scan the flow tables, will retry: {error:#}"))
                .ok();
        }
        let now = Time::now();
        let drains = &cluster.node.backends().drains;
        let draining: BTreeSet<u16> = drains.countable(now).map(|id| id.0).collect();
        let pace = if drains.needs_scan(now) {
            Pace::AtOnce
        } else if has_short_migration(desired, cluster) || !draining.is_empty() || maps.flows.has_many_closed_flows() {
            Pace::Fast
        } else {
            Pace::Slow
        };
        let task = || next_task(config, desired, cluster, draining).with_time(now);
        let mut scan = self.scanner.as_ref()?.exchange(pace, task)?;

        if let Err(error) = Tickler::reset(directory, desired, std::mem::take(&mut scan.resets)) {
            tracing::error!(%error, "cannot send TCP resets for ended source NAT connections");
        }
        if let Err(error) = Tickler::ask(directory, desired, &mut scan) {
            tracing::error!(%error, "cannot check whether idle connections still exist");
        }
        Some(scan)
    }
}

fn has_short_migration(desired: &DesiredTables, cluster: &Cluster) -> bool {
    cluster.followed().is_some_and(|state| state.pools.values().any(|pool| pool.phase() != MigrationPhase::Settled))
        && desired.pools.values().any(|pool| pool.rules.settle < SHORT_MIGRATION)
}

/// Returns a task that counts the flows of `draining` backends that this node serves.
fn next_task(config: &Config, desired: &DesiredTables, cluster: &Cluster, draining: BTreeSet<u16>) -> ScanTask {
    let maps = &cluster.liveness.maps;
    ScanTask::new(desired, draining)
        .with_liveness(maps.alive(), maps.unfit())
        .with_replicated(!cluster.has_unsynced_flows(config.node.id))
        .with_unsynced_peer(config.replication.enabled && !cluster.are_in_sync(desired.peers.keys()))
}
