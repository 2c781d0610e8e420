//! `get nodes`: state of the nodes and of the links to them. It comes from the maps, so it is available without the
//! agent. The agent adds its measurements and the state of consensus.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use anyhow::{Result, bail};
use redirector_base::clock::now;
use redirector_ebpf::abi::INTERFACES_MAX;
use redirector_ebpf::packet::Address;
use redirector_ebpf::tables::liveness::{NodeStatus, TrackedPeer, answered_at, slot, state};
use redirector_ebpf::tables::path::kind;
use redirector_ebpf::tables::{AliveNodes, Path};
use serde::Serialize;

use super::View;
use crate::agent::{ConsensusStatus, LinkStatus, LivenessStatus, MemberStatus, PeerStatus};
use crate::api::{Answer, Status};
use crate::cli::output::{Format, Output, Row, cell, yes};
use crate::cli::target::Target;
use crate::dataplane::maps::address::ip;
use crate::dataplane::maps::peers::LivenessTables as _;
use crate::dataplane::maps::{MapsError, read};
use crate::health::heartbeat::{AGENT_SILENT, LatencySummary};

#[derive(Default, Serialize)]
pub(super) struct Node {
    id: u8,
    name: String,
    #[serde(rename = "self")]
    is_self: bool,
    /// State of the node, as this node sees it.
    state: &'static str,
    alive: bool,
    /// Health score, 0 to 100.
    health: Option<u8>,
    /// Load in per cent.
    load: Option<u8>,
    /// Shed level.
    shed_level: Option<u8>,
    /// Milliseconds since its agent last updated its status.
    agent_age_ms: Option<u64>,
    /// Address at which it receives packets from other nodes.
    address: Option<IpAddr>,
    /// How packets are forwarded to it.
    forward: Option<&'static str>,
    interface: Option<String>,
    next_hop: Option<String>,
    mac: Option<String>,
    primary_slots: usize,
    /// Nodes that it sees alive, including itself.
    sees_alive: Vec<String>,
    /// Heartbeats to it, by interface.
    links: Vec<Link>,
    /// Its committed state. `None`: the agent does not answer, or takes no part in consensus.
    cluster_state: Option<MemberStatus>,
    /// Whether it is the Raft leader.
    is_leader: bool,
    /// State of consensus. Only for this node itself.
    consensus: Option<Box<ConsensusStatus>>,
    /// Measurements of this node's agent. `None`: it does not answer.
    measured: Option<Measured>,
    /// Timing of the heartbeat sender. Only for this node itself.
    sender: Option<Sender>,
}

#[derive(Serialize)]
struct Link {
    interface: String,
    requests: u64,
    answered: u64,
    /// Microseconds from the last answered request to its reply.
    round_trip_us: Option<u64>,
    /// Milliseconds since the last reply.
    silent_ms: Option<u64>,
}

#[derive(Serialize)]
struct Measured {
    #[serde(flatten)]
    peer: PeerStatus,
    false_suspicions_per_hour: f64,
    links: Vec<LinkStatus>,
}

/// Timing of this node's heartbeat sender.
#[derive(Serialize)]
struct Sender {
    /// Delay of its timer, in microseconds.
    lateness_us: LatencySummary,
    /// Rounds that it skipped, because it was late by more than an interval.
    skipped: u64,
    /// Whether it runs with real-time priority.
    real_time: bool,
}

impl Sender {
    fn of(status: &LivenessStatus) -> Self {
        Self { lateness_us: status.lateness_us, skipped: status.skipped, real_time: status.real_time }
    }

    fn summary(&self) -> String {
        let Self { lateness_us: LatencySummary { p50, p99, max, .. }, skipped, real_time } = self;
        let priority = if *real_time { "with" } else { "without" };
        format!(
            "heartbeat sender, {priority} real-time priority: wakes up {p50} us late (p50; p99 {p99} us, max {max} \
             us), skipped {skipped} rounds"
        )
    }
}

