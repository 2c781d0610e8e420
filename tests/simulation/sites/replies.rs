//! Source NAT: the sockets of the backends, and the way of their replies through the nodes.
//!
//! A backend sees only the translated packet. It replies to that packet's source, at the node that has last announced
//! this address. In the other modes, replies change no state of a node, and are not simulated.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use fixtures::decode::{Body, decode};
use fixtures::node;
use fixtures::packet::{self, Packet};
use redirector_ebpf::reason::Reason;
use redirector_ebpf::tables::Route;
use redirector_tables::address::{address, mac_word};
use redirector_types::node::NodeId;

use super::Site;
use super::clients::{Flow, Outcome, Segment};
use super::layout::ServerId;

/// A TCP segment of a backend. A UDP server sends a datagram for each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reply {
    SynAck,
    Data,
    /// The last data again.
    Retransmission,
    Fin,
    Rst,
}

/// The addresses and the protocol of a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Tuple {
    source: SocketAddr,
    destination: SocketAddr,
    is_udp: bool,
}

/// A flow, as its backend knows it.
#[derive(Clone, Copy)]
struct Socket {
    server: ServerId,
    reply_tuple: Tuple,
    /// The next sequence number of the client.
    receive_next: u32,
    /// The next sequence number of the backend.
    send_next: u32,
}

/// The sockets of all backends.
#[derive(Default)]
pub(super) struct Sockets {
    by_flow: BTreeMap<Flow, Socket>,
    /// How often each client has connected again from its port.
    pub(super) reconnects: BTreeMap<Flow, u32>,
    /// The flow that has last used each reply tuple.
    users: BTreeMap<Tuple, Flow>,
}

impl Sockets {
    pub(super) fn reply_tuple(&self, flow: Flow) -> Option<Tuple> {
        Some(self.by_flow.get(&flow)?.reply_tuple)
    }

    /// Gives a client's segment the sequence numbers that its backend expects.
    pub(super) fn in_sequence(&self, flow: Flow, packet: Packet) -> Packet {
        let Some(socket) = self.by_flow.get(&flow) else {
            // With the same number, the passive check would take a new connection for a retransmission.
            let offset = self.reconnects.get(&flow).copied().unwrap_or(0);
            return packet.flags(|tcp| tcp.sequence_number += offset);
        };
        packet.flags(|tcp| {
            tcp.sequence_number = socket.receive_next;
            tcp.acknowledgment_number = socket.send_next;
        })
    }
}

impl Socket {
    fn packet(&self, reply: Reply) -> Packet {
        let Tuple { source, destination, is_udp } = self.reply_tuple;
        if is_udp {
            return packet::udp_between(source, destination);
        }
        let packet = packet::tcp_between(source, destination).flags(|tcp| {
            tcp.sequence_number = self.send_next;
            tcp.acknowledgment_number = self.receive_next;
            tcp.syn = reply == Reply::SynAck;
            tcp.psh = reply == Reply::Data;
            tcp.fin = reply == Reply::Fin;
            tcp.rst = reply == Reply::Rst;
        });
        let len = packet.payload.len() as u32;
        match reply {
            Reply::Data => packet,
            Reply::Retransmission => packet.flags(|tcp| tcp.sequence_number = self.send_next.wrapping_sub(len)),
            Reply::SynAck | Reply::Fin | Reply::Rst => packet.sized(0),
        }
    }
}

/// A packet, as a client or a backend reads it.
struct Received {
    tuple: Tuple,
    /// The sequence number of the sender's next segment. 0 for UDP.
    next_sequence: u32,
}

impl Received {
    /// Panics if a checksum is wrong.
    fn decode(frame: &[u8]) -> Self {
        let seen = decode(frame);
        let ip = seen.inner();
        let tuple = |from, to| Tuple {
            source: SocketAddr::new(ip.src, from),
            destination: SocketAddr::new(ip.dst, to),
            is_udp: matches!(ip.body, Body::Udp(..)),
        };
        match &ip.body {
            Body::Udp(udp, _) => Self { tuple: tuple(udp.source_port, udp.destination_port), next_sequence: 0 },
            Body::Tcp(tcp, payload) => Self {
                tuple: tuple(tcp.source_port, tcp.destination_port),
                next_sequence: tcp.sequence_number.wrapping_add(payload.len() as u32 + u32::from(tcp.syn || tcp.fin)),
            },
            other => panic!("a node has sent {other:?}"),
        }
    }
}

