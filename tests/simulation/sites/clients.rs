//! Clients, and the way of their packets through the nodes.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use fixtures::node;
use fixtures::packet::{self, ROUTER};
use fixtures::random::Random;
use promises::Exemption;
use redirector_cluster::flow_sync::key::FlowKey;
use redirector_config::{Protocol, Scheduler};
use redirector_ebpf::packet::protocol;
use redirector_ebpf::pipeline::mark::Mark;
use redirector_ebpf::pipeline::{hash_fallback, path};
use redirector_ebpf::reason::Reason;
use redirector_ebpf::tables::{Slot, Tables};
use redirector_policy::backend::BackendId;
use redirector_types::node::NodeId;

use super::layout::{ServerId, port, server_of};
use super::replies::{Reply, Tuple};
use super::{Health, Kind, Site};
use crate::SECOND;
use crate::data_plane::Done;
use crate::host::Host;

/// Each hop raises a packet's mark.
const NODES_ON_ROUTE_MAX: usize = Mark::FINAL.0 as usize + 1;

/// What a client does after it has connected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Habit {
    /// It sends every second.
    Busy,
    /// It sends only TCP keepalives.
    Idle,
    /// It closes its own direction, and waits for a late response.
    HalfClosed,
    /// It only receives: its server sends every second. This needs a site with source NAT.
    Listens,
    /// It closes, and connects again from the same port.
    ReusesPort,
    /// It sends one request, and closes.
    Short,
    /// It sends one request, and is never heard of again.
    Vanishes,
}

/// A TCP segment. A UDP client sends a datagram for each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Segment {
    Syn,
    Ack,
    /// An ACK from a sender that has not seen the SYN-ACK.
    BlindAck,
    /// Data with PSH.
    Request,
    /// The same, after a response that has not passed the nodes.
    NextRequest,
    Fin,
    Rst,
}

/// The end of a packet's way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It has reached this server. A reply has reached its client, from this server.
    Reached(ServerId),
    /// A node has sent a reset, or "port unreachable".
    Rejected,
    Dropped(Reason),
    /// It was sent to a dead node, or over a broken link.
    Lost,
}

/// A client's address, and the index of its service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Flow {
    pub client: SocketAddr,
    pub service: usize,
}

/// An open connection that must stay on its server.
#[derive(Clone, Copy, Debug)]
pub struct Connection {
    pub flow: Flow,
    pub server: ServerId,
    /// The tuple of its server's replies, with source NAT.
    pub(super) reply_tuple: Option<Tuple>,
    /// Index of the service's pool when it was opened.
    pub(super) pool: usize,
    pub(super) habit: Habit,
    pub(super) opened_at: u64,
    /// The node that has opened it, if that had no agent.
    pub(super) opener_without_agent: Option<NodeId>,
    /// Whether it may have counted as older than its pool's last change, and so have got its entry's previous backend.
    pub(super) may_count_as_old: bool,
    /// When a packet has assured its flow. Only then does it get replicas, and is safe from eviction.
    pub(super) assured_at: Option<u64>,
    pub(super) sent_at: u64,
    /// Since when it must keep its server. `None`: the promise does not cover it.
    pub(super) guaranteed_since: Option<u64>,
    /// Whether it has never had an exemption.
    pub(super) is_checked: bool,
}

impl Habit {
    /// Returns the time between two packets. `None`: there is no other packet.
    fn pause(self) -> Option<u64> {
        match self {
            Self::Busy | Self::Listens | Self::ReusesPort => Some(SECOND),
            Self::Idle => Some(110 * 60 * SECOND),
            Self::HalfClosed => Some(45 * SECOND),
            Self::Short | Self::Vanishes => None,
        }
    }
}

impl Site {
    /// Returns a flow from a new client address.
    pub fn new_flow(&mut self, service: usize) -> Flow {
        self.world.opened += 1;
        let number = self.world.opened as u32;
        let address: IpAddr = if self.layout.is_ipv6 {
            // Each client has a /56, so a /48 has as many clients as a /24 with IPv4.
            Ipv6Addr::from_bits(0x3fff << 112 | u128::from(number) << 72 | u128::from(number)).into()
        } else {
            Ipv4Addr::from_bits(Ipv4Addr::new(100, 64, 0, 0).to_bits() + number).into()
        };
        Flow { client: (address, 40_000).into(), service }
    }