impl Row for &Node {
    const HEADER: &'static str = "ID NAME SELF STATE CLUSTER-STATE ROLE CONFIG AGENT-AGE RTT HEALTH LOAD SHED-LEVEL ADDRESS FORWARD INTERFACE MAC PRIMARY-SLOTS SEES-ALIVE";

    fn cells(&self) -> Vec<String> {
        let mac = match (&self.mac, self.forward.is_some()) {
            (None, true) => "unresolved".to_owned(),
            (mac, _) => cell(mac.as_ref()),
        };
        let round_trip = self.links.iter().filter_map(|link| link.round_trip_us).min();
        vec![
            self.id.to_string(),
            self.name.clone(),
            yes(self.is_self),
            self.state.to_owned(),
            cell(self.cluster_state.as_ref().map(|committed| committed.state.as_str())),
            match self.is_leader {
                true => "leader".to_owned(),
                false => cell(self.cluster_state.as_ref().and_then(|committed| committed.raft_role.as_deref())),
            },
            cell(self.cluster_state.as_ref().and_then(|committed| committed.config_version)),
            cell(self.agent_age_ms.map(|age| format!("{age} ms"))),
            cell(round_trip.map(|time| format!("{time} us"))),
            cell(self.health),
            cell(self.load.map(|load| format!("{load}%"))),
            cell(self.shed_level),
            cell(self.address),
            cell(self.forward),
            cell(self.interface.as_ref()),
            mac,
            self.primary_slots.to_string(),
            self.sees_alive.join(","),
        ]
    }
}

/// Measurements of one link to a peer.
#[derive(Serialize)]
struct MeasuredLink<'a> {
    peer: &'a str,
    interface: String,
    link: &'a LinkStatus,
    false_suspicions_per_hour: f64,
}

impl Row for MeasuredLink<'_> {
    const HEADER: &'static str = "PEER INTERFACE ANSWERED RTT-MIN P50 P99 GAP-P99.99 MAX FALSE-SUSPICIONS";

    fn cells(&self) -> Vec<String> {
        let LinkStatus { sent, answered, round_trip_us: trip, gap_us: gap, .. } = self.link;
        let mut cells = vec![self.peer.to_owned(), self.interface.clone(), format!("{answered} of {sent}")];
        cells.extend([trip.min, trip.p50, trip.p99].map(|us| format!("{us} us")));
        cells.extend([gap.p9999, gap.max].map(|us| format!("{:.1} ms", us as f64 / 1000.0)));
        cells.push(format!("{:.1}/h", self.false_suspicions_per_hour));
        cells
    }
}