impl Site {
    /// Lets a backend receive the translated packet of a client.
    pub(super) fn receive(&mut self, flow: Flow, segment: Segment, server: ServerId, frame: &[u8]) {
        let Received { tuple, next_sequence } = Received::decode(frame);
        let reply_tuple = Tuple { source: tuple.destination, destination: tuple.source, ..tuple };
        self.check_sole_user(flow, segment, reply_tuple);

        let send_next = match self.sockets.by_flow.get(&flow) {
            Some(socket) if segment != Segment::Syn => socket.send_next,
            _ => self.world.random.number() as u32,
        };
        self.sockets.by_flow.insert(flow, Socket { server, reply_tuple, receive_next: next_sequence, send_next });
        self.sockets.users.insert(reply_tuple, flow);
        if self.binding_node(flow).is_none() || tuple.destination.ip() != self.layout.server_address(server) {
            self.world.checks.fail(format_args!("b{server} gets {flow:?} as {tuple:?}"));
        }
    }

    /// One reply tuple belongs to one client. Only a new flow may take it, and not from an open connection.
    fn check_sole_user(&mut self, flow: Flow, segment: Segment, tuple: Tuple) {
        let Some(&other) = self.sockets.users.get(&tuple).filter(|user| **user != flow) else { return };
        let is_in_use = self.connections.iter().any(|open| open.flow == other && open.reply_tuple == Some(tuple));
        if is_in_use || segment != Segment::Syn {
            self.world.checks.fail(format_args!("{flow:?} and {other:?} share the reply tuple {tuple:?}"));
        }
    }

    /// Returns the node whose source address a flow has.
    pub fn binding_node(&self, flow: Flow) -> Option<u8> {
        let address = self.sockets.reply_tuple(flow)?.destination.ip();
        (1..=self.layout.nodes).find(|node| self.layout.source_address(*node) == address)
    }

    /// Returns the node to which backends send the replies for a node's source address.
    pub fn source_holder(&self, node: u8) -> Option<u8> {
        Some(self.world.segment.announcer(self.layout.source_address(node))?.0)
    }

    /// Lets a node count a reply of a server in mode `nat`, as its gateway.
    pub fn count_reply(&self, gateway: u8, server: ServerId) {
        let plane = self.world.host(NodeId(gateway)).plane.as_ref().expect("the gateway runs");
        let backends = plane.tables.memory.desired.backends.keys().copied();
        backends
            .filter(|id| self.server_with_id(NodeId(gateway), *id) == server)
            .for_each(|id| plane.paths.count_reply(id));
    }

    /// Gives the nodes a route to a flow's client. Returns the node that gets the backend's packet, and that packet.
    pub(super) fn prepare_reply(&mut self, flow: Flow, reply: Reply) -> Option<(NodeId, Packet)> {
        let socket = self.sockets.by_flow[&flow];
        let Tuple { source, destination, .. } = socket.reply_tuple;
        let holder = self.world.segment.announcer(destination.ip())?;

        let to_router = Route::new(0, 0, mac_word(packet::ROUTER));
        for plane in self.world.hosts.iter_mut().filter_map(|host| host.plane.as_mut()) {
            plane.tables.memory.routes.insert(address(flow.client.ip()), to_router);
        }
        Some((holder, socket.packet(reply).from(node::mac_of(source.ip()))))
    }

    /// Sends a packet from the backend of a flow, and follows it to its end. It must reach no other client.
    pub fn reply(&mut self, flow: Flow, reply: Reply) -> Outcome {
        let Some((holder, packet)) = self.prepare_reply(flow, reply) else { return Outcome::Lost };
        let socket = self.sockets.by_flow[&flow];
        let destination = socket.reply_tuple.destination;
        let frame = packet.to(node::mac(holder.0, 0)).bytes();
        let outcome = match self.follow(flow, holder, frame) {
            // The node has turned a refusal into a SYN for another backend.
            Ok(done) if done.reason == Reason::Served => {
                let server = self.server_with_id(self.last_node(), done.backend);
                self.receive(flow, Segment::Syn, server, &done.bytes);
                self.respond(flow, Segment::Syn, Outcome::Reached(server))
            }
            Ok(_) if self.world.segment.unplugged == Some(self.last_node()) => Outcome::Lost,
            Ok(done) => {
                let Received { tuple, next_sequence } = Received::decode(&done.bytes);
                if tuple.source != self.layout.target(flow.service) || tuple.destination != flow.client {
                    self.world.checks.fail(format_args!("a reply for {flow:?} leaves as {tuple:?}"));
                }
                self.sockets.by_flow.insert(flow, Socket { send_next: next_sequence, ..socket });
                Outcome::Reached(socket.server)
            }
            Err(outcome) => outcome,
        };
        self.trace(flow, format_args!("reply {reply:?} to {destination}: {outcome:?}"));
        outcome
    }
}
