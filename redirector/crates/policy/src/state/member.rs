//! A member of the cluster: its role in Raft, and the state of its data plane.

use serde::{Deserialize, Serialize};

/// A member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Member {
    /// Address of its agent.
    pub address: String,
    /// Its relative share of the slots.
    pub weight: u32,
    /// Its role in Raft. `None` until its disk has joined.
    pub membership: Option<RaftMembership>,
    /// Whether its data plane serves packets.
    pub serving_state: ServingState,
    /// Whether an operator is draining it.
    pub draining: bool,
    /// Whether the drain is complete: it owns nothing, and no packets are forwarded to it as owner.
    pub drained: bool,
    /// Grows when its maps are lost.
    pub incarnation: u64,
}

/// A node's role in Raft. It is bound to a disk: without its log and vote, the node must join again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RaftMembership {
    /// The disk's UUID.
    pub disk: u128,
    /// Whether it is a voter. A learner gets the log but does not count towards the quorum.
    pub votes: bool,
}

/// Committed state of a node's data plane.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServingState {
    /// It serves packets.
    Up,
    /// It is back or new, and is still syncing flows.
    Syncing,
    /// A quorum has found it dead. It owns no slots.
    Down,
    /// It has no data plane: a witness only votes.
    Witness,
}

/// A node's state as shown to users.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum MemberState {
    Up,
    /// It serves packets, and its slots move to other nodes.
    Draining,
    /// It owns nothing. It is safe to stop it.
    Drained,
    Syncing,
    Down,
    Witness,
}

impl MemberState {
    /// Returns its name in tables, metrics and JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Up => "up",
            Self::Draining => "draining",
            Self::Drained => "drained",
            Self::Syncing => "syncing",
            Self::Down => "down",
            Self::Witness => "witness",
        }
    }
}

impl Member {
    /// Returns a node that serves, and votes with this disk.
    pub fn voter(address: String, weight: u32, disk: u128, incarnation: u64) -> Self {
        let membership = Some(RaftMembership { disk, votes: true });
        let serving_state = ServingState::Up;
        Self { address, weight, membership, serving_state, draining: false, drained: false, incarnation }
    }

    /// Returns the state as shown to users.
    pub fn state(&self) -> MemberState {
        match self.serving_state {
            ServingState::Up if self.drained => MemberState::Drained,
            ServingState::Up if self.draining => MemberState::Draining,
            ServingState::Up => MemberState::Up,
            ServingState::Syncing => MemberState::Syncing,
            ServingState::Down => MemberState::Down,
            ServingState::Witness => MemberState::Witness,
        }
    }

    /// Returns whether other nodes may forward packets to it.
    pub fn is_present(&self) -> bool {
        matches!(self.serving_state, ServingState::Up | ServingState::Syncing)
    }

    /// Returns whether it is a witness, which only votes.
    pub fn is_witness(&self) -> bool {
        self.serving_state == ServingState::Witness
    }

    /// Returns the relative share of slots that it should own.
    pub(crate) fn target_weight(&self) -> u32 {
        if self.is_present() && !self.draining { self.weight } else { 0 }
    }
}