    /// Opens connections from new clients. Returns the servers of those that were served.
    pub fn connect(&mut self, service: usize, count: usize, habit: Habit) -> Vec<ServerId> {
        let flows: Vec<Flow> = (0..count).map(|_| self.new_flow(service)).collect();
        flows.into_iter().filter_map(|flow| self.open(flow, habit)).collect()
    }

    /// Opens a connection, and sends a request. Returns the server if it has responded.
    pub fn open(&mut self, flow: Flow, habit: Habit) -> Option<ServerId> {
        let connection = self.handshake(flow, habit)?;
        if habit.pause().is_some() && self.layout.services[flow.service].scheduler != Scheduler::PerDatagram {
            self.world.checks.tally.check_connection();
            self.keep_open(connection);
        }
        Some(connection.server)
    }

    fn keep_open(&mut self, mut connection: Connection) {
        if let Err(exemption) = self.begin_guarantee() {
            self.world.checks.exempt(&mut connection.is_checked, exemption);
        }
        match self.exemption_from_start(&connection) {
            Some(exemption) => self.world.checks.exempt(&mut connection.is_checked, exemption),
            None => self.connections.push(connection),
        }
    }

    /// Sends the first packets of a connection. Returns it if its server has responded.
    fn handshake(&mut self, flow: Flow, habit: Habit) -> Option<Connection> {
        let outcome = self.exchange(flow, Segment::Syn);
        let server = match outcome {
            Outcome::Reached(server) if self.servers.health(server).serves(flow.service) => server,
            _ => {
                self.check_refusal(flow, outcome);
                return None;
            }
        };

        let now = self.world.now;
        let pool = self.layout.services[flow.service].pool;
        let connection = Connection {
            flow,
            server,
            reply_tuple: self.sockets.reply_tuple(flow),
            pool,
            habit,
            opened_at: now,
            opener_without_agent: Some(self.last_node()).filter(|node| !self.world.host(*node).is_agent_running()),
            may_count_as_old: self.do_unknown_flows_count_as_old(flow.service),
            assured_at: (!self.is_udp(flow)).then_some(now),
            sent_at: now,
            guaranteed_since: self.begin_guarantee().ok(),
            is_checked: true,
        };
        // One datagram is enough to ask for a stream.
        let is_stream = habit == Habit::Listens && self.is_udp(flow);
        if !is_stream && self.layout.services[flow.service].scheduler != Scheduler::PerDatagram {
            self.send_request(&connection);
        }
        Some(connection)
    }

    /// Ends the handshake, sends a request, and closes if that is the client's habit.
    fn send_request(&mut self, connection: &Connection) {
        let flow = connection.flow;
        let outcome = self.send(flow, Segment::Ack);
        self.check_stays(connection, outcome);
        let outcome = self.exchange(flow, Segment::Ack);
        self.check_stays(connection, outcome);

        let outcome = match connection.habit {
            Habit::HalfClosed => self.send(flow, Segment::Fin),
            Habit::Short => self.exchange(flow, Segment::Fin),
            _ => return,
        };
        self.check_stays(connection, outcome);
    }

    pub(super) fn is_udp(&self, flow: Flow) -> bool {
        self.layout.services[flow.service].protocol == Protocol::Udp
    }

    pub(super) fn tuple(&self, flow: Flow) -> redirector_ebpf::packet::Tuple {
        let protocol = if self.is_udp(flow) { protocol::UDP } else { protocol::TCP };
        node::tuple((flow.client.ip(), flow.client.port()), (self.layout.vip(), port(flow.service)), protocol)
    }

    /// Sends a packet on each open connection.
    pub fn use_all_connections(&mut self) {
        self.use_connections(|_| true);
    }

    pub(super) fn use_due_connections(&mut self) {
        let now = self.world.now;
        self.use_connections(|connection| Some(now - connection.sent_at) >= connection.habit.pause());
    }

    /// Lets clients respond to the agents' tickles. Those that the site has forgotten have vanished.
    pub(super) fn respond_to_tickles(&mut self) {
        for (client, target) in std::mem::take(&mut self.world.tickles) {
            let service = (0..self.layout.services.len()).find(|service| self.layout.target(*service) == target);
            let Some(flow) = service.map(|service| Flow { client, service }) else { continue };
            if self.connections.iter().any(|open| open.flow == flow) {
                self.send(flow, Segment::Ack);
            } else if self.closed.contains(&flow) && !self.has_replies() {
                self.send(flow, Segment::Rst);
            }
        }
    }

