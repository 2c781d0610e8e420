//! State of the nodes and of the links to them. It comes from the maps, so it is available without the agent. The agent
//! adds its measurements and the state of consensus.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use redirector_agent::request::NodesStatus;
use redirector_agent::{ConsensusStatus, LinkStatus, LivenessStatus, MemberStatus, PeerStatus};
use redirector_base::clock::now;
use redirector_dataplane::maps::read;
use redirector_ebpf::abi::INTERFACES_MAX;
use redirector_ebpf::packet::Address;
use redirector_ebpf::tables::liveness::{NodeStatus, TrackedPeer, answered_at, slot, state};
use redirector_ebpf::tables::path::kind;
use redirector_ebpf::tables::{NodeSet, Path};
use redirector_health::heartbeat::LatencySummary;
use redirector_node::eligibility::LinkGrade;
use redirector_node::heartbeats::detector::AGENT_TIMEOUT;
use redirector_policy::state::MemberState;
use redirector_tables::address::ip;
use redirector_tables::error::MapsError;
use redirector_tables::liveness::LivenessTables as _;
use redirector_types::node::NodeId;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{LocalMaps, Names, Source};
use crate::api::Problem;

/// Without a quorum nothing is committed, so a suspect node is shown as down after this time.
const DOWN_AFTER_MS: u64 = 3_000;

/// A node, as this node sees it.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[expect(missing_docs, reason = "the names say it")]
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
    /// Returns its name in tables, metrics and JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Unknown => "unknown",
            Self::Syncing => "syncing",
            Self::Alive => "alive",
            Self::Draining => "draining",
            Self::AgentDown => "agent-down",
            Self::Suspect => "suspect",
            Self::Isolated => "isolated",
            Self::Reached => "reached",
            Self::Down => "down",
            Self::LinkFaulty => "link-faulty",
        }
    }
}

/// Heartbeats to a peer on one interface.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[expect(missing_docs, reason = "the names say it")]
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
#[expect(missing_docs, reason = "the names say it")]
pub struct Measured {
    #[serde(flatten)]
    pub peer: PeerStatus,
    pub false_suspicions_per_hour: f64,
    pub links: Vec<MeasuredLink>,
}

/// What the agent has measured on one link to a peer.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[expect(missing_docs, reason = "the names say it")]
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

/// Returns this node, its peers, and nodes that only slots or the cluster's votes still name. A witness has no maps, and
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
    let local = if is_witness { None } else { Some(LocalMaps::open(source)?) };
    let mut nodes = local.as_ref().map_or_else(|| Ok(Vec::new()), list)?;
    if let Some(liveness) = &liveness {
        // The maps keep the path to a removed node for a while.
        let is_peer = |node: &Node| liveness.peers.iter().any(|peer| peer.node == node.id);
        nodes.retain(|node| node.is_self || node.primary_slots > 0 || is_peer(node));
    }
    // Nodes that the configuration has removed vote until they have left.
    let known: BTreeSet<NodeId> = nodes.iter().map(|node| node.id).collect();
    let members = consensus.iter().flat_map(|consensus| &consensus.members);
    let me = source.node_id()?.unwrap_or(NodeId::NONE);
    nodes.extend(members.filter(|one| !known.contains(&one.node)).map(|one| Node::of(one, me)));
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
            if node.is_down(consensus.quorum) {
                node.state = NodeState::Down;
            }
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
    pub(super) fn is_witness(&self) -> bool {
        self.cluster_state.as_ref().is_some_and(|member| member.state == MemberState::Witness)
    }

    fn is_down(&self, has_quorum: bool) -> bool {
        let is_committed = self.cluster_state.as_ref().is_some_and(|member| member.state == MemberState::Down);
        let is_overdue =
            !has_quorum && self.links.iter().all(|link| link.unseen_ms.is_none_or(|ms| ms > DOWN_AFTER_MS));
        match self.state {
            NodeState::Suspect => is_committed || is_overdue,
            NodeState::Unknown => is_committed,
            _ => false,
        }
    }

    /// Creates a row for a member of which only the agent is known.
    fn of(member: &MemberStatus, me: NodeId) -> Self {
        let address = member.address.parse::<SocketAddr>().map(|address| address.ip()).ok();
        Self {
            id: member.node,
            name: member.name.clone(),
            is_self: member.node == me,
            state: if member.is_connected { NodeState::Reached } else { NodeState::Down },
            alive: member.is_connected,
            address,
            ..Self::default()
        }
    }
}

fn measured(status: &LivenessStatus, names: &Names, id: NodeId) -> Option<Measured> {
    let peer = status.peers.iter().find(|peer| peer.node == id)?.clone();
    let named =
        |link: &LinkStatus| MeasuredLink { interface_name: names.interface(link.interface), status: link.clone() };
    let links = status.links.iter().filter(|link| link.node == id).map(named).collect();
    let false_suspicions_per_hour = peer.false_suspicions as f64 / status.hours.max(f64::MIN_POSITIVE);
    Some(Measured { peer, false_suspicions_per_hour, links })
}