/// Shows this node, its peers, and nodes that only slots or the cluster's votes still name. A witness has no maps, and
/// shows the agents that it reaches.
pub(super) fn show(target: &Target, output: Output) -> Result<()> {
    let (liveness, consensus) = match target.status_soon(Status::Nodes) {
        Some(Answer::Nodes { liveness, consensus }) => (liveness, consensus),
        _ => (None, None),
    };
    let is_witness = match (&liveness, &consensus) {
        (Some(_), _) => false,
        (None, Some(_)) => true,
        // A large configuration takes long to read, so only this case needs it.
        (None, None) => target.config()?.is_some_and(|own| own.is_witness()),
    };
    if is_witness && consensus.is_none() {
        bail!("the witness does not answer: start it with `redirector witness`");
    }
    let view = if is_witness { None } else { Some(View::open(target)?) };
    let mut nodes = view.as_ref().map_or_else(|| Ok(Vec::new()), list)?;
    // Nodes that the configuration has removed vote until they have left.
    let known: BTreeSet<u8> = nodes.iter().map(|node| node.id).collect();
    let members = consensus.iter().flat_map(|consensus| &consensus.members);
    let me = target.settings()?.map_or(0, |own| own.id);
    nodes.extend(members.filter(|one| !known.contains(&one.node)).map(|one| Node::of(one, me)));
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
        node.measured = liveness.as_ref().and_then(|status| measured(status, node.id));
    }
    output.list(&nodes)?;
    if matches!(output.format(), Format::Table) {
        if let Some(view) = view.filter(|_| liveness.is_some()) {
            output.remark("")?;
            output.list(nodes.iter().flat_map(|node| node.measured_links(&view)))?;
        }
        if let Some(sender) = nodes.iter().find_map(|node| node.sender.as_ref()) {
            output.remark(&sender.summary())?;
        }
        if let Some(consensus) = consensus {
            for member in &consensus.members {
                if let (Some(version), Some(problem)) = (member.config_version, &member.problem) {
                    output.remark(&format!("{} stays at version {version}: {problem}", member.name))?;
                }
            }
            if let Some(seconds) = consensus.unconfirmed_s {
                let version = consensus.version;
                output.remark(&format!("version {version} is undone in {seconds} s: `redirector confirm` keeps it"))?;
            }
            for (node, suspect) in &consensus.broken_pairs {
                output.remark(&format!("{node} gets no heartbeats from {suspect}"))?;
            }
            for problem in consensus.problem.iter().chain(&consensus.disk_problem).chain(&consensus.half_failures) {
                output.remark(problem)?;
            }
            if let Some(why) = &consensus.stopped {
                output.remark(&format!("consensus has stopped on this node: {why}"))?;
            }
            for node in &consensus.incompatible {
                output.remark(&format!(
                    "{node} and this node have no cluster version in common: upgrade the older one"
                ))?;
            }
            for node in &consensus.refused_by {
                output.remark(&format!("{node} does not accept this node as a member"))?;
            }
            for node in &consensus.unlisted {
                output.remark(&format!("{node} tries to connect, but has no [[member]] here"))?;
            }
            for node in &consensus.rivals {
                output.remark(&format!("{node} is in a cluster without this node"))?;
            }
            output.remark(&log_summary(&consensus))?;
            if let Some(rejected) = consensus.invalid_input.summary() {
                output.remark(&rejected)?;
            }
            output.remark(summary(&consensus))?;
        }
    }
    Ok(())
}

impl Node {
    fn measured_links(&self, view: &View) -> impl Iterator<Item = MeasuredLink<'_>> {
        self.measured.iter().flat_map(move |measured| {
            measured.links.iter().map(|link| MeasuredLink {
                peer: &self.name,
                interface: view.names.interface(link.interface),
                link,
                false_suspicions_per_hour: measured.false_suspicions_per_hour,
            })
        })
    }

    /// Creates a row for a member of which only the agent is known.
    fn of(member: &MemberStatus, me: u8) -> Self {
        let address = member.address.parse::<SocketAddr>().map(|address| address.ip()).ok();
        Self {
            id: member.node,
            name: member.name.clone(),
            is_self: member.node == me,
            state: if member.is_connected { "reached" } else { "away" },
            alive: member.is_connected,
            address,
            ..Self::default()
        }
    }
}

