//! Collects the facts for the product's `status`, as the agent does from a real host.

use std::collections::{BTreeMap, BTreeSet};

use redirector_node::addresses::floating::{FloatingGroup, HostEligibility};
use redirector_node::flow_sync::FlowSync as _;
use redirector_node::path_health::faults::FaultyPath;
use redirector_status::consensus::ConsensusStatus;
use redirector_status::local::{FloatingFacts, LinkFacts, NodeFacts, PathFacts, SnapshotFacts};
use redirector_status::redundancy::{ClusterFacts, HeartbeatFacts, MemberReport, Threat, threats};
use redirector_status::snapshot::NodeSnapshot;
use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::Agent;
use crate::data_plane::Plane;

impl Agent {
    pub(crate) fn facts(&self, plane: &Plane, now: Time) -> NodeFacts<'_> {
        let check_fault = (self.local_check == HostEligibility::Ineligible).then(|| "its check fails".to_owned());
        let floating = FloatingGroup::of(&self.config).into_iter().map(|group| FloatingFacts {
            vip: group.vips[0],
            nodes: group.nodes,
            check_fault: check_fault.clone(),
            ineligible_reason: check_fault.clone(),
        });
        NodeFacts {
            node: &self.node,
            config: &self.config,
            desired: &self.desired,
            view: self.node.controller().view(&plane.board, &self.config, true, now),
            held_vips: plane.tables.memory.held.keys().copied().filter(|vip| plane.answers_for(*vip)).collect(),
            floating: floating.collect(),
            now,
        }
    }

    pub(crate) fn member_report(&self, facts: &NodeFacts<'_>) -> MemberReport {
        let report = facts.report(self.coordinator.state(), &self.replication.delivered().unwrap_or_default());
        let disk = self.disk.is_full().then(|| "its disk is full".to_owned());
        MemberReport { cannot_vote: disk.is_some(), problem: report.problem.or(disk), ..report }
    }

    /// Returns the status of consensus, and the threats from which it follows.
    pub(crate) fn consensus_status(
        &self,
        facts: &NodeFacts<'_>,
        connected: Vec<NodeId>,
        reports: BTreeMap<NodeId, &MemberReport>,
    ) -> (ConsensusStatus, Vec<Threat>) {
        let cluster = ClusterFacts {
            me: self.config.node.id,
            raft: &self.status(),
            state: self.coordinator.state(),
            connected,
            refused_by: Vec::new(),
            reports,
            heartbeats: Some(HeartbeatFacts::of(self.node.controller(), facts.view.clone())),
        };
        let is_unreplicated = !self.config.replication.enabled;
        (ConsensusStatus { is_unreplicated, ..ConsensusStatus::of(&cluster) }, threats(&cluster))
    }

    /// Returns the snapshot without its peers.
    pub(crate) fn snapshot(&self, facts: &NodeFacts<'_>, consensus: ConsensusStatus) -> NodeSnapshot {
        let without_carrier = self.lacks_carrier.then(|| self.config.first_interface().to_owned());
        let paths = &self.checks.states;
        let unsteady = paths.unsteady().iter().filter_map(|path| FaultyPath::of(paths, *path));
        facts.snapshot(SnapshotFacts {
            report: &self.member_report(facts),
            consensus: Some(consensus),
            was_member: self.disk.committed().is_some(),
            managed_pools: BTreeSet::new(),
            held_by_peers: self.addresses.held_by_peers(),
            links: LinkFacts { without_carrier: without_carrier.into_iter().collect(), ..LinkFacts::default() },
            paths: PathFacts {
                config: &self.config,
                faulty: unsteady.filter(FaultyPath::is_faulty).collect(),
                failing_connections: paths.failing_connections(),
                recent_flows: paths.recent_flows(facts.now),
                subnets: &[],
                is_resolved: &|_| true,
            },
        })
    }
}