fn list(local: &LocalMaps) -> Result<Vec<Node>, MapsError> {
    let slots = local.maps.slots()?;
    let alive = local.maps.alive.get(&0, 0).map_err(read("ALIVE_NODES"))?;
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
        let own = [(local.node.hop4, false), (local.node.hop6, true)];
        let own = own.into_iter().find(|(address, _)| *address != Address::default());
        let seen = seen(local, id);
        let sees = if is_self { alive } else { seen.alive };
        let agent_age_ms = if is_self { own_agent_age(local) } else { seen.agent_age_ms };
        let own_node_status = || NodeStatus::of(local.maps.liveness.local_status().node_status.load());
        let node_status = if is_self { agent_age_ms.map(|_| own_node_status()) } else { seen.node_status };
        nodes.push(Node {
            id,
            name: local.names.node(id),
            is_self,
            state: state_of(local, id, is_self, &alive, &seen, agent_age_ms),
            alive: alive.is_alive(id.0),
            health: node_status.map(|node_status| node_status.health),
            load: node_status.map(|node_status| node_status.load),
            shed_level: node_status.map(|node_status| node_status.shed),
            agent_age_ms,
            address: if is_self {
                own.map(|(address, v6)| ip(&address, v6))
            } else {
                is_peer.then(|| ip(&path.remote, path.outer_v6 != 0))
            },
            forward: is_peer.then(|| if path.kind == kind::HOP { "udp" } else { "l2" }.to_owned()),
            interface: is_peer.then(|| local.names.interface(path.interface)),
            next_hop: is_peer.then(|| local.names.neighbour(path.neighbour)),
            mac: if is_peer { local.mac(path.neighbour)? } else { None },
            primary_slots: slots.iter().filter(|slot| slot.ranks[0] == id.0).count(),
            sees_alive: NodeId::all().filter(|node| sees.is_alive(node.0)).map(|node| local.names.node(node)).collect(),
            links: seen.links,
            ..Node::default()
        });
    }
    Ok(nodes)
}

/// Content of a node's last heartbeats.
#[derive(Default)]
struct Seen {
    links: Vec<Link>,
    alive: NodeSet,
    state: u8,
    node_status: Option<NodeStatus>,
    agent_age_ms: Option<u64>,
    responds: bool,
}

fn seen(local: &LocalMaps, id: NodeId) -> Seen {
    let maps = &local.maps.liveness;
    let time = now();
    let watch = maps.heartbeat_config().unwrap_or_default();
    let timeout = u64::from(watch.multiplier) * watch.interval + watch.reply_timeout_ns;
    let mut seen = Seen::default();
    let mut latest = 0;
    for interface in (0..INTERFACES_MAX as u8).filter(|interface| maps.link_tx(id, *interface).sequence.load() != 0) {
        let sent = maps.link_tx(id, interface);
        let rx = maps.link_rx(id, interface);
        let answered = rx.last_reply.load();
        let replied_at = (answered != 0).then(|| slot(&rx.times, answered).load());
        let round_trip = rx.round_trip.load();
        seen.links.push(Link {
            interface: local.names.interface(interface),
            requests: sent.sequence.load(),
            answered,
            round_trip_us: (round_trip != 0).then_some(u64::from(round_trip as u32 / 1000)),
            unseen_ms: replied_at.map(|replied_at| time.saturating_sub(replied_at) / 1_000_000),
        });
        seen.responds |= answered != 0 && time.saturating_sub(answered_at(watch.interval, sent, rx)) <= timeout;
        let at = rx.at.load();
        if at > latest {
            latest = at;
            let node_status = NodeStatus::of(rx.node_status.load());
            seen.state = node_status.state;
            seen.node_status = Some(node_status);
            seen.agent_age_ms = Some(u64::from(node_status.agent_age) + time.saturating_sub(at) / 1_000_000);
            seen.alive = NodeSet { words: std::array::from_fn(|word| rx.view[word].load()) };
        }
    }
    seen
}

/// Returns the milliseconds since this node's agent last updated its status. `None`: it never did.
fn own_agent_age(local: &LocalMaps) -> Option<u64> {
    let last = local.maps.liveness.local_status().agent.load();
    (last != 0).then(|| now().saturating_sub(last) / 1_000_000)
}

fn state_of(
    local: &LocalMaps,
    id: NodeId,
    me: bool,
    alive: &NodeSet,
    seen: &Seen,
    agent_age: Option<u64>,
) -> NodeState {
    let maps = &local.maps.liveness;
    let is_agent_unreachable = agent_age.is_some_and(|age| u128::from(age) >= AGENT_TIMEOUT.as_millis());
    if me {
        let admitted = |id: &NodeId| maps.find_tracked_peer(*id).is_some_and(|(_, peer)| peer.alive_epoch != 0);
        let peers: Vec<NodeId> = NodeId::all().filter(admitted).collect();
        let is_isolated = !peers.is_empty() && peers.iter().all(|peer| !alive.is_alive(peer.0));
        let own = NodeStatus::of(maps.local_status().node_status.load());
        let links = LinkGrade::of(own.link_grade);
        return match own.state {
            _ if is_agent_unreachable => NodeState::AgentDown,
            _ if links.is_out => NodeState::LinkFaulty,
            _ if is_isolated && links.reach.shows_isolation() => NodeState::Isolated,
            // The last node serves, although no peer can confirm that it is in sync.
            state::SYNCING if is_isolated => NodeState::Alive,
            state::SYNCING => NodeState::Syncing,
            state::DRAINING => NodeState::Draining,
            _ => NodeState::Alive,
        };
    }
    let TrackedPeer { alive_epoch, .. } =
        maps.find_tracked_peer(id).map_or_else(TrackedPeer::default, |(_, admission)| admission);
    if !is_agent_unreachable && seen.node_status.is_some_and(|status| LinkGrade::of(status.link_grade).is_out) {
        return NodeState::LinkFaulty;
    }
    if alive.is_alive(id.0) {
        return match seen.state {
            state::DRAINING => NodeState::Draining,
            _ if is_agent_unreachable => NodeState::AgentDown,
            _ => NodeState::Alive,
        };
    }
    match (seen.responds, alive_epoch != 0 && maps.latch(id).alive_epoch.load() == u64::from(alive_epoch)) {
        (true, _) => NodeState::Syncing,
        (false, true) => NodeState::Suspect,
        (false, false) => NodeState::Unknown,
    }
}