/// Returns whether the cluster would survive a further fault.
fn summary(consensus: &ConsensusStatus) -> &'static str {
    match consensus {
        ConsensusStatus { quorum: false, refused_by, .. } if !refused_by.is_empty() => {
            "not a member: to return this node to the cluster, run `redirector add member` on another node"
        }
        ConsensusStatus { problem: Some(_), .. } => "not a member: correct this, and restart the agent",
        ConsensusStatus { disk_problem: Some(_), .. } => {
            "not a member yet: this node joins by itself, as soon as it can write to its disk"
        }
        ConsensusStatus { version: 0, unlisted, .. } if !unlisted.is_empty() => {
            "not a member yet: add the [[member]] of these nodes to this node's file, and restart the agent"
        }
        ConsensusStatus { version: 0, rivals, .. } if !rivals.is_empty() => {
            "this node joins the cluster by itself, as soon as a majority of the cluster's voters is reachable"
        }
        ConsensusStatus { rivals, .. } if !rivals.is_empty() => {
            "two clusters: on the nodes of the wrong one, stop the agent, run `redirector unload`, remove the data \
             directory, and start the agent"
        }
        ConsensusStatus { version: 0, .. } => "there is no cluster yet: run `redirector bootstrap` on one node",
        ConsensusStatus { quorum: false, .. } => "no majority: forwarding continues, but no change is possible",
        ConsensusStatus { members, .. } if members.len() == 1 => "not redundant: this is the only node",
        ConsensusStatus { redundant: true, has_spare_voter: true, .. } => "redundant: any one node may fail",
        ConsensusStatus { redundant: true, .. } => {
            "not redundant for changes: any one node may fail without an outage, but no change is possible until it is back"
        }
        ConsensusStatus { flows_in_sync: false, .. } => {
            "not redundant: not all peers have this node's flows, so its failure would break connections"
        }
        ConsensusStatus { broken_pairs, .. } if !broken_pairs.is_empty() => {
            "not redundant: some nodes do not reach each other, so a failure may break connections"
        }
        _ => "not redundant: another fault may break connections or prevent changes",
    }
}

/// Formats the positions in the Raft log.
fn log_summary(ConsensusStatus { term, last_index: last, commit, applied, .. }: &ConsensusStatus) -> String {
    format!("term {term}, log {last}, committed {commit}, applied {applied}")
}

fn measured(status: &LivenessStatus, id: u8) -> Option<Measured> {
    let peer = status.peers.iter().find(|peer| peer.node == id)?.clone();
    let links = status.links.iter().filter(|link| link.node == id).cloned().collect();
    let false_suspicions_per_hour = peer.false_suspicions as f64 / status.hours.max(f64::MIN_POSITIVE);
    Some(Measured { peer, false_suspicions_per_hour, links })
}