    pub(super) fn use_connections(&mut self, is_due: impl Fn(&Connection) -> bool) {
        let due: Vec<Connection> = self.connections.extract_if(.., |connection| is_due(connection)).collect();
        due.into_iter().for_each(|connection| self.use_connection(connection));
    }

    /// Sends the next packet of a connection, and puts it back among the open ones unless it has ended.
    fn use_connection(&mut self, mut connection: Connection) {
        let Connection { flow, habit, .. } = connection;
        if self.has_timed_out(&connection) {
            return self.world.checks.exempt(&mut connection.is_checked, Exemption::SILENT_FLOW);
        }
        let exemption = self.packet_exemption(&connection);
        let reconnects = habit == Habit::ReusesPort && !self.is_udp(flow);
        let is_reply = self.has_replies() && matches!(habit, Habit::Listens | Habit::HalfClosed);
        let outcome = if is_reply {
            self.reply(flow, Reply::Data)
        } else {
            self.exchange(flow, if reconnects { Segment::Fin } else { Segment::Ack })
        };
        if let Some(exemption) = exemption {
            self.world.checks.exempt(&mut connection.is_checked, exemption);
            let has_stayed = outcome == Outcome::Reached(connection.server)
                && self.sockets.reply_tuple(flow) == connection.reply_tuple;
            if reconnects || !has_stayed {
                return;
            }
        }
        self.check_stays(&connection, outcome);

        // The response to a single query does not assure a UDP flow.
        let now = self.world.now;
        let assures =
            now > connection.opened_at + if is_reply { SECOND } else { 0 } && !self.may_restart_unnoticed(flow);
        let assured_at = connection.assured_at.or(assures.then_some(now));
        let guaranteed_since = connection.guaranteed_since.or(self.begin_guarantee().ok());
        match outcome {
            Outcome::Reached(_) if reconnects => {
                *self.sockets.reconnects.entry(flow).or_default() += 1;
                // All connections from one port count as one, or they would outnumber the lasting ones.
                if let Some(next) = self.handshake(flow, habit) {
                    self.keep_open(Connection { is_checked: connection.is_checked, ..next });
                }
            }
            Outcome::Reached(_) => {
                self.connections.push(Connection { sent_at: now, assured_at, guaranteed_since, ..connection })
            }
            // The client retransmits.
            _ => self.connections.push(connection),
        }
    }

    /// Sends a packet, and its server's reply if the site simulates replies. Returns the outcome of the last packet.
    pub fn exchange(&mut self, flow: Flow, segment: Segment) -> Outcome {
        let outcome = self.send(flow, segment);
        self.respond(flow, segment, outcome)
    }

    /// Lets the server that a packet has reached reply to it.
    pub(super) fn respond(&mut self, flow: Flow, segment: Segment, outcome: Outcome) -> Outcome {
        let health = match outcome {
            Outcome::Reached(server) if self.has_replies() => self.servers.health(server),
            _ => return outcome,
        };
        let is_refused = !health.serves(flow.service);
        if health == Health::Dead || is_refused && self.is_udp(flow) {
            return outcome;
        }
        let reply = match segment {
            Segment::Rst => return outcome,
            _ if is_refused => Reply::Rst,
            Segment::Syn => Reply::SynAck,
            Segment::Ack | Segment::Request | Segment::NextRequest => Reply::Data,
            Segment::BlindAck => Reply::Rst,
            Segment::Fin => self.world.random.pick(&[Reply::Fin, Reply::Fin, Reply::Rst]),
        };
        self.reply(flow, reply)
    }

    /// Sends a packet, and follows it to its end.
    pub fn send(&mut self, flow: Flow, segment: Segment) -> Outcome {
        match self.ingress_node(flow) {
            Some(node) => self.send_by(node, flow, segment),
            None => Outcome::Lost,
        }
    }

