//! The network between the hosts. It loses, delays and duplicates frames. Agents have connections over it, which lose
//! nothing while they are open.

use std::collections::{BTreeMap, BTreeSet};

use fixtures::random::Random;
use redirector_node::flow_report::FlowReport;
use redirector_types::node::NodeId;

use super::{HOSTS, MS, SECOND};

/// A connection without traffic for this long is closed.
const IDLE_TIMEOUT: u64 = 5 * SECOND;
/// Delay of a retransmission on a connection.
const RETRANSMIT_DELAY: u64 = 40 * MS;

pub enum Content {
    Frame(Vec<u8>),
    /// A message between coordinators.
    Message(Vec<u8>),
    /// A batch of flows, with its sequence number.
    Batch(u64, Vec<u8>),
    /// The response to a batch.
    Response(u64, Vec<u8>),
    FlowReport(FlowReport),
}

/// A transmission on its way.
pub struct Transmission {
    pub from: NodeId,
    pub to: NodeId,
    pub content: Content,
    /// The connection, or `None` for a frame.
    connection: Option<u64>,
}

struct Connection {
    id: u64,
    /// The agent processes at both ends.
    lives: (u64, u64),
    broken_since: Option<u64>,
}

/// The link of one node loses frames.
#[derive(Clone, Copy, Debug)]
pub struct LinkLoss {
    pub node: NodeId,
    /// Percentage of the frames that it sends.
    pub sent: usize,
    /// Percentage of the frames that it should receive.
    pub received: usize,
}

impl LinkLoss {
    /// Returns the same loss in both directions.
    pub fn both_ways(node: NodeId, percent: usize) -> Self {
        Self { node, sent: percent, received: percent }
    }
}

#[derive(Default)]
pub struct Network {
    in_flight: BTreeMap<(u64, u64), Transmission>,
    sent: u64,
    /// Blocked directions, as sender and receiver.
    pub cuts: BTreeSet<(NodeId, NodeId)>,
    /// Two agents, in order, whose connection a firewall drops. Their heartbeats pass.
    pub blocked_agents: Option<(NodeId, NodeId)>,
    /// Percentage of lost frames between nodes.
    pub loss: usize,
    /// The link that loses further frames.
    pub link_loss: Option<LinkLoss>,
    /// Percentage of the frames that all links lose, also those of pings and checks.
    pub switch_loss: usize,
    /// Percentage of duplicated frames.
    pub duplication: usize,
    /// Longest additional delay of a frame, in ns.
    pub jitter: u64,
    connections: BTreeMap<(NodeId, NodeId), Connection>,
    redial: BTreeMap<(NodeId, NodeId), u64>,
    opened: u64,
}

fn pair(one: NodeId, other: NodeId) -> (NodeId, NodeId) {
    (one.min(other), one.max(other))
}

impl Network {
    /// Returns whether frames from one host reach another.
    pub fn is_open(&self, from: NodeId, to: NodeId) -> bool {
        !self.cuts.contains(&(from, to))
    }

    pub(crate) fn is_open_both_ways(&self, one: NodeId, other: NodeId) -> bool {
        self.is_open(one, other) && self.is_open(other, one)
    }

    /// Returns whether a node has lost several peers. These may have all copies of a flow.
    pub(crate) fn cuts_off(&self, node: NodeId) -> bool {
        NodeId::up_to(HOSTS).filter(|peer| !self.is_open_both_ways(node, *peer)).count() > 1
    }

    /// Draws whether the lossy link drops a frame. `None` is a host that is no node.
    pub(crate) fn link_drops(&self, from: Option<NodeId>, to: Option<NodeId>, random: &mut Random) -> bool {
        match self.link_loss {
            Some(loss) if from == Some(loss.node) => random.below(100) < loss.sent,
            Some(loss) if to == Some(loss.node) => random.below(100) < loss.received,
            _ => self.switch_loss > 0 && random.below(100) < self.switch_loss,
        }
    }

    fn schedule(&mut self, at: u64, transmission: Transmission) {
        self.sent += 1;
        self.in_flight.insert((at, self.sent), transmission);
    }

    pub fn send_frame(&mut self, from: NodeId, to: NodeId, bytes: &[u8], now: u64, random: &mut Random) {
        if !self.is_open(from, to) || self.loss > 0 && random.below(100) < self.loss {
            return;
        }
        if self.link_drops(Some(from), Some(to), random) {
            return;
        }
        let times = if self.duplication > 0 && random.below(100) < self.duplication { 2 } else { 1 };
        for _ in 0..times {
            let late = if self.jitter > 0 { random.number() % self.jitter } else { 0 };
            let at = now + 100_000 + random.number() % 300_000 + late;
            self.schedule(at, Transmission { from, to, content: Content::Frame(bytes.to_vec()), connection: None });
        }
    }

