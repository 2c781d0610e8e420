//! The state that is shown for a node. It comes from the maps, so it is known without the agent.

use redirector_ebpf::abi::INTERFACES_MAX;
use redirector_ebpf::tables::NodeSet;
use redirector_ebpf::tables::liveness::{NodeStatus, answered_at, slot, state};
use redirector_node::eligibility::LinkGrade;
use redirector_node::heartbeats::detector::AGENT_TIMEOUT;
use redirector_policy::state::MemberState;
use redirector_tables::liveness::LivenessTables;
use redirector_types::node::NodeId;
use redirector_types::time::Time;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::consensus::{ConsensusStatus, MemberStatus};

/// Without a quorum nothing is committed, so a suspect node is shown as down after this time.
const DOWN_AFTER_MS: u64 = 3_000;

/// The state of a node, by heartbeats. A witness has only connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum NodeState {
    /// It has not replied yet.
    #[default]
    Unknown,
    /// It replies, but must not serve yet.
    Syncing,
    /// It serves.
    Alive,
    /// It hands over its slots and VIPs.
    Draining,
    /// An operator has drained it, and it owns nothing any more.
    Drained,
    /// Its data plane serves, but its agent is inactive.
    AgentDown,
    /// It has stopped replying.
    Suspect,
    /// It has not replied for long, or is a witness without a connection.
    Down,
    /// It has given its traffic up because of its links.
    LinkFaulty,
    /// It is this node, and hears neither its peers nor its router or backends.
    Isolated,
    /// It or this member is a witness, and they are connected.
    Reached,
}

impl NodeState {
    /// Returns the state of a member that exchanges no heartbeats with this one.
    pub fn by_connection(member: &MemberStatus) -> Self {
        if member.is_connected { Self::Reached } else { Self::Down }
    }

    /// Returns its name in tables, metrics and JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Unknown => "unknown",
            Self::Syncing => "syncing",
            Self::Alive => "alive",
            Self::Draining => "draining",
            Self::Drained => "drained",
            Self::AgentDown => "agent-down",
            Self::Suspect => "suspect",
            Self::Isolated => "isolated",
            Self::Reached => "reached",
            Self::Down => "down",
            Self::LinkFaulty => "link-faulty",
        }
    }
}

/// A node, as the maps of this one show it.
#[derive(Default)]
pub struct ObservedNode {
    /// The state that is shown.
    pub state: NodeState,
    /// What it last said about itself. `None` if it never did.
    pub status: Option<NodeStatus>,
    /// Time since its agent last updated that status.
    pub agent_age_ms: Option<u64>,
    /// The nodes that it sees alive.
    pub sees_alive: NodeSet,
    /// Whether it replies in time on some link.
    responds: bool,
    /// Whether it has replied within [`DOWN_AFTER_MS`].
    has_recent_reply: bool,
}

impl ObservedNode {
    /// Reads node `id` from the maps of node `me`. `consensus` is `None` without the agent.
    pub fn read(
        maps: &impl LivenessTables,
        me: NodeId,
        id: NodeId,
        consensus: Option<&ConsensusStatus>,
        now: Time,
    ) -> Self {
        let mut node = if id == me { Self::read_own(maps, now) } else { Self::read_peer(maps, id, now) };
        if let Some(consensus) = consensus {
            let committed = consensus.members.iter().find(|member| member.node == id).map(|member| member.state);
            node.state = match (node.state, committed) {
                (NodeState::Suspect | NodeState::Unknown, Some(MemberState::Down)) => NodeState::Down,
                (NodeState::Suspect, _) if !consensus.quorum && !node.has_recent_reply => NodeState::Down,
                (NodeState::Draining, Some(MemberState::Drained)) => NodeState::Drained,
                (state, _) => state,
            };
        }
        node
    }

