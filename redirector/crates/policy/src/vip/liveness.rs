//! What a node knows about its peers, as far as it matters for VIPs.

use std::collections::{BTreeMap, BTreeSet};

use redirector_base::node::NodeId;
use redirector_ebpf::tables::NodeSet;

/// Whether this node may hold VIPs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Eligibility {
    /// It may.
    Ready,
    /// As `Draining` while another node can take VIPs over. Otherwise it holds them.
    LastResort,
    /// Its link loses frames, and a peer serves instead. Timeouts of heartbeats and of a few probes mean nothing.
    Lossy,
    /// It hands over its VIPs and takes no new ones.
    Draining,
    /// It is unhealthy or has no data plane. It releases all VIPs at once.
    #[default]
    Ineligible,
}

/// What a node knows about the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterLiveness {
    /// All members of the cluster, including this node. Each has one vote.
    pub members: BTreeSet<NodeId>,
    /// Nodes that this node considers alive, including itself.
    pub alive: NodeSet,
    /// Nodes that each peer considers alive, from its last heartbeat.
    pub peers: BTreeMap<NodeId, NodeSet>,
    /// Peers that report that they hold no VIPs, because they drain or are unhealthy.
    pub ineligible: NodeSet,
    /// Peers whose XDP replies, but whose agent is inactive.
    pub without_agent: NodeSet,
    /// Eligibility of this node.
    pub eligibility: Eligibility,
}

impl ClusterLiveness {
    /// Returns whether this node should attract traffic, by holding VIPs or by announcing routes.
    pub fn should_serve(&self) -> bool {
        match self.eligibility {
            Eligibility::Ready => true,
            Eligibility::LastResort => !self.peers.keys().any(|peer| self.can_take_over(*peer)),
            Eligibility::Lossy | Eligibility::Draining | Eligibility::Ineligible => false,
        }
    }

    /// Returns whether a peer takes a VIP over when the nodes before it are out.
    pub fn can_take_over(&self, peer: NodeId) -> bool {
        self.has_vote(peer) && !self.ineligible.contains(peer.0)
    }

    /// Returns whether the view of a node counts.
    pub fn has_vote(&self, node: NodeId) -> bool {
        self.alive.is_alive(node.0) && !self.without_agent.contains(node.0)
    }

    /// Returns the peers that do not consider a node alive.
    pub fn suspecting(&self, node: NodeId) -> impl Iterator<Item = NodeId> {
        self.peers.iter().filter(move |(_, alive)| !alive.is_alive(node.0)).map(|(peer, _)| *peer)
    }
}
