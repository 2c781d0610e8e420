//! Connects the product's rules for backends, drains and load shedding to the simulated tables.

use redirector_dataplane::flows::scan::{FlowScan, ScanTask};
use redirector_ebpf::pipeline::owner::first_alive;
use redirector_node::heartbeats::controller::SelfReport;
use redirector_node::path_health::backends::cluster_view;
use redirector_node::shedding::load::Load;
use redirector_policy::backend::catalog::{BackendName, Catalog};
use redirector_policy::backend::drain::DrainInput;
use redirector_policy::state::LogIndex;
use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::Agent;
use crate::MS;
use crate::data_plane::Plane;

/// How long the product's consensus thread still claims a quorum after it has lost it.
const QUORUM_GRACE: u64 = 750 * MS;

impl Agent {
    pub(crate) fn catalog(&self) -> &Catalog {
        &self.desired.catalog
    }

    pub(super) fn update_backends(&mut self, plane: &mut Plane, now: u64) {
        if self.status().has_quorum {
            self.quorum_at = now;
        }
        let state = Some(&**self.coordinator.state()).filter(|state| state.index > LogIndex::NONE);
        if let Some(state) = state {
            let can_commit = now < self.quorum_at + QUORUM_GRACE;
            self.backends.cluster =
                cluster_view(self.config.node.id, state, can_commit, &self.controller, &plane.board);
        }
        if self.backends.step(&mut self.desired, state, Time::from_nanos(now)).is_some() {
            plane.write_overlay(&self.desired);
        }
        let report = self.backends.lower_report(SelfReport::default(), &self.controller, Time::from_nanos(now));
        self.controller.set_self_report(report);
    }

    pub(super) fn scan_flows(&mut self, plane: &Plane, now: u64) {
        let memory = &plane.tables.memory;
        memory.now.set(now);
        let now = Time::from_nanos(now);
        let draining = self.backends.drains.countable(now).map(|id| id.0).collect();
        let owners = plane.slots().iter().map(|slot| first_alive(slot, &memory.desired.alive));
        let task = ScanTask::new(&self.desired, draining, owners.map(|owner| owner == self.desired.node.id).collect());
        let task = task.with_alive(plane.tables.memory.desired.alive);

        let scan = FlowScan::run(task, &plane.tables, &memory.flows).expect("reads from memory do not fail");
        self.reconciler.set_old_flows(&scan, &plane.tables, &self.desired).expect("reads from memory do not fail");
        self.backends.handle_scan(&scan, now);
    }

    /// The flow table is the only resource that a simulated node can run out of.
    pub(super) fn shed_load(&mut self, plane: &mut Plane, now: u64) {
        let memory = &mut plane.tables.memory;
        let occupancy = memory.flows.sample_occupancy(0, 1, &self.desired.node.idle, now);
        let (load, _) = Load { flows: occupancy.percent() as u8, ..Load::default() }.greatest();
        self.shedding.observe(load, Time::from_nanos(now));
        memory.desired.node.shed_level = self.shedding.level();
    }

    pub(crate) fn update_drains(
        &mut self,
        peers: &[NodeId],
        peer_flows: &dyn Fn(NodeId, &BackendName) -> Option<u64>,
        now: u64,
    ) {
        let state = self.coordinator.state();
        let input = DrainInput {
            catalog: &self.desired.catalog,
            overlay: &self.desired.overlay,
            state,
            me: self.config.node.id,
            peers,
            peer_flows,
        };
        self.backends.drains.step(&input, Time::from_nanos(now));
    }
}
