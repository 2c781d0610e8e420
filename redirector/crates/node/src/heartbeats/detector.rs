//! Decides when a peer becomes alive: a state machine without clocks, sockets and maps.
//!
//! ```text
//! unknown ──replies, active──► alive ◄──► no agent
//!                              ▲   │ the timer cleared the alive bit
//!          hold-down is over,  │   ▼
//!          flow sync complete  └─ suspect ──replies──► syncing
//! ```
//!
//! The agent marks a peer alive if all of these hold:
//! - The peer replies and reports that it is active or draining.
//! - It has all flows that this node must send it. After a suspicion, a new full sync must show that.
//! - The cluster has committed that it serves. This does not apply without consensus.
//! - Its hold-down is over. It starts with a suspicion and doubles with each further one. It does not apply while this
//!   node's own link loses frames.
//!
//! The full sync includes the replicas from third nodes, which may be cut off from the peer. It is repeated while the
//! peer does not know a flow's service or backend. If flows are still missing after 10 s, the agent warns and marks the
//! peer alive. The peer gets no new slots until they have arrived.

use std::collections::BTreeMap;
use std::time::Duration;

use redirector_ebpf::tables::liveness::{NodeStatus, state};
use redirector_types::node::NodeId;
use redirector_types::time::Time;
use serde::{Deserialize, Serialize};

use crate::flap_damping::FlapDamping;

/// A peer whose agent has been inactive for this long is shown as "no agent". Its data plane keeps forwarding.
pub const AGENT_TIMEOUT: Duration = Duration::from_secs(1);

/// The hold-down after the first suspicion.
const HOLD_DOWN: Duration = Duration::from_millis(250);
const HOLD_DOWN_MAX: Duration = Duration::from_secs(30);
/// How long a suspected peer must reply before it becomes alive. Other nodes send it missing flows after its first
/// replies, and this node cannot see how far they are.
const SETTLING: Duration = Duration::from_millis(100);

/// A peer's state as this node sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum PeerState {
    /// It does not reply, and was not alive before.
    Unknown,
    /// It replies, but must not serve yet.
    Syncing,
    /// It serves.
    Alive,
    /// It serves, but its agent is inactive.
    AgentUnreachable,
    /// It does not reply. The next owners serve its slots.
    Suspect,
}

impl PeerState {
    /// Returns its name in messages and JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Unknown => "unknown",
            Self::Syncing => "syncing",
            Self::Alive => "alive",
            Self::AgentUnreachable => "agent-unreachable",
            Self::Suspect => "suspect",
        }
    }
}

/// The input of one step: what this node knows of a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Observation {
    /// Whether it replied within the timeout.
    pub responds: bool,
    /// The incarnation in its last reply; 0 before the first one.
    pub incarnation: u32,
    /// The status in its last reply.
    pub node_status: NodeStatus,
    /// Whether it is marked alive in the maps: the agent has marked it, and the timer has not suspected it since.
    pub on: bool,
    /// Whether it has received all flows that this node must send it.
    pub delivered: bool,
    /// Whether the cluster has committed that this incarnation serves. Always true without consensus.
    pub is_committed: bool,
}

/// What the caller must do with the peer's alive bit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerAction {
    /// Mark the peer alive, with this incarnation.
    MarkAlive(u32),
    /// Clear the alive bit.
    ClearAlive,
}

/// What the detector knows of one peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    pub state: PeerState,
    /// When it entered this state, on the agent's clock.
    pub since: Time,
    /// Whether the agent marked it alive and the timer has not suspected it since.
    pub admitted: bool,
    /// Whether its agent was active at its last reply. The state does not show that while the peer syncs.
    pub has_agent: bool,
    /// Whether it may have failed with flows that it has not replicated: its agent or this one was not running.
    pub(crate) has_failed_unreplicated: bool,
    /// Number of suspicions.
    pub suspicions: u64,
    /// Number of suspicions after which the same incarnation came back: the peer had not failed.
    pub false_suspicions: u64,
    /// Number of full syncs that were requested for its returns. Flow sync starts one whenever this number changes.
    pub(crate) resyncs: u64,
    /// Whether a full sync was requested since the peer replies again.
    has_resynced: bool,
    /// Whether it was suspected and has not become alive again.
    was_suspected: bool,
    incarnation: u32,
    responds_since: Option<Time>,
    damping: FlapDamping,
}

impl Peer {
    /// Returns a peer that has not replied yet.
    pub fn new(now: Time) -> Self {
        Self {
            state: PeerState::Unknown,
            since: now,
            admitted: false,
            has_agent: true,
            has_failed_unreplicated: false,
            suspicions: 0,
            false_suspicions: 0,
            resyncs: 0,
            has_resynced: false,
            was_suspected: false,
            incarnation: 0,
            responds_since: None,
            damping: FlapDamping::new(now),
        }
    }

