//! The agent's JSON responses about the cluster's status and nodes, reduced to the fields that this program uses.

use std::net::{IpAddr, SocketAddr};

use serde::Deserialize;

/// The result of `redirector status`.
#[derive(Deserialize)]
pub(crate) struct Summary {
    pub(crate) problems: Vec<ClusterProblem>,
}

#[derive(Clone, Deserialize)]
pub(crate) struct ClusterProblem {
    pub(crate) kind: String,
    /// The name of a node, service or pool, `POOL/BACKEND`, or an address.
    pub(crate) subject: String,
    /// Other backends on the same host that have this problem too.
    #[serde(default)]
    further_subjects: Vec<String>,
    pub(crate) cause: String,
    /// The command that fixes it, or shows more.
    pub(crate) next: String,
    /// The nodes that report it.
    #[serde(default)]
    pub(crate) seen_by: Vec<String>,
}

/// A row of `redirector get nodes`.
#[derive(Deserialize)]
pub(super) struct NodeView {
    id: u8,
    /// The state that heartbeats show, such as `alive` or `suspect`.
    state: String,
    /// Only the row of the agent's own node has it.
    consensus: Option<Consensus>,
}

#[derive(Deserialize)]
struct Consensus {
    quorum: bool,
    refused_by: Vec<String>,
    members: Vec<RaftMember>,
}

#[derive(Deserialize)]
pub(crate) struct RaftMember {
    #[serde(rename = "node")]
    pub(crate) id: u8,
    pub(crate) name: String,
    pub(crate) state: MemberState,
    address: String,
    is_connected: bool,
}

#[derive(Clone, Copy, PartialEq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum MemberState {
    Up,
    Draining,
    Drained,
    /// It does not serve yet, or is down.
    #[serde(other)]
    Inactive,
}

/// The cluster as one agent sees it.
pub(crate) struct Membership {
    own_id: u8,
    consensus: Consensus,
    /// The nodes whose data plane answers heartbeats.
    forwarding: Vec<u8>,
}

impl ClusterProblem {
    /// Returns the subject, if it is an address.
    pub(crate) fn address(&self) -> Option<IpAddr> {
        self.subject.parse().ok()
    }

    pub(crate) fn subjects(&self) -> impl Iterator<Item = &String> {
        self.further_subjects.iter().chain([&self.subject])
    }
}

impl RaftMember {
    pub(crate) fn address(&self) -> Option<IpAddr> {
        self.address.parse().or_else(|_| self.address.parse().map(|with_port: SocketAddr| with_port.ip())).ok()
    }
}

impl Membership {
    pub(super) fn of(nodes: Vec<NodeView>) -> Option<Self> {
        let forwarding = nodes.iter().filter(|node| !["unknown", "suspect", "down"].contains(&node.state.as_str()));
        let forwarding = forwarding.map(|node| node.id).collect();
        let (own_id, consensus) = nodes.into_iter().find_map(|node| Some((node.id, node.consensus?)))?;
        Some(Self { own_id, consensus, forwarding })
    }

    /// Returns the agent's own member. `None` if it has not joined yet, or was removed.
    pub(crate) fn own(&self) -> Option<&RaftMember> {
        let own = self.consensus.members.iter().find(|member| member.id == self.own_id);
        // A removed member still lists itself. It only notices that its peers reject its connections.
        own.filter(|_| self.consensus.quorum || self.consensus.refused_by.is_empty())
    }

    pub(crate) fn has_quorum(&self) -> bool {
        self.consensus.quorum && self.own().is_some()
    }

    /// Returns whether the agent has a quorum, and has finished joining.
    pub(crate) fn is_active(&self) -> bool {
        self.has_quorum() && self.own().is_some_and(|own| own.state != MemberState::Inactive)
    }

    pub(crate) fn peers(&self) -> impl Iterator<Item = &RaftMember> {
        self.consensus.members.iter().filter(|member| member.id != self.own_id)
    }

    /// Returns the number of members with a lower id.
    pub(crate) fn position(&self) -> u32 {
        self.peers().filter(|peer| peer.id < self.own_id).count() as u32
    }

    /// Returns the peers of which neither the agent nor the data plane responds.
    pub(crate) fn lost_peers(&self) -> impl Iterator<Item = &RaftMember> {
        self.peers().filter(|peer| !peer.is_connected && !self.forwarding.contains(&peer.id))
    }
}