    /// Returns the node that gets a client's packets. The router spreads clients over the nodes that serve.
    pub(super) fn ingress_node(&self, flow: Flow) -> Option<u8> {
        let serving = self.world.hosts.iter().filter(|host| self.attracts_clients(host));
        let nodes: Vec<NodeId> = serving.map(|host| host.id).collect();
        let hash = match flow.client.ip() {
            // Its router picks a node for each packet, so all nodes must agree on each flow.
            _ if self.layout.kind == Kind::Cluster => Random::new(self.world.checks.digest).number() as usize,
            IpAddr::V4(client) => client.to_bits() as usize,
            IpAddr::V6(client) => client.to_bits() as usize,
        };
        Some(nodes[hash.checked_rem(nodes.len())?].0)
    }

    pub(super) fn attracts_clients(&self, host: &Host) -> bool {
        if self.replugged == Some(host.id) && !self.world.holders().contains(&host.id) {
            return false;
        }
        let has_withdrawn = host.agent.as_ref().is_some_and(|agent| {
            agent.unserved.contains(&self.world.vip)
                || agent.node.record().is_removed
                || agent.has_withdrawn_for_its_link()
        });
        let has_link = ![self.world.segment.unplugged, self.world.segment.dead_nic].contains(&Some(host.id));
        host.forwards() && host.is_serving && !has_withdrawn && has_link
    }

    /// Sends a packet to this node, and follows it to its end.
    pub fn send_by(&mut self, node: u8, flow: Flow, segment: Segment) -> Outcome {
        if self.has_arrivals {
            self.note_packet(flow, segment);
        }
        if segment == Segment::Fin {
            self.closed.insert(flow);
        } else if segment == Segment::Syn {
            self.closed.remove(&flow);
        }
        let frame = self.packet(flow, segment).from(ROUTER).to(node::mac(node, 0)).bytes();
        let outcome = match self.follow(flow, NodeId(node), frame) {
            Ok(_) if self.world.host(self.last_node()).is_cut_from_backends => Outcome::Lost,
            Ok(done) if self.layout.has_fabrics && !self.fabrics.carry(&done.bytes) => Outcome::Lost,
            Ok(done) => {
                let last = self.last_node();
                let server = self.server_with_id(last, done.backend);
                let has_path = self.world.host(last).lost_server != Some(server);
                if has_path && self.has_replies() {
                    self.receive(flow, segment, server, &done.bytes);
                }
                let is_cut_off =
                    self.layout.has_servers_on_nodes() && !self.world.network.is_open(last, NodeId(server));
                if is_cut_off || !has_path { Outcome::Lost } else { Outcome::Reached(server) }
            }
            Err(outcome) => outcome,
        };
        self.trace(flow, format_args!("{segment:?}: {outcome:?}"));
        outcome
    }

    /// Returns the server of the backend that has this id on a node.
    pub(super) fn server_with_id(&self, node: NodeId, backend: u16) -> ServerId {
        let plane = self.world.host(node).plane.as_ref();
        server_of(plane.and_then(|plane| plane.backend(backend)).unwrap_or_default())
    }

    /// Logs a packet of the client in `SIM_FLOW`, with the entries of its flow.
    pub(super) fn trace(&mut self, flow: Flow, what: impl std::fmt::Display) {
        if self.world.traced == Some(flow.client) {
            let entries: Vec<String> =
                self.world.hosts.iter().filter_map(|host| describe_entry(host, flow, self.world.now)).collect();
            self.world.log(format_args!("{what} by {:?}; {}", self.route, entries.join("; ")));
        }
    }

    /// Logs the entries of the open connections of the client in `SIM_FLOW`. That shows when an idle one loses them.
    pub(super) fn trace_connections(&mut self) {
        let flows = self.connections.iter().map(|connection| connection.flow);
        for flow in flows.filter(|flow| self.world.traced == Some(flow.client)).collect::<Vec<_>>() {
            self.trace(flow, "open; the site's last packet went");
        }
    }

