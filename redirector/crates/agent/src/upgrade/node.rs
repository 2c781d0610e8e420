//! Checks whether this node is ready for its upgrade, and proposes the operator's upgrade commands.

use redirector_config::Advertise;
use redirector_ebpf::reason::Reason;
use redirector_health::backend::test_packets::PacketTest;
use redirector_node::shedding::levels::LEVELS;
use redirector_policy::state::{ClusterState, Command, RolloutRequest};
use redirector_policy::summary::summary;
use redirector_policy::upgrade::{Condition, NO_QUORUM, PacketCounts, can_carry};
use redirector_policy::version::ClusterVersion;
use redirector_types::node::name;

use crate::Agent;
use crate::change::error::ApplyError;
use crate::change::outcome::PendingChange;
use crate::reconcile::installer::DataPlane;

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

impl Agent {
    /// Takes this node's next step of a rolling upgrade.
    pub(crate) fn update_upgrade(&mut self) {
        let state = self.cluster.state().unwrap_or_default();
        if self.upgrade.is_due(&state) {
            let condition = self.upgrade_condition(&state);
            let DataPlane { desired, directory, .. } = &self.data_plane;
            let packet_test = self.serves(&state).then(|| PacketTest::new(&self.config.running, desired, directory));
            self.upgrade.update(&state, condition, packet_test.flatten());
        }
    }

    fn upgrade_condition(&self, state: &ClusterState) -> Condition {
        let config = &self.config.running;
        let data_plane = &self.data_plane;
        let can_drain = state.members.iter().any(|(id, member)| *id != config.node.id && member.weight > 0);
        let unrouted = config.vips.iter().find(|vip| vip.advertise == Advertise::None);
        let counts = data_plane.maps.all_reasons.sums(|cpus| cpus.iter().sum()).unwrap_or_default();
        let sum = |reasons: &[Reason]| reasons.iter().filter_map(|reason| counts.get(*reason as usize)).sum::<u64>();
        Condition {
            not_ready: self.not_ready_reason(state),
            capacity_shortfall: self.capacity_shortfall(state),
            drain_impact: if can_drain { self.drain_impact(state) } else { Some("this is the only node".to_owned()) },
            unload_impact: unrouted.map(|vip| format!("a drain does not stop the routes to {}", vip.address)),
            can_drain,
            has_data_plane: true,
            packets: PacketCounts { forwarded: sum(&FORWARDED), dropped: sum(&UNEXPECTED_DROPS) },
        }
    }

    /// Returns whether the cluster lets this node serve with its present maps.
    fn serves(&self, state: &ClusterState) -> bool {
        let me = self.config.running.node.id;
        let incarnation = Some(self.cluster.node.reconciler().incarnation());
        // After this node has lost its maps, the committed state may still show its previous incarnation as up.
        let is_up = state.is_up(me) && state.members.get(&me).map(|member| member.incarnation) == incarnation;
        is_up && self.host.is_attached && self.cluster.node.record().may_serve()
    }

    /// Returns why this node is not ready.
    fn not_ready_reason(&self, state: &ClusterState) -> Option<String> {
        let config = &self.config.running;
        let own = self.member_report();
        if !self.cluster.consensus.as_ref().is_some_and(|consensus| consensus.overview().status.has_quorum) {
            return Some(NO_QUORUM.to_owned());
        }
        let view = self.view();
        let unreached = self.facts().unreached_backends();
        let suspecting = view.suspecting(config.node.id).next();
        let is_behind = state.turn().is_some_and(|turn| self.cluster.node.reconciler().installed() < turn.id);
        if own.problem.is_some() {
            own.problem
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
        let me = self.config.running.node.id;
        let is_watched = state.watched_node() == Some(me);
        let should_own_slots =
            state.members.get(&me).is_some_and(|member| member.weight > 0 && (is_watched || !member.draining));
        should_own_slots && !self.data_plane.desired.slots.iter().any(|slot| slot.ranks[0] == me.0)
    }

    /// Returns why the other nodes cannot carry this node's load.
    fn capacity_shortfall(&self, state: &ClusterState) -> Option<String> {
        let config = &self.config.running;
        let liveness = &self.cluster.liveness;
        // The other nodes already carry the load of a drained node.
        if state.members.get(&config.node.id).is_some_and(|member| member.drained) {
            return None;
        }
        let is_redundant = self.consensus_status(&self.config_response()).is_some_and(|status| status.redundant);
        if config.replication.enabled && !is_redundant {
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
        if let Some(held) = self.floating_status().iter().find(|status| status.is_held) {
            Some(format!("this node holds the floating VIP {}", held.group.vips[0]))
        } else if self.data_plane.desired.local_pools().any(|pool| !state.groups.contains_key(pool)) {
            Some("a backend runs on this node".to_owned())
        } else {
            (!self.config.running.replication.enabled).then(|| "flows are not replicated".to_owned())
        }
    }

    /// Proposes to start, resume or abort a rolling upgrade.
    pub(crate) fn request_upgrade(&self, request: RolloutRequest) -> Result<PendingChange, ApplyError> {
        let change = match request {
            RolloutRequest::Start(_) => "an upgrade starts",
            RolloutRequest::Resume => "the upgrade resumes",
            RolloutRequest::Abort => "the upgrade is aborted",
        };
        self.propose_upgrade(Command::Rollout(request), change.to_owned())
    }

    /// Proposes the next cluster version, if any member supports it. The cluster refuses it unless all do.
    pub(crate) fn finish_upgrade(&self) -> Result<PendingChange, ApplyError> {
        let state = self.cluster.state().ok_or(ApplyError::NoCluster)?;
        let present = state.cluster_version;
        let next = ClusterVersion(state.cluster_version.0.saturating_add(1));
        let (version, change) = if state.members.keys().any(|id| state.supported_by(*id).contains(next)) {
            (next, format!("the cluster version rises to {next}"))
        } else {
            (present, format!("the cluster version stays {present}, since no member supports a newer one"))
        };
        self.propose_upgrade(Command::RaiseClusterVersion(version), change)
    }

    fn propose_upgrade(&self, command: Command, change: String) -> Result<PendingChange, ApplyError> {
        self.cluster.check_membership()?;
        Ok(PendingChange::of(self.cluster.consensus()?.proposal(Some(command)), change))
    }
}
