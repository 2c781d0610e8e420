//! What each node reports when an operator runs `status`. The [diagnosis](crate::diagnosis) merges these snapshots.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use redirector_node::heartbeats::detector::{Peer, PeerState};
use redirector_node::path_health::passive_check::RecentFlow;
use redirector_policy::dial_failure::DialFailure;
use redirector_policy::lease::status::GroupStatus;
use redirector_types::node::{NodeId, name};
use serde::{Deserialize, Serialize};

use crate::problem::ClusterProblem;

/// What one node or witness has found.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeSnapshot {
    /// The problems that it can diagnose without its peers.
    pub problems: Vec<ClusterProblem>,
    /// The peers that it does not hear, or cannot talk to. What the others see decides which node is at fault.
    pub peers: Vec<PeerFault>,
    /// The nodes that have given their traffic up because of their links, and itself if its link loses frames.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub faulty_links: BTreeSet<String>,
    /// The newest flows that its passive check has sampled.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub flows: Vec<SampledFlows>,
    /// The problem to report instead of its `link-faulty`, if all nodes have the same fault.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shared_fault: Option<ClusterProblem>,
    /// Whether it gets the packets of clients, although its upstreams have stopped answering pings.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_filtered_pings: bool,
    /// Whether heartbeats with a wrong key arrive.
    pub has_wrong_heartbeats: bool,
    /// The VIPs for which it answers ARP or ND.
    pub held_vips: BTreeSet<IpAddr>,
    /// The VIPs for which it has just heard a peer answer.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub held_by_peers: BTreeSet<IpAddr>,
    /// The backends in mode `nat` with recent traffic, and whether it has translated replies of each.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub nat_replies: BTreeMap<String, NatReplies>,
    /// For how long its agent has watched for such replies. `None` if it has no such backend.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nat_watched_ms: Option<u64>,
    /// The standby groups, with what their instances have reported to it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<GroupStatus>,
    /// The standby groups for which it is a voter, but does not renew the lease.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub ungranted_leases: BTreeSet<String>,
    /// End of the validity of its certificate, in seconds since 1970.
    pub certificate_expires_at_s: Option<u64>,
}

/// Flows of a service that one node has sent to one backend.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SampledFlows {
    pub service: String,
    /// The backend's name with its pool.
    pub backend: String,
    pub flows: Vec<RecentFlow>,
}

/// What one node knows about the replies of a backend in mode `nat`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum NatReplies {
    /// It has translated some lately.
    Seen,
    /// It has sent packets, and some node should have seen a reply within so many ms before now.
    DueWithin(u64),
}

/// A peer that a node does not hear, or cannot talk to.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PeerFault {
    pub name: String,
    /// What its heartbeats say.
    pub heard: Heard,
    /// Why the last attempt to connect has failed. `None` while there is a connection.
    pub dial_failure: Option<DialFailure>,
    /// UDP port of the agents.
    pub port: u16,
}

impl PeerFault {
    /// Returns the fault between this member and a peer, if there is one. A witness has no `heartbeats`.
    pub fn of(
        id: NodeId,
        heartbeats: Option<&Peer>,
        is_connected: bool,
        dial_failure: Option<DialFailure>,
        port: u16,
    ) -> Option<Self> {
        let heard = match heartbeats {
            Some(Peer { state: PeerState::Suspect | PeerState::Unknown, .. }) => Heard::Nothing,
            Some(Peer { has_agent: true, .. }) => Heard::Agent,
            Some(Peer { has_agent: false, .. }) => Heard::DataPlane,
            None => Heard::NotAsked,
        };
        let is_faulty = !is_connected || matches!(heard, Heard::DataPlane | Heard::Nothing);
        is_faulty.then(|| Self { name: name(id), heard, dial_failure: dial_failure.filter(|_| !is_connected), port })
    }
}

/// What heartbeats say about a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Heard {
    /// It replies, and its agent is active.
    Agent,
    /// It replies, but its agent is inactive.
    DataPlane,
    /// It does not reply.
    Nothing,
    /// There are no heartbeats, since one of the two is a witness.
    NotAsked,
}

#[cfg(test)]
mod tests {
    use redirector_ebpf::tables::liveness::{NodeStatus, state};
    use redirector_node::heartbeats::detector::Observation;
    use redirector_types::time::Time;

    use super::*;

    #[test]
    fn syncing_peer_can_lose_its_agent() {
        let mut peer = Peer::new(Time::ZERO);
        for (agent_age, heard) in [(0, Heard::Agent), (5000, Heard::DataPlane)] {
            let node_status = NodeStatus { state: state::SYNCING, agent_age, ..NodeStatus::of(0) };
            let seen = Observation {
                responds: true,
                incarnation: 1,
                node_status,
                on: false,
                delivered: false,
                is_committed: false,
            };
            peer.observe(Time::ZERO, &seen);
            assert_eq!(PeerFault::of(NodeId(2), Some(&peer), false, None, 4201).unwrap().heard, heard);
        }
    }
}
