//! One agent tick. The order matters: flow sync must get the applied slot table before the controller asks whether
//! peers are in sync.

use redirector_policy::planner::NodeReport;
use redirector_tables::desired::DesiredTables;
use redirector_tables::liveness::LivenessTables;
use redirector_types::time::Time;

use crate::committed_view::CommittedView;
use crate::flow_sync::{FlowSync, SyncInput, extra_replica_services};
use crate::heartbeats::controller::LivenessController;
use crate::ownership::reconciler::Reconciler;

/// Runs one tick: sends the agent's keepalive to XDP, updates flow sync, and updates the alive bits. Returns the report
/// for the leader, if there is a cluster.
pub fn run_tick(
    controller: &mut LivenessController,
    maps: &impl LivenessTables,
    desired: &DesiredTables,
    mut flow_sync: Option<&mut impl FlowSync>,
    reconciler: Option<&mut Reconciler>,
    time: Time,
) -> Option<NodeReport> {
    let committed = reconciler.as_ref().map_or(CommittedView::Nothing, |reconciler| reconciler.committed());
    if let Some(flow_sync) = &mut flow_sync {
        let awaited = reconciler.as_ref().and_then(|reconciler| reconciler.awaited());
        // A node that returns from isolation is in no rank of its table for flow sync.
        let extra_replica_services =
            if awaited.is_some() { Default::default() } else { extra_replica_services(committed, desired) };
        let (slots, digest, committed) =
            awaited.unwrap_or_else(|| (&desired.slots, maps.local_status().slots.load(), committed));
        flow_sync.set_targets(SyncInput {
            slots,
            digest,
            alive: maps.alive(),
            committed,
            extra_replica_services,
            snat_sources: desired.node.snat_sources,
        });
    }
    maps.local_status().agent.store(time.as_nanos());
    let mut delivered = flow_sync.and_then(|flow_sync| flow_sync.delivered());
    controller.update_port_sync(maps.local_status(), &desired.node, delivered.as_ref(), time);
    if let (Some(delivered), Some(reconciler)) = (&mut delivered, &reconciler) {
        let ahead = controller.peers_ahead(maps, reconciler.known());
        delivered.to.retain(|peer| !reconciler.blocks_new_peers() && !ahead.contains(peer));
    }
    controller.update_headless_peers(maps, desired, delivered.as_ref(), committed, time);
    controller.step(maps, delivered.as_ref(), committed, time);
    reconciler.map(|reconciler| reconciler.report(controller, delivered.as_ref(), time))
}