fn list(view: &View) -> Result<Vec<Node>, MapsError> {
    let slots = view.maps.slots()?;
    let alive = view.maps.alive.get(&0, 0).map_err(read("ALIVE_NODES"))?;
    let mut is_owner = [false; 256];
    slots.iter().flat_map(|slot| slot.ranks).for_each(|id| is_owner[usize::from(id)] = true);
    let mut nodes = Vec::new();
    for id in 1..=254u8 {
        let path = view.maps.peer(id)?;
        let is_self = id == view.node.id;
        let is_peer = path != Path::default();
        if !is_self && !is_peer && !is_owner[usize::from(id)] {
            continue;
        }
        let own = [(view.node.hop4, false), (view.node.hop6, true)];
        let own = own.into_iter().find(|(address, _)| *address != Address::default());
        let seen = seen(view, id);
        let sees = if is_self { alive } else { seen.view };
        let agent_age_ms = if is_self { own_agent_age(view) } else { seen.agent_age_ms };
        let own_node_status = || NodeStatus::of(view.maps.liveness.condition().node_status.load());
        let node_status = if is_self { agent_age_ms.map(|_| own_node_status()) } else { seen.node_status };
        nodes.push(Node {
            id,
            name: view.names.node(id),
            is_self,
            state: state_of(view, id, is_self, &alive, &seen, agent_age_ms),
            alive: alive.is_alive(id),
            health: node_status.map(|node_status| node_status.health),
            load: node_status.map(|node_status| node_status.load),
            shed_level: node_status.map(|node_status| node_status.shed),
            agent_age_ms,
            address: match is_self {
                true => own.map(|(address, v6)| ip(&address, v6)),
                false => is_peer.then(|| ip(&path.remote, path.outer_v6 != 0)),
            },
            forward: is_peer.then_some(if path.kind == kind::HOP { "udp" } else { "l2" }),
            interface: is_peer.then(|| view.names.interface(path.interface)),
            next_hop: is_peer.then(|| view.names.neighbour(path.neighbour)),
            mac: if is_peer { view.mac(path.neighbour)? } else { None },
            primary_slots: slots.iter().filter(|slot| slot.ranks[0] == id).count(),
            sees_alive: (1..=254).filter(|node| sees.is_alive(*node)).map(|node| view.names.node(node)).collect(),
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
    view: AliveNodes,
    state: u8,
    node_status: Option<NodeStatus>,
    agent_age_ms: Option<u64>,
    answers: bool,
}

fn seen(view: &View, id: u8) -> Seen {
    let (maps, time) = (&view.maps.liveness, now());
    let watch = maps.watch().unwrap_or_default();
    let timeout = u64::from(watch.multiplier) * watch.interval + watch.reply_timeout_ns;
    let mut seen = Seen::default();
    let mut latest = 0;
    for interface in (0..INTERFACES_MAX as u8).filter(|interface| maps.sent(id, *interface).sequence.load() != 0) {
        let (sent, heard) = (maps.sent(id, interface), maps.heard(id, interface));
        let answered = heard.last_reply.load();
        let replied_at = (answered != 0).then(|| slot(&heard.times, answered).load());
        let round_trip = heard.round_trip.load();
        seen.links.push(Link {
            interface: view.names.interface(interface),
            requests: sent.sequence.load(),
            answered,
            round_trip_us: (round_trip != 0).then_some(u64::from(round_trip as u32 / 1000)),
            silent_ms: replied_at.map(|replied_at| time.saturating_sub(replied_at) / 1_000_000),
        });
        seen.answers |= answered != 0 && time.saturating_sub(answered_at(watch.interval, sent, heard)) <= timeout;
        let at = heard.at.load();
        if at > latest {
            latest = at;
            let node_status = NodeStatus::of(heard.node_status.load());
            seen.state = node_status.state;
            seen.node_status = Some(node_status);
            seen.agent_age_ms = Some(u64::from(node_status.agent_age) + time.saturating_sub(at) / 1_000_000);
            seen.view = AliveNodes { words: std::array::from_fn(|word| heard.view[word].load()) };
        }
    }
    seen
}

/// Returns the milliseconds since this node's agent last updated its status. `None`: it never did.
fn own_agent_age(view: &View) -> Option<u64> {
    let last = view.maps.liveness.condition().agent.load();
    (last != 0).then(|| now().saturating_sub(last) / 1_000_000)
}

fn state_of(view: &View, id: u8, me: bool, alive: &AliveNodes, seen: &Seen, agent_age: Option<u64>) -> &'static str {
    let maps = &view.maps.liveness;
    let agent_is_silent = agent_age.is_some_and(|age| u128::from(age) >= AGENT_SILENT.as_millis());
    if me {
        let admitted = |id: &u8| maps.tracked_peer(*id).is_some_and(|(_, peer)| peer.alive_epoch != 0);
        let peers: Vec<u8> = (1..=254).filter(admitted).collect();
        let is_isolated = !peers.is_empty() && peers.iter().all(|peer| !alive.is_alive(*peer));
        return match NodeStatus::of(maps.condition().node_status.load()).state {
            _ if is_isolated => "isolated",
            _ if agent_is_silent => "no-agent",
            state::SYNCING => "syncing",
            state::DRAINING => "draining",
            _ => "alive",
        };
    }
    let TrackedPeer { alive_epoch, .. } =
        maps.tracked_peer(id).map_or_else(TrackedPeer::default, |(_, admission)| admission);
    if alive.is_alive(id) {
        return match seen.state {
            state::DRAINING => "draining",
            _ if agent_is_silent => "no-agent",
            _ => "alive",
        };
    }
    match (seen.answers, alive_epoch != 0 && maps.latch(id).alive_epoch.load() == u64::from(alive_epoch)) {
        (true, _) => "syncing",
        (false, true) => "suspect",
        (false, false) => "unknown",
    }
}