    /// Processes one observation and returns what to do.
    pub fn observe(&mut self, now: Time, seen: &Observation) -> Option<PeerAction> {
        self.damping.decay(now);
        self.has_agent = u128::from(seen.node_status.agent_age) < AGENT_TIMEOUT.as_millis();
        if self.admitted && !seen.on {
            self.suspected(now);
        }
        if self.admitted && !seen.is_committed {
            self.admitted = false;
            self.enter(PeerState::Syncing, now);
            return Some(PeerAction::ClearAlive);
        }
        if self.admitted {
            self.enter(if self.has_agent { PeerState::Alive } else { PeerState::AgentUnreachable }, now);
            return None;
        }
        if !seen.responds || seen.incarnation == 0 {
            self.responds_since = None;
            self.has_resynced = false;
            self.enter(if self.was_suspected { PeerState::Suspect } else { PeerState::Unknown }, now);
            return None;
        }
        let is_active = matches!(seen.node_status.state, state::ACTIVE | state::DRAINING);

        // The flow sync connection may have outlasted the suspicion. Its old "in sync" does not cover the replicas that
        // this node has received since, and their sender may be cut off from the peer. So request a full sync, timed to
        // run during the end of the hold-down.
        let needs_resync = self.was_suspected && self.incarnation == seen.incarnation && !self.has_resynced;
        if needs_resync && is_active && !self.damping.holds(now + HOLD_DOWN) {
            self.resyncs += 1;
            self.has_resynced = true;
        }

        let is_ready = is_active && seen.delivered && seen.is_committed && !needs_resync;
        let responds_since = *self.responds_since.get_or_insert(now);
        let is_settling = self.was_suspected && now - responds_since < SETTLING;
        if !is_ready || is_settling || self.damping.holds(now) {
            self.enter(PeerState::Syncing, now);
            return None;
        }

        if std::mem::take(&mut self.was_suspected) && self.incarnation == seen.incarnation {
            self.false_suspicions += 1;
        }
        self.incarnation = seen.incarnation;
        self.admitted = true;
        self.enter(PeerState::Alive, now);
        Some(PeerAction::MarkAlive(seen.incarnation))
    }

    /// Ends its hold-down, and forgets the suspicions that would make the next one longer.
    pub(crate) fn forgive(&mut self, now: Time) {
        self.damping = FlapDamping::new(now);
    }

    /// Restores the state after a restart of the agent: the peer was marked alive as this incarnation, and may be
    /// suspect by now.
    pub fn adopt(&mut self, incarnation: u32, was_suspected: bool) {
        self.admitted = !was_suspected;
        self.was_suspected = was_suspected;
        self.incarnation = incarnation;
        self.state = if was_suspected { PeerState::Suspect } else { PeerState::Alive };
    }

    fn suspected(&mut self, now: Time) {
        self.admitted = false;
        self.was_suspected = true;
        self.has_failed_unreplicated |= !self.has_agent;
        self.responds_since = None;
        self.has_resynced = false;
        self.suspicions += 1;
        self.damping.record_failure(now, HOLD_DOWN, HOLD_DOWN_MAX);
        self.enter(PeerState::Suspect, now);
    }

    fn enter(&mut self, state: PeerState, now: Time) {
        if self.state != state {
            self.state = state;
            self.since = now;
        }
    }
}

/// The state of all peers.
#[derive(Debug, Default)]
pub struct FailureDetector {
    peers: BTreeMap<NodeId, Peer>,
}

impl FailureDetector {
    /// Sets the list of peers. Peers that stay keep their state.
    pub(crate) fn set_peers(&mut self, nodes: &[NodeId], now: Time) {
        self.peers.retain(|id, _| nodes.contains(id));
        for id in nodes {
            self.peers.entry(*id).or_insert_with(|| Peer::new(now));
        }
    }

    /// All peers by node id.
    pub fn peers(&self) -> &BTreeMap<NodeId, Peer> {
        &self.peers
    }

    /// The peer with this node id.
    pub(crate) fn peer_mut(&mut self, node: NodeId) -> Option<&mut Peer> {
        self.peers.get_mut(&node)
    }

    /// Returns whether every peer that was alive is suspect, and no other peer replies.
    pub(crate) fn is_isolated(&self) -> bool {
        let has_contact = self.peers.values().any(|peer| peer.admitted || peer.state == PeerState::Syncing);
        !has_contact && self.peers.values().any(|peer| peer.state == PeerState::Suspect)
    }
}
