//! State of the nodes and of the links to them. It comes from the maps, so it is available without the agent. The agent
//! adds its measurements and the state of consensus.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use redirector_agent::request::NodesStatus;
use redirector_agent::{LinkStatus, LivenessStatus, PeerStatus};
use redirector_base::clock::{TimeExt as _, now};
use redirector_ebpf::packet::Address;
use redirector_ebpf::tables::Path;
use redirector_ebpf::tables::liveness::slot;
use redirector_ebpf::tables::path::kind;
use redirector_health::heartbeat::LatencySummary;
use redirector_policy::state::MemberState;
use redirector_status::consensus::{ConsensusStatus, MemberStatus};
use redirector_status::node_state::{NodeState, ObservedNode, used_interfaces};
use redirector_tables::address::ip;
use redirector_tables::error::MapsError;
use redirector_tables::liveness::LivenessTables as _;
use redirector_types::node::NodeId;
use redirector_types::time::Time;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{LocalMaps, Names, Source};
use crate::api::Problem;

/// A node, as this node sees it.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct Node {
    pub id: NodeId,
    pub name: String,
    #[serde(rename = "self")]
    pub is_self: bool,
    /// State of the node, as this node sees it.
    pub state: NodeState,
    pub alive: bool,
    /// Health score, 0 to 100.
    pub health: Option<u8>,
    /// Load in per cent.
    pub load: Option<u8>,
    /// Shed level.
    pub shed_level: Option<u8>,
    /// Milliseconds since its agent last updated its status.
    pub agent_age_ms: Option<u64>,
    /// Address at which it receives packets from other nodes.
    #[schema(value_type = Option<String>)]
    pub address: Option<IpAddr>,
    /// How packets are forwarded to it.
    pub forward: Option<String>,
    pub interface: Option<String>,
    pub next_hop: Option<String>,
    pub mac: Option<String>,
    pub primary_slots: usize,
    /// Nodes that it sees alive, including itself.
    pub sees_alive: Vec<String>,
    /// Heartbeats to it, by interface.
    pub links: Vec<Link>,
    /// Its committed state. `None`: the agent does not respond, or takes no part in consensus.
    pub cluster_state: Option<MemberStatus>,
    /// Whether it is the Raft leader.
    pub is_leader: bool,
    /// State of consensus. Only for this node itself.
    pub consensus: Option<Box<ConsensusStatus>>,
    /// Measurements of this node's agent. `None`: it does not respond.
    pub measured: Option<Measured>,
    /// Timing of the heartbeat sender. Only for this node itself.
    pub sender: Option<Sender>,
}

/// Heartbeats to a peer on one interface.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Link {
    pub interface: String,
    pub requests: u64,
    pub answered: u64,
    /// Microseconds from the last answered request to its reply.
    pub round_trip_us: Option<u64>,
    /// Milliseconds since the last reply.
    pub unseen_ms: Option<u64>,
}

/// What this node's agent has measured about a peer.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Measured {
    #[serde(flatten)]
    pub peer: PeerStatus,
    pub false_suspicions_per_hour: f64,
    pub links: Vec<MeasuredLink>,
}

/// What the agent has measured on one link to a peer.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct MeasuredLink {
    pub interface_name: String,
    #[serde(flatten)]
    pub status: LinkStatus,
}

/// Timing of this node's heartbeat sender.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Sender {
    /// Delay of its timer, in microseconds.
    pub lateness_us: LatencySummary,
    /// Rounds that it skipped, because it was late by more than an interval.
    pub skipped: u64,
    /// Whether it runs with real-time priority.
    pub real_time: bool,
}

impl Sender {
    fn of(status: &LivenessStatus) -> Self {
        Self { lateness_us: status.lateness_us, skipped: status.skipped, real_time: status.real_time }
    }
}

/// Returns this node, its peers, and removed nodes that still own slots or are Raft members. A witness has no maps, and
/// lists the agents that it reaches.
pub(crate) fn nodes(source: &dyn Source) -> Result<Vec<Node>, Problem> {
    let NodesStatus { liveness, consensus } = source.status_soon::<NodesStatus>().unwrap_or_default();
    let is_witness = match (&liveness, &consensus) {
        (Some(_), _) => false,
        (None, Some(_)) => true,
        // A large configuration takes long to read, so only this case needs it.
        (None, None) => source.config()?.is_some_and(|own| own.is_witness()),
    };
    if is_witness && consensus.is_none() {
        return Err(Problem::unavailable("the witness does not respond: run `systemctl restart redirector-witness`"));
    }

    let local = if is_witness { None } else { Some(source.local_maps()?) };
    let mut nodes = match &local {
        Some(local) => nodes_in_maps(local, consensus.as_deref())?,
        None => Vec::new(),
    };
    if let Some(liveness) = &liveness {
        // The maps keep the path to a removed node for a while.
        nodes.retain(|node| {
            node.is_self || node.primary_slots > 0 || liveness.peers.iter().any(|peer| peer.node == node.id)
        });
    }

    // A node that was removed from the configuration stays a Raft member until it has left.
    let known: BTreeSet<NodeId> = nodes.iter().map(|node| node.id).collect();
    let members = consensus.iter().flat_map(|consensus| &consensus.members);
    let me = source.node_id()?.unwrap_or(NodeId::NONE);
    nodes.extend(members.filter(|member| !known.contains(&member.node)).map(|member| Node::of(member, me)));
    // A witness that has not joined is no member, but its row carries the state of consensus.
    if !nodes.iter().any(|node| node.is_self) {
        let name = format!("n{me}");
        nodes.push(Node { id: me, name, is_self: true, ..Node::default() });
    }
    nodes.sort_by_key(|node| node.id);

    for node in &mut nodes {
        if let Some(consensus) = &consensus {
            node.is_leader = consensus.leader == Some(node.id);
            node.cluster_state = consensus.members.iter().find(|member| member.node == node.id).cloned();
        }
        if node.is_self {
            node.consensus = consensus.clone();
            node.sender = liveness.as_ref().map(Sender::of);
        }
        if let (Some(status), Some(local)) = (&liveness, &local) {
            node.measured = measured(status, &local.names, node.id);
        }
    }
    Ok(nodes)
}