    fn read_own(maps: &impl LivenessTables, now: Time) -> Self {
        let status = NodeStatus::of(maps.local_status().node_status.load());
        let updated_at = maps.local_status().agent.load();
        let agent_age_ms = (updated_at != 0).then(|| age_ms(updated_at, now));
        let alive = maps.alive();
        let peers: Vec<NodeId> = NodeId::all().filter(|id| alive_epoch(maps, *id) != 0).collect();
        let is_isolated = !peers.is_empty() && peers.iter().all(|peer| !alive.is_alive(peer.0));
        let links = LinkGrade::of(status.link_grade);
        let state = match status.state {
            _ if is_agent_down(agent_age_ms) => NodeState::AgentDown,
            _ if links.is_out => NodeState::LinkFaulty,
            _ if is_isolated && links.reach.shows_isolation() => NodeState::Isolated,
            // The last node serves, although no peer can confirm that it is in sync.
            state::SYNCING if is_isolated => NodeState::Alive,
            state::SYNCING => NodeState::Syncing,
            state::DRAINING => NodeState::Draining,
            _ => NodeState::Alive,
        };
        Self { state, status: agent_age_ms.map(|_| status), agent_age_ms, sees_alive: alive, ..Self::default() }
    }

    fn read_peer(maps: &impl LivenessTables, id: NodeId, now: Time) -> Self {
        let config = maps.heartbeat_config().unwrap_or_default();
        let timeout_ns = u64::from(config.multiplier) * config.interval + config.reply_timeout_ns;
        let mut peer = Self::default();
        let mut latest = 0;
        for interface in used_interfaces(maps, id) {
            let rx = maps.link_rx(id, interface);
            let last_reply = rx.last_reply.load();
            if last_reply != 0 {
                let answered_at = answered_at(config.interval, maps.link_tx(id, interface), rx);
                peer.responds |= now.as_nanos().saturating_sub(answered_at) <= timeout_ns;
                peer.has_recent_reply |= age_ms(slot(&rx.times, last_reply).load(), now) <= DOWN_AFTER_MS;
            }
            let heard_at = rx.at.load();
            if heard_at > latest {
                latest = heard_at;
                let status = NodeStatus::of(rx.node_status.load());
                peer.status = Some(status);
                peer.agent_age_ms = Some(u64::from(status.agent_age) + age_ms(heard_at, now));
                peer.sees_alive = NodeSet { words: rx.view.each_ref().map(|word| word.load()) };
            }
        }
        Self { state: peer.state_as_peer(maps, id), ..peer }
    }

    fn state_as_peer(&self, maps: &impl LivenessTables, id: NodeId) -> NodeState {
        let is_agent_down = is_agent_down(self.agent_age_ms);
        let is_alive = maps.alive().is_alive(id.0);
        let epoch = alive_epoch(maps, id);
        match self.status {
            Some(status) if !is_agent_down && LinkGrade::of(status.link_grade).is_out => NodeState::LinkFaulty,
            Some(status) if is_alive && status.state == state::DRAINING => NodeState::Draining,
            _ if is_alive && is_agent_down => NodeState::AgentDown,
            _ if is_alive => NodeState::Alive,
            _ if self.responds => NodeState::Syncing,
            _ if epoch != 0 && maps.latch(id).alive_epoch.load() == epoch => NodeState::Suspect,
            _ => NodeState::Unknown,
        }
    }
}

/// Returns the interfaces over which this node has sent heartbeats to a peer.
pub fn used_interfaces(maps: &impl LivenessTables, peer: NodeId) -> impl Iterator<Item = u8> {
    (0..INTERFACES_MAX as u8).filter(move |interface| maps.link_tx(peer, *interface).sequence.load() != 0)
}

/// Returns 0 for a peer that was never marked alive.
fn alive_epoch(maps: &impl LivenessTables, peer: NodeId) -> u64 {
    maps.find_tracked_peer(peer).map_or(0, |(_, tracked)| tracked.alive_epoch.into())
}

fn is_agent_down(age_ms: Option<u64>) -> bool {
    age_ms.is_some_and(|age| u128::from(age) >= AGENT_TIMEOUT.as_millis())
}

fn age_ms(since_ns: u64, now: Time) -> u64 {
    now.as_nanos().saturating_sub(since_ns) / 1_000_000
}
