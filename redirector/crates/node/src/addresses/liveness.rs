//! A node's *view* of the cluster: which nodes are alive, and which may hold VIPs. It is the input of VIP failover.

use std::collections::{BTreeMap, BTreeSet};

use redirector_ebpf::tables::NodeSet;
use redirector_types::node::NodeId;

/// Whether this node may hold VIPs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Eligibility {
    /// It may hold VIPs, and takes those that the plan gives it.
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

/// Signs of a fault on this node's link. They apply while the node cannot compare itself with its peers, or has not yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OwnLink {
    /// Nothing that matters for VIPs.
    #[default]
    Steady,
    /// It has just begun to lose frames. Timeouts mean little, and a peer will soon serve instead.
    Unsteady,
    /// It hears no peer, and gets no packets from clients. The site may just be quiet.
    NoClients,
    /// It hears no peer, and either no upstream or no backend. The link may still send.
    Stranded,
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
    /// Peers that are not alive, although their heartbeats arrive and say that they serve and reach other hosts. They
    /// probably do not hear this node.
    pub serving_apart: NodeSet,
    /// Whether this node may hold VIPs.
    pub eligibility: Eligibility,
    /// The state of its own link.
    pub own_link: OwnLink,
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

    /// Returns whether this node is ready, and has peers that are all dead, syncing, draining or faulty.
    ///
    /// A peer without an agent is none of these. So stopping all agents of a healthy cluster withdraws all routes.
    pub fn is_last_to_serve(&self) -> bool {
        let serving =
            self.members.iter().filter(|node| self.alive.is_alive(node.0) && !self.ineligible.contains(node.0));
        self.eligibility == Eligibility::Ready && self.members.len() > 1 && serving.count() == 1
    }

    /// Returns whether a peer would take a VIP over if all better-ranked nodes failed.
    pub fn can_take_over(&self, peer: NodeId) -> bool {
        self.has_vote(peer) && !self.ineligible.contains(peer.0)
    }

    /// Returns whether this node serves in place of an ineligible peer. A last resort replaces only a faulty peer, which
    /// is not alive. Otherwise two drained nodes would replace each other.
    pub(crate) fn replaces(&self, peer: NodeId) -> bool {
        self.eligibility == Eligibility::Ready || (self.should_serve() && !self.alive.is_alive(peer.0))
    }

    /// Returns whether some member is not alive. It may be dead, or on the other side of a partition.
    pub(crate) fn has_lost_member(&self) -> bool {
        self.members.iter().any(|member| !self.alive.is_alive(member.0))
    }

    /// Returns whether some member responds, but has no active agent. It need not be alive: after a cold start, a node may
    /// hold VIPs before its peers have marked it alive.
    pub(crate) fn lacks_an_agent(&self) -> bool {
        self.members.iter().any(|member| self.without_agent.contains(member.0))
    }

    /// Returns whether a node's view counts towards a quorum: it is alive, and its agent is active.
    pub fn has_vote(&self, node: NodeId) -> bool {
        self.alive.is_alive(node.0) && !self.without_agent.contains(node.0)
    }

    /// Returns the peers that do not consider a node alive.
    pub fn suspecting(&self, node: NodeId) -> impl Iterator<Item = NodeId> {
        self.peers.iter().filter(move |(_, alive)| !alive.is_alive(node.0)).map(|(peer, _)| *peer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the view of node 1, which has peers in these states.
    fn view(eligibility: Eligibility, peers: &[&str]) -> ClusterLiveness {
        let mut view = ClusterLiveness { eligibility, ..ClusterLiveness::default() };
        for (state, node) in ["ready"].iter().chain(peers).zip(1..) {
            view.members.insert(NodeId(node));
            view.alive.set(node, *state != "syncing");
            view.ineligible.set(node, *state == "draining");
            view.without_agent.set(node, *state == "without agent");
        }
        view
    }

    #[test]
    fn ready_node_is_last_to_serve_if_all_its_peers_are_out() {
        let is_last = |peers: &[&str]| view(Eligibility::Ready, peers).is_last_to_serve();
        assert!(is_last(&["syncing"]));
        assert!(is_last(&["draining"]));
        assert!(is_last(&["syncing", "draining"]));

        assert!(!is_last(&[]));
        assert!(!is_last(&["ready"]));
        assert!(!is_last(&["without agent"]));
        assert!(!is_last(&["syncing", "ready"]));
        assert!(!view(Eligibility::LastResort, &["draining"]).is_last_to_serve());
    }
}