impl Node {
    pub(crate) fn is_witness(&self) -> bool {
        self.cluster_state.as_ref().is_some_and(|member| member.state == MemberState::Witness)
    }

    /// Creates a row for a Raft member that the maps do not know, such as a witness.
    fn of(member: &MemberStatus, me: NodeId) -> Self {
        let address = member.address.parse::<SocketAddr>().map(|address| address.ip()).ok();
        Self {
            id: member.node,
            name: member.name.clone(),
            is_self: member.node == me,
            state: NodeState::by_connection(member),
            alive: member.is_connected,
            address,
            ..Self::default()
        }
    }
}

fn measured(status: &LivenessStatus, names: &Names, id: NodeId) -> Option<Measured> {
    let peer = status.peers.iter().find(|peer| peer.node == id)?.clone();
    let links = status.links.iter().filter(|link| link.node == id);
    let links = links
        .map(|link| MeasuredLink { interface_name: names.interface(link.interface), status: link.clone() })
        .collect();
    let false_suspicions_per_hour = peer.false_suspicions as f64 / status.hours.max(f64::MIN_POSITIVE);
    Some(Measured { peer, false_suspicions_per_hour, links })
}

/// Returns the nodes that the maps know, without the agent's measurements.
fn nodes_in_maps(local: &LocalMaps, consensus: Option<&ConsensusStatus>) -> Result<Vec<Node>, MapsError> {
    let slots = local.maps.slots()?;
    let alive = local.maps.liveness.alive();
    let mut is_owner = [false; 256];
    slots.iter().flat_map(|slot| slot.ranks).for_each(|id| is_owner[usize::from(id)] = true);
    let mut nodes = Vec::new();
    for id in NodeId::all() {
        let path = local.maps.peer(id)?;
        let is_self = id.0 == local.node.id;
        let is_peer = path != Path::default();
        if !is_self && !is_peer && !is_owner[usize::from(id)] {
            continue;
        }

        let ObservedNode { state, status, agent_age_ms, sees_alive, .. } =
            ObservedNode::read(&local.maps.liveness, NodeId(local.node.id), id, consensus, Time::now());
        nodes.push(Node {
            id,
            name: local.names.node(id),
            is_self,
            state,
            alive: alive.is_alive(id.0),
            health: status.map(|status| status.health),
            load: status.map(|status| status.load),
            shed_level: status.map(|status| status.shed),
            agent_age_ms,
            address: if is_self { own_address(local) } else { is_peer.then(|| ip(&path.remote, path.outer_v6 != 0)) },
            forward: is_peer.then(|| if path.kind == kind::HOP { "udp" } else { "l2" }.to_owned()),
            interface: is_peer.then(|| local.names.interface(path.interface)),
            next_hop: is_peer.then(|| local.names.neighbour(path.neighbour)),
            mac: if is_peer { local.mac(path.neighbour) } else { None },
            primary_slots: slots.iter().filter(|slot| slot.ranks[0] == id.0).count(),
            sees_alive: NodeId::all()
                .filter(|node| sees_alive.is_alive(node.0))
                .map(|node| local.names.node(node))
                .collect(),
            links: used_interfaces(&local.maps.liveness, id).map(|interface| link(local, id, interface)).collect(),
            ..Node::default()
        });
    }
    Ok(nodes)
}

/// Returns the address at which this node receives forwarded packets. IPv4 is preferred.
fn own_address(local: &LocalMaps) -> Option<IpAddr> {
    let candidates = [(local.node.hop4, false), (local.node.hop6, true)];
    let (address, v6) = candidates.into_iter().find(|(address, _)| *address != Address::default())?;
    Some(ip(&address, v6))
}

fn link(local: &LocalMaps, id: NodeId, interface: u8) -> Link {
    let rx = local.maps.liveness.link_rx(id, interface);
    let answered = rx.last_reply.load();
    let replied_at = (answered != 0).then(|| slot(&rx.times, answered).load());
    let round_trip = rx.round_trip.load();
    Link {
        interface: local.names.interface(interface),
        requests: local.maps.liveness.link_tx(id, interface).sequence.load(),
        answered,
        // The lower half of the word is the time in nanoseconds.
        round_trip_us: (round_trip != 0).then_some(u64::from(round_trip as u32 / 1000)),
        unseen_ms: replied_at.map(|replied_at| now().saturating_sub(replied_at) / 1_000_000),
    }
}
