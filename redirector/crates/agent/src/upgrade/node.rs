//! Checks whether this node is ready for its upgrade.

use redirector_config::Advertise;
use redirector_dataplane::maps::ReasonCounts;
use redirector_ebpf::reason::Reason;
use redirector_health::backend::test_packets::PacketTest;
use redirector_node::shedding::levels::LEVELS;
use redirector_policy::state::ClusterState;
use redirector_policy::summary::summary;
use redirector_policy::upgrade::{Condition, NO_QUORUM, PacketCounts, can_carry};
use redirector_status::local::NodeFacts;
use redirector_status::redundancy::MemberReport;
use redirector_types::node::name;

use crate::member::Cluster;
use crate::reconcile::installer::DataPlane;
use crate::request::floating::FloatingStatus;

/// The reasons that count a packet as forwarded.
const FORWARDED: [Reason; 5] =
    [Reason::Served, Reason::Delivered, Reason::NatReply, Reason::Forwarded, Reason::ForwardedFinal];

/// Drop reasons that no configuration asks for, so they point to a faulty binary.
const UNEXPECTED_DROPS: [Reason; 12] = [
    Reason::MalformedEthernet,
    Reason::MalformedIpv4,
    Reason::MalformedIpv6,
    Reason::MalformedTransport,
    Reason::NoPath,
    Reason::NextHopUnresolved,
    Reason::NoInterface,
    Reason::TablesMissing,
    Reason::ResizeFailed,
    Reason::ForwardUnknownNode,
    Reason::ForwardMalformed,
    Reason::ForwardBadAuth,
];

/// What decides whether this node is ready for a step of its upgrade.
pub(crate) struct NodeReadiness<'a> {
    pub(crate) facts: NodeFacts<'a>,
    pub(crate) report: MemberReport,
    pub(crate) cluster: &'a Cluster,
    pub(crate) data_plane: &'a DataPlane,
    pub(crate) floating: Vec<FloatingStatus>,
    pub(crate) is_redundant: bool,
    /// Whether XDP is attached to all interfaces.
    pub(crate) is_attached: bool,
}

impl NodeReadiness<'_> {
    /// Returns test packets for its services. `None` while the node does not serve.
    pub(crate) fn packet_test(&self, state: &ClusterState) -> Option<PacketTest> {
        if !self.serves(state) {
            return None;
        }
        PacketTest::new(self.facts.config, &self.data_plane.desired, &self.data_plane.directory)
    }

    /// Returns what the rules of an upgrade need to know about this node.
    pub(crate) fn condition(&self, state: &ClusterState) -> Condition {
        let config = self.facts.config;
        let can_drain = state.members.iter().any(|(id, member)| *id != config.node.id && member.weight > 0);
        let unrouted = config.vips.iter().find(|vip| vip.advertise == Advertise::None);
        let counts = ReasonCounts::read(&self.data_plane.maps);
        Condition {
            not_ready: self.not_ready_reason(state),
            capacity_shortfall: self.capacity_shortfall(state),
            drain_impact: if can_drain { self.drain_impact(state) } else { Some("this is the only node".to_owned()) },
            unload_impact: unrouted.map(|vip| format!("a drain does not stop the routes to {}", vip.address)),
            can_drain,
            has_data_plane: true,
            packets: PacketCounts { forwarded: counts.sum(FORWARDED), dropped: counts.sum(UNEXPECTED_DROPS) },
        }
    }

    /// Returns whether the cluster lets this node serve with its present maps.
    fn serves(&self, state: &ClusterState) -> bool {
        let me = self.facts.config.node.id;
        let incarnation = Some(self.cluster.node.reconciler().incarnation());
        // After this node has lost its maps, the committed state may still show its previous incarnation as up.
        let is_up = state.is_up(me) && state.members.get(&me).map(|member| member.incarnation) == incarnation;
        is_up && self.is_attached && self.cluster.node.record().may_serve()
    }

    /// Returns why this node is not ready.
    fn not_ready_reason(&self, state: &ClusterState) -> Option<String> {
        let config = self.facts.config;
        let own = &self.report;
        if !self.cluster.has_quorum() {
            return Some(NO_QUORUM.to_owned());
        }
        let view = &self.facts.view;
        let unreached = self.facts.unreached_backends();
        let suspecting = view.suspecting(config.node.id).next();
        let is_behind = state.turn().is_some_and(|turn| self.cluster.node.reconciler().installed() < turn.id);
        if own.problem.is_some() {
            own.problem.clone()
        } else if !self.serves(state) || is_behind {
            Some("it still syncs".to_owned())
        } else if let Some(peer) = suspecting {
            Some(format!("{} does not consider it alive", name(peer)))
        } else if config.replication.enabled && own.has_unsynced_flows {
            Some("its peers do not have all its flows yet".to_owned())
        } else if !unreached.is_empty() {
            Some(format!("it does not reach {}", summary(&unreached)))
        } else {
            self.lacks_slots(state).then(|| "it has no slots yet".to_owned())
        }
    }

    /// Returns whether this node should own slots, but owns none yet. A trial would see no traffic then.
    fn lacks_slots(&self, state: &ClusterState) -> bool {
        let me = self.facts.config.node.id;
        let is_watched = state.watched_node() == Some(me);
        let should_own_slots =
            state.members.get(&me).is_some_and(|member| member.weight > 0 && (is_watched || !member.draining));
        should_own_slots && !self.data_plane.desired.slots.iter().any(|slot| slot.ranks[0] == me.0)
    }

    /// Returns why the other nodes cannot carry this node's load.
    fn capacity_shortfall(&self, state: &ClusterState) -> Option<String> {
        let config = self.facts.config;
        let liveness = &self.cluster.liveness;
        // The other nodes already carry the load of a drained node.
        if state.members.get(&config.node.id).is_some_and(|member| member.drained) {
            return None;
        }
        if config.replication.enabled && !self.is_redundant {
            return Some("the cluster is not redundant".to_owned());
        }
        if let Some((group, _)) = state.groups_held_by(config.node.id).find(|(_, record)| record.in_sync.len() < 2) {
            return Some(format!("the group {group} has no standby"));
        }
        let loads = self.cluster.node.controller().serving_loads(&liveness.maps);
        let has_room = can_carry(&loads, self.cluster.node.shedder().load().percent(), LEVELS[0]);
        (!has_room).then(|| "the other nodes cannot carry its load without shedding".to_owned())
    }

    /// Returns why a drain of this node would break connections. The instance of a standby group switches over first.
    fn drain_impact(&self, state: &ClusterState) -> Option<String> {
        if let Some(held) = self.floating.iter().find(|status| status.is_held) {
            Some(format!("this node holds the floating VIP {}", held.group.vips[0]))
        } else if self.data_plane.desired.local_pools().any(|pool| !state.groups.contains_key(pool)) {
            Some("a backend runs on this node".to_owned())
        } else {
            (!self.facts.config.replication.enabled).then(|| "flows are not replicated".to_owned())
        }
    }
}
