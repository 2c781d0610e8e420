//! Runs the [backend policy](redirector_policy::backend) on the results of the health checks. Its output is the
//! *overlay*: the part of the tables that follows from the health of backends.

use std::collections::BTreeSet;

use redirector_policy::backend::catalog::{BackendName, Catalog};
use redirector_policy::backend::drain::BackendDrains;
use redirector_policy::backend::findings::{CheckResults, ClusterView};
use redirector_policy::backend::overlay::{ClosedServices, Overlay};
use redirector_policy::backend::record::BackendPhase;
use redirector_policy::backend::trust::Voters;
use redirector_policy::backend::{BackendId, BackendPolicy, PolicyInput};
use redirector_policy::state::ClusterState;
use redirector_tables::desired::DesiredTables;
use redirector_tables::liveness::LivenessTables;
use redirector_tables::scan_result::ScanResult;
use redirector_types::time::Time;

use crate::flow_report::PeerFlowReports;
use crate::heartbeats::controller::{LivenessController, SelfReport};
use crate::ownership::reconciler::Reconciler;

/// The interface of a [`PathSet`](super::path_set::PathSet), without its type parameters.
pub trait PathChecks {
    /// Updates the states of the paths and their alive bits. See [`crate::Measurement::result_changes`].
    fn step(&mut self, result_changes: u64, without_large_pings: BTreeSet<BackendId>, now: Time);

    /// Sums up the checks by backend. Only the backends that the policy [awaits](BackendPolicy::awaited) are verified.
    fn results(&self, desired: &DesiredTables, policy: &BackendPolicy) -> CheckResults;

    /// Records what the peers' passive checks have ejected.
    fn set_peer_ejections(&mut self, ejected: &ClosedServices);

    /// Forgets the outages that a faulty link explains. Otherwise a healthy backend would count as flapping, and
    /// return late after its next restart.
    fn forget_outages_from_link_faults(&mut self, checks: &CheckResults);

    /// Gives the passive check all nodes' counts of replies in mode `nat`, and returns those of this node. All live peers
    /// have reported since `counted_until`.
    fn count_nat_replies<'a>(
        &mut self,
        catalog: &'a Catalog,
        peers: &PeerFlowReports,
        counted_until: Time,
        now: Time,
    ) -> Vec<(&'a BackendName, u64)>;

    /// Returns the fault of the first of these paths that is out.
    fn first_fault(&self, paths: &[u16]) -> Option<String>;

    /// Returns a number that rises whenever the state of a path changes.
    fn changes(&self) -> u64;

    /// Returns when any of these paths last passed its checks, for one service or for any; `now` if a path has no
    /// checks. Downtime counts from then, and not from the detection of the failure.
    fn alive_at(&self, paths: &[u16], service: Option<u16>, now: Time) -> Time;
}

/// The rules for this node's backends, with their latest input.
pub struct Backends {
    /// Decides the state of each backend.
    pub policy: BackendPolicy,
    /// Tracks the progress of draining backends.
    pub drains: BackendDrains,
    /// The latest results of the checks.
    pub checks: CheckResults,
    /// The latest view of the cluster.
    pub cluster: ClusterView,
}

impl Backends {
    /// Starts with the tables that the maps hold.
    pub fn new(desired: &DesiredTables, now: Time) -> Self {
        Self {
            policy: BackendPolicy::new(&desired.overlay, now),
            drains: BackendDrains::default(),
            checks: CheckResults::default(),
            cluster: ClusterView::default(),
        }
    }

    /// Updates the overlay of the tables. Returns the one before, if it has changed.
    pub fn step(
        &mut self,
        desired: &mut DesiredTables,
        committed: Option<&ClusterState>,
        now: Time,
    ) -> Option<Overlay> {
        let input = PolicyInput {
            catalog: &desired.catalog,
            committed,
            installed: &desired.overlay,
            checks: &self.checks,
            cluster: self.cluster,
        };
        let overlay = self.policy.step(input, now)?;
        Some(desired.set_overlay(overlay))
    }

    /// Passes on the result of a scan of the flow tables.
    pub fn handle_scan(&mut self, scan: &ScanResult, now: Time) {
        self.policy.handle_scan(&scan.in_place, scan.is_incomplete, now);
        self.drains.handle_scan(scan.drains.clone(), scan.is_incomplete, now);
    }

    /// Lowers the health in this node's report if its backends require a handover.
    pub(crate) fn lower_report(&self, of_host: SelfReport, peers: &LivenessController, now: Time) -> SelfReport {
        match self.policy.handover_score(now) {
            // A peer with a lossy link notices a dead backend seconds later. It would look healthier until then, and get
            // all traffic.
            Some(1..) if peers.has_only_lossier_peers() => of_host,
            Some(score) => SelfReport { health: score.min(of_host.health), share: 0, ..of_host },
            None => of_host,
        }
    }

    /// Returns the state of a backend, with the progress of its drain. `None` for an unknown backend.
    pub fn phase(&self, id: BackendId, now: Time) -> Option<BackendPhase> {
        match (self.policy.records().get(&id)?.phase(), self.drains.status(id, now)) {
            (BackendPhase::Draining, Some(drain)) => Some(drain.phase()),
            (phase, _) => Some(phase),
        }
    }
}

/// Returns whether this node has a quorum and a current state, by its log and its heartbeats.
pub(crate) fn cluster_view(
    state: &ClusterState,
    can_commit: bool,
    controller: &LivenessController,
    reconciler: &Reconciler,
    maps: &impl LivenessTables,
) -> ClusterView {
    let me = controller.me();
    let alive = maps.alive();
    let voters =
        Voters::new(state, |id| id == me || alive.is_alive(id.0), controller.peers_ahead(maps, Some(state.index)));
    // Raft takes up to 1.7 s to notice that too many agents have stopped. Clients would reach a failed backend meanwhile.
    let stopped = state.voters().filter(|id| alive.is_alive(id.0) && controller.has_stopped_agent(*id)).count();
    let live_peers = state.members.keys().filter(|id| **id != me && alive.is_alive(id.0)).count();
    ClusterView {
        has_only_stopped_peers: stopped > 0 && stopped == live_peers,
        has_quorum: can_commit && stopped * 2 < state.voters().count(),
        is_current: state.index.0 >= maps.local_status().applied.load(),
        has_old_tables: reconciler.followed().is_some_and(|followed| followed.index < state.index),
        voters: Some(voters),
    }
}
