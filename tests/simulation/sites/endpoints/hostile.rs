//! Hostile clients. They write raw packets, and read all that arrives at their addresses.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddrV4};

use fixtures::random::Random;
use promises::Exemption;
use redirector_ebpf::flow_hash::FlowHash;
use redirector_ebpf::packet::protocol;
use redirector_ebpf::pipeline::owner::first_alive;
use redirector_types::node::NodeId;
use smoltcp::wire::{TcpControl, TcpSeqNumber};

use super::clients::{Client, Promise};
use super::packet::{Header, Identity, Message, Packet, flow_tuple};
use super::{Endpoints, FLOODED_TCP, FLOODED_UDP, target};
use crate::{Failure, SECOND};

/// Hostile clients have addresses in this /16.
const HOSTILE_NETWORK: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 0);

/// A flood opens 10,000 flows a second.
const FLOWS_PER_STEP: usize = 1000;

/// The flows of a flood that got no reply have timed out after this time.
const FLOOD_TIMEOUT: u64 = 70 * SECOND;

/// What each flow of a flood does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Attack {
    /// It sends a SYN, and continues if a plain ACK comes back.
    Scan,
    /// It sends a datagram. That gets a reply if its service has `one_reply`.
    Query,
    /// It opens a connection, sends a request, and stays.
    Hoard,
}

/// Many flows that all need a port of one node for one backend.
#[derive(Clone, Copy, Debug)]
pub(super) struct Flood {
    pub(super) attack: Attack,
    pub(super) flows: usize,
    /// Whether it comes from 256 networks instead of one /24. Then nodes cannot tell it from light clients.
    pub(super) is_distributed: bool,
}

impl Flood {
    /// Returns the size of a flow table that has room for it.
    pub(super) fn table_size(self) -> usize {
        (self.flows * 7 / 4).next_power_of_two()
    }

    /// Returns the client of the flow with this number.
    fn source(self, number: u32) -> SocketAddrV4 {
        let hosts = if self.is_distributed { 1 << 16 } else { 1 << 8 };
        let address = Ipv4Addr::from_bits(HOSTILE_NETWORK.to_bits() + number % hosts);
        SocketAddrV4::new(address, 1024 + (number / hosts) as u16)
    }
}

/// Tries to take over the connections that backends still have.
#[derive(Default)]
pub(super) struct Scanner {
    tried: BTreeSet<SocketAddrV4>,
}

impl Scanner {
    /// Sends a request with the numbers that a plain ACK has revealed.
    pub(super) fn respond(&mut self, packet: &Packet) -> Option<Packet> {
        let Some(Header { control: TcpControl::None, sequence, ack: Some(ack) }) = packet.tcp else { return None };
        let is_new = self.tried.insert(packet.destination);
        is_new.then(|| packet.response(Header::plain(ack, sequence), &request_of(packet.destination).bytes()))
    }
}

pub(super) fn is_hostile(address: SocketAddrV4) -> bool {
    address.ip().octets()[..2] == HOSTILE_NETWORK.octets()[..2]
}

impl Endpoints {
    /// Sends segments with wrong sequence numbers in the name of half of the TCP clients.
    pub(super) fn forge_segments(&mut self) {
        use TcpControl::{Fin, Rst, Syn};
        let random = &mut self.site.world.script;
        // A first segment may teach a node the number that the second one has.
        let controls = random.pick(&[&[Rst][..], &[Rst], &[Fin], &[TcpControl::None, Rst], &[Syn, Rst], &[Fin, Rst]]);
        self.site.world.log(format_args!("forged segments: {controls:?}"));

        let random = &mut self.site.world.random;
        let mut forged = Vec::new();
        for client in self.clients.values() {
            let Some(next) = client.stack.as_ref().and_then(|stack| stack.send_next()) else { continue };
            if random.once_in(2) {
                continue;
            }
            let far = 100_000 + random.below(1 << 30);
            let mut sequence = next + random.pick(&[1, 1000, far, far]);
            for &control in controls {
                let ack = (control != Syn).then(|| any_sequence(random));
                forged.push(Packet::segment(client.address(), client.target, Header { control, sequence, ack }, &[]));
                sequence += control.len();
            }
        }
        // They may enter at another node than the clients' own segments, whose replicas then stay in use.
        let other_route = random.below(2);
        self.ecmp_seed += other_route;
        self.exchange(forged);
        self.ecmp_seed -= other_route;
    }

