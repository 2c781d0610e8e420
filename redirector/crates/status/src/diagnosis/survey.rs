//! The input of a diagnosis: the snapshots that one node has collected, and the objects that it knows.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;

use super::Snapshots;
use super::causes::BackendHosts;
use crate::consensus::ConsensusStatus;
use crate::node_state::NodeState;
use crate::problem::{ClusterProblem, ProblemKind};
use crate::snapshot::{Heard, NodeSnapshot, PeerFault};

/// What one node has collected about its cluster.
#[derive(Default)]
pub struct Survey<'a> {
    /// The name of that node.
    pub me: String,
    /// Its snapshot. `None` if its agent does not respond.
    pub own: Option<NodeSnapshot>,
    /// The snapshot of each other member by name, or why there is none.
    pub peers: BTreeMap<String, Result<NodeSnapshot, String>>,
    /// Its status of consensus. `None` without the agent.
    pub consensus: Option<&'a ConsensusStatus>,
    /// All nodes and witnesses, including itself.
    pub nodes: Vec<SurveyedNode>,
    /// The VIPs that are single addresses.
    pub vips: Vec<SurveyedVip>,
    /// The configured backends. Empty without the agent.
    pub backends: Vec<SurveyedBackend>,
}

/// A node or a witness, as the asking node sees it.
pub struct SurveyedNode {
    pub name: String,
    /// The address at which it receives packets from other nodes.
    pub address: Option<IpAddr>,
    /// The state that `get nodes` shows.
    pub state: NodeState,
    /// Whether its alive bit is set, so that packets are forwarded to it.
    pub is_alive: bool,
    /// Whether it only votes.
    pub is_witness: bool,
}

/// A VIP, as the asking node sees it.
pub struct SurveyedVip {
    /// The address that clients use.
    pub address: IpAddr,
    /// The nodes that should hold it, best first. Empty for a routed VIP.
    pub planned_holders: Vec<String>,
    /// Whether the asking node holds it.
    pub is_held: bool,
}

/// A backend, as the asking node sees it.
pub struct SurveyedBackend {
    /// Its name with its pool, such as `web/b1`.
    pub name: String,
    pub address: IpAddr,
    /// Whether it passes its checks, and has its full weight.
    pub is_alive: bool,
}

impl Survey<'_> {
    /// Returns what the maps show while the agent does not respond.
    pub(super) fn snapshot_without_agent(&self) -> NodeSnapshot {
        let cause = "its agent does not respond: it forwards, but checks no backend and cannot ask the other nodes";
        let problem = ClusterProblem::on_node(ProblemKind::AgentDown, &self.me, cause, "systemctl restart redirector");
        let peers = self.nodes.iter().filter(|node| node.name != self.me).filter_map(|node| {
            let heard = match node.state {
                NodeState::Suspect | NodeState::Down => Heard::Nothing,
                NodeState::AgentDown => Heard::DataPlane,
                _ => return None,
            };
            Some(PeerFault { name: node.name.clone(), heard, dial_failure: None, port: 0 })
        });
        NodeSnapshot {
            problems: vec![problem],
            peers: peers.collect(),
            held_vips: self.vips.iter().filter(|vip| vip.is_held).map(|vip| vip.address).collect(),
            ..NodeSnapshot::default()
        }
    }

    /// Returns the holder of each VIP that has one.
    pub(super) fn holders(&self, snapshots: &Snapshots) -> HashMap<IpAddr, String> {
        let mut holders = HashMap::new();
        // A node without its agent cannot respond, but XDP goes on answering for the VIPs that the plan gives it.
        for vip in &self.vips {
            let mut unanswered = vip.planned_holders.iter().filter(|name| !snapshots.contains_key(*name));
            let mut assumed = unanswered.clone().find(|name| self.is_alive(name));
            // A firewall may drop a node's heartbeats, and let its ARP and ND pass.
            if snapshots.values().any(|snapshot| snapshot.held_by_peers.contains(&vip.address)) {
                assumed = assumed.or(unanswered.next());
            }
            holders.extend(assumed.map(|name| (vip.address, name.clone())));
        }
        for (name, snapshot) in snapshots {
            holders.extend(snapshot.held_vips.iter().map(|vip| (*vip, name.clone())));
        }
        holders
    }

    pub(super) fn backend_hosts(&self) -> BackendHosts {
        let nodes: HashMap<_, _> = self.nodes.iter().filter_map(|node| Some((node.address?, node))).collect();
        let backends = self.backends.iter();
        backends.filter_map(|backend| Some((backend.name.clone(), nodes.get(&backend.address)?.name.clone()))).collect()
    }

    pub(super) fn is_witness(&self, name: &str) -> bool {
        self.nodes.iter().any(|node| node.name == name && node.is_witness)
    }

    fn is_alive(&self, name: &str) -> bool {
        self.nodes.iter().any(|node| node.name == name && node.is_alive)
    }
}