    /// Sends over the connection between two agents. Without a connection, the content is lost.
    pub fn send(&mut self, from: NodeId, to: NodeId, content: Content, now: u64, random: &mut Random) {
        let Some(connection) = self.connections.get(&pair(from, to)) else { return };
        let connection = Some(connection.id);
        // The connection retransmits what is lost.
        let lost = self.loss > 0 && random.below(100) < self.loss;
        let jitter = if self.jitter > 0 { random.number() % self.jitter } else { 0 };
        let mut at = now + 200_000 + random.number() % 600_000 + jitter;
        if lost {
            at += RETRANSMIT_DELAY;
        }
        while self.link_drops(Some(from), Some(to), random) {
            at += RETRANSMIT_DELAY;
        }
        self.schedule(at, Transmission { from, to, content, connection });
    }

    /// Returns the next arrival until `now`, with its time. Transmissions on an open connection wait until the receiver
    /// is reachable. `listens` says which agents run.
    pub fn arrival(&mut self, now: u64, listens: impl Fn(NodeId) -> bool) -> Option<(u64, Transmission)> {
        loop {
            let (&key, _) = self.in_flight.first_key_value()?;
            if key.0 > now {
                return None;
            }
            let transmission = self.in_flight.remove(&key)?;
            let open = self.is_open(transmission.from, transmission.to);
            match transmission.connection {
                None if open => return Some((key.0, transmission)),
                None => {}
                Some(id) => {
                    let stands =
                        self.connections.get(&pair(transmission.from, transmission.to)).is_some_and(|one| one.id == id);
                    match (stands, open && listens(transmission.to)) {
                        (true, true) => return Some((key.0, transmission)),
                        (true, false) => self.schedule(key.0.max(now) + RETRANSMIT_DELAY, transmission),
                        (false, _) => {}
                    }
                }
            }
        }
    }

    /// Opens and closes connections. `lives` has the agent process of each node, and whether it runs now.
    pub fn update_connections(&mut self, lives: &BTreeMap<NodeId, (u64, bool)>, now: u64, random: &mut Random) {
        let pairs = |(&one, _)| lives.keys().filter(move |other| **other > one).map(move |&other| (one, other));
        let both: Vec<(NodeId, NodeId)> = lives.iter().flat_map(pairs).collect();
        let life = |id: NodeId| lives.get(&id).map_or(0, |(life, _)| *life);
        let runs = |id: NodeId| lives.get(&id).is_some_and(|(_, is_running)| *is_running);

        self.connections.retain(|&(one, other), connection| {
            let open = !self.cuts.contains(&(one, other)) && !self.cuts.contains(&(other, one));
            let same = connection.lives == (life(one), life(other));
            if same && open && runs(one) && runs(other) {
                connection.broken_since = None;
                return true;
            }
            let since = *connection.broken_since.get_or_insert(now);
            // A new process replaces the old connection at once. A process that is gone is detected after a timeout.
            let replaced = !same && life(one) != 0 && life(other) != 0;
            !replaced && now - since < IDLE_TIMEOUT
        });

        for (one, other) in both {
            let can_connect = runs(one) && runs(other) && self.is_open_both_ways(one, other);
            if !can_connect || self.connections.contains_key(&(one, other)) {
                self.redial.remove(&(one, other));
                continue;
            }
            let at = *self.redial.entry((one, other)).or_insert_with(|| now + 20 * MS + random.number() % (400 * MS));
            if at <= now {
                self.opened += 1;
                let connection = Connection { id: self.opened, lives: (life(one), life(other)), broken_since: None };
                self.connections.insert((one, other), connection);
            }
        }
        self.connections.retain(|agents, _| self.blocked_agents != Some(*agents));
    }

    /// Returns the agents that `id` has a connection with.
    pub fn connected(&self, id: NodeId) -> Vec<NodeId> {
        let other = |&(one, other): &(NodeId, NodeId)| match id {
            _ if one == id => Some(other),
            _ if other == id => Some(one),
            _ => None,
        };
        self.connections.keys().filter_map(other).collect()
    }

    /// Ends all network faults.
    pub fn heal(&mut self) {
        self.cuts.clear();
        self.blocked_agents = None;
        self.switch_loss = 0;
        self.loss = 0;
        self.link_loss = None;
        self.duplication = 0;
        self.jitter = 0;
    }
}