    /// Floods a node while honest clients go on.
    pub(super) fn flood(&mut self, flood: Flood, node: NodeId) -> Result<(), Failure> {
        self.site.world.log(format_args!("{flood:?} at n{node}"));
        // With four nodes, one client in four is of use.
        let mut sources = (0..8 * flood.flows as u32).map(|number| flood.source(number));
        let mut passed = 0;
        for _ in 0..flood.flows / FLOWS_PER_STEP {
            // In a fuller table, many buckets have no room for a new flow.
            let may_evict = passed + FLOWS_PER_STEP > self.site.layout.flows * 3 / 8;
            if flood.is_distributed || may_evict {
                self.end_promises(Exemption::CROWDED_TABLE, |client| client.promise == Promise::WhileCalm);
                self.crowded_until = self.site.world.now + FLOOD_TIMEOUT;
            }
            let packets = sources.by_ref().filter(|source| self.owner_of(*source, flood.attack, node) == Some(node));
            for source in packets.take(FLOWS_PER_STEP).collect::<Vec<_>>() {
                passed += usize::from(match flood.attack {
                    Attack::Query => self.send_query(source, node),
                    Attack::Scan | Attack::Hoard => self.send_syn(flood.attack, source, node),
                });
            }
            // Some buckets are full much earlier. A single datagram may be forged, so its entry goes first. The client
            // loses its reply, but nobody else may get it.
            if passed > self.site.layout.flows / 8 {
                self.end_promises(Exemption::CROWDED_TABLE, Client::awaits_slow_datagram);
            }
            self.step()?;
        }
        self.site.world.log(format_args!("{passed} flows of the flood have reached the backend"));
        Ok(())
    }

    /// Returns the owner of a flow by the tables of a node. Flows of other owners would only cost time.
    fn owner_of(&self, source: SocketAddrV4, attack: Attack, node: NodeId) -> Option<NodeId> {
        let plane = self.site.world.host(node).plane.as_ref()?;
        let (target, protocol) = match attack {
            Attack::Query => (target(FLOODED_UDP), protocol::UDP),
            Attack::Scan | Attack::Hoard => (target(FLOODED_TCP), protocol::TCP),
        };
        let hash = FlowHash::of(&plane.hash_key(), &flow_tuple(source, target, protocol), false);
        let desired = &plane.tables.memory.desired;
        let slot = plane.slots().get(hash.slot(desired.node.slot_mask) as usize)?;
        Some(NodeId(first_alive(slot, &desired.alive)))
    }

    /// Returns whether the SYN has reached the backend. To save time, the backend creates no socket for it.
    fn send_syn(&mut self, attack: Attack, source: SocketAddrV4, node: NodeId) -> bool {
        let sequence = any_sequence(&mut self.site.world.random);
        let syn = Header { control: TcpControl::Syn, sequence, ack: None };
        let arrived = self.carry_by(node, &Packet::segment(source, target(FLOODED_TCP), syn, &[]));
        let Some(arrived) = arrived.filter(|packet| self.is_backend(packet.destination)) else { return false };

        if self.backends.has_connection(&arrived) {
            self.site.world.log(format_args!("the SYN of {source} meets an old socket: {arrived}"));
            let mut responses = Vec::new();
            self.deliver(&arrived, &mut responses);
            self.exchange(responses);
        } else if attack == Attack::Hoard {
            self.complete_handshake(&arrived, sequence + 1, node);
        }
        true
    }

    /// As [`Self::send_syn`], for a datagram.
    fn send_query(&mut self, source: SocketAddrV4, node: NodeId) -> bool {
        let query = Packet::datagram(source, target(FLOODED_UDP), request_of(source));
        let Some(arrived) = self.carry_by(node, &query) else { return false };
        if self.site.layout.services[FLOODED_UDP].has_one_reply {
            self.exchange(vec![Packet::datagram(arrived.destination, arrived.source, request_of(source))]);
        }
        true
    }

    /// Plays both ends after a SYN has reached its backend.
    fn complete_handshake(&mut self, syn: &Packet, client_next: TcpSeqNumber, node: NodeId) {
        let sequence = any_sequence(&mut self.site.world.random);
        let header = Header { control: TcpControl::Syn, sequence, ack: Some(client_next) };
        let Some(syn_ack) = self.carry(&syn.response(header, &[])) else { return };
        let ack = Header::plain(client_next, sequence + 1);
        self.carry_by(node, &syn_ack.response(ack, &[]));
        self.carry_by(node, &syn_ack.response(ack, &request_of(syn_ack.destination).bytes()));
    }
}

fn request_of(address: SocketAddrV4) -> Message {
    Message::request(Identity { address, serial: 0 })
}

fn any_sequence(random: &mut Random) -> TcpSeqNumber {
    TcpSeqNumber(random.number() as i32)
}