    /// Follows a packet from a node until it leaves the cluster. The error says why it does not.
    pub(super) fn follow(&mut self, flow: Flow, entry: NodeId, frame: Vec<u8>) -> Result<Done, Outcome> {
        let done = self.run_nodes(entry, frame).ok_or(Outcome::Lost)?;
        match done.reason {
            Reason::Served | Reason::Delivered | Reason::NatReply => {
                self.check_guess(flow, &done);
                let tuple = self.tuple(flow);
                let at = usize::from(self.last_node()) - 1;
                self.world.hosts[at].record_assured_flow(&tuple, self.layout.is_ipv6, self.world.now);
                if self.route.len() == 1
                    && done.reason != Reason::NatReply
                    && let Some(plane) = &mut self.world.hosts[at].plane
                {
                    plane.note_packet_without_hop(&tuple, self.layout.is_ipv6);
                }
                Ok(done)
            }
            Reason::TcpResetSent | Reason::IcmpUnreachableSent | Reason::ReplyViaKernel => Err(Outcome::Rejected),
            reason => Err(Outcome::Dropped(reason)),
        }
    }

    /// Records the route of a frame, and returns the result of its last node. `None`: it has not reached that node.
    pub(super) fn run_nodes(&mut self, entry: NodeId, mut frame: Vec<u8>) -> Option<Done> {
        self.world.summary.packets += 1;
        self.route = vec![entry];
        while self.route.len() <= NODES_ON_ROUTE_MAX {
            let at = self.last_node();
            if self.loses_packets_at(at) || self.world.host(at).paused {
                return None;
            }
            let host = &mut self.world.hosts[usize::from(at) - 1];
            let time = host.time(self.world.now);
            let done = host.plane.as_mut()?.run(&frame, time);
            self.world.checks.mix_packet(&done);
            if !matches!(done.reason, Reason::Forwarded | Reason::ForwardedFinal) {
                return Some(done);
            }
            self.route.push(done.next_node());
            if !self.world.network.is_open(at, done.next_node()) {
                return None;
            }
            frame = done.bytes;
        }
        self.world.checks.fail(format_args!("a packet circles: {:?}", self.route));
        None
    }

    /// Returns the node at which the last packet has ended.
    pub fn last_node(&self) -> NodeId {
        *self.route.last().expect("a packet was sent")
    }

    pub(super) fn packet(&self, flow: Flow, segment: Segment) -> packet::Packet {
        if self.is_udp(flow) {
            return packet::udp_between(flow.client, self.layout.target(flow.service));
        }
        let packet = self.sockets.in_sequence(flow, packet::tcp_between(flow.client, self.layout.target(flow.service)));
        match segment {
            Segment::Syn => packet.syn(),
            Segment::Ack => packet,
            Segment::Request => packet.flags(|tcp| tcp.psh = true),
            Segment::NextRequest => self.packet(flow, Segment::Request).flags(|tcp| tcp.acknowledgment_number += 1),
            Segment::BlindAck => packet.flags(|tcp| tcp.acknowledgment_number = !tcp.acknowledgment_number),
            Segment::Fin => packet.flags(|tcp| tcp.fin = true),
            Segment::Rst => packet.flags(|tcp| tcp.rst = true),
        }
    }
}

/// Describes the entry of a flow on a node.
fn describe_entry(host: &Host, flow: Flow, now: u64) -> Option<String> {
    let plane = host.plane.as_ref()?;
    let found = plane.tables.memory.flows.iter(&plane.hash_key()).find(|found| found.source() == flow.client)?;
    let by_hash = hash_fallback::backend_by_hash(&plane.tables.memory, || Some(found.record), found.v6);
    let backend = plane.tables.memory.backend(found.entry.backend());
    let has_path = backend.is_some_and(|backend| path::first_alive(&plane.tables.memory, &backend).is_some());
    let slots = plane.slots();
    let slot = FlowKey::new(&found.record.tuple, found.v6).slot(&plane.hash_key(), slots.len() as u32 - 1);
    let Slot { ranks, previous, .. } = slots[slot as usize];
    Some(format!(
        "n{}: {} ({:?}) {:?} #{}, owners {ranks:?} after n{previous}, idle for {} s{}{}{}{}{}",
        host.id,
        plane.backend(found.entry.backend())?,
        plane.tables.memory.desired.overlay.state(BackendId(found.entry.backend())),
        found.state(),
        found.record.serial.0,
        found.entry.idle_s(host.time(now)),
        if found.entry.is_assured() { "" } else { ", unassured" },
        if found.entry.is_deferred() { ", deferred" } else { "" },
        if plane.tables.memory.unfit.contains(host.id.0) { ", unfit" } else { "" },
        if by_hash == Some(found.entry.backend()) { "" } else { ", diverted" },
        if has_path { "" } else { ", no live path" },
    ))
}
