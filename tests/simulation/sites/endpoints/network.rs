//! Carries packets between clients, nodes and backends. A packet takes no time, and only a fault loses it.

use std::net::{IpAddr, SocketAddr, SocketAddrV4};

use fixtures::node;
use fixtures::packet::ROUTER;
use redirector_ebpf::packet::protocol;
use redirector_ebpf::reason::Reason;
use redirector_types::node::NodeId;

use super::backends::server_at;
use super::packet::{Packet, finish_checksum, flow_tuple};
use super::{Endpoints, hostile};
use crate::data_plane::Done;
use crate::sites::Health;

const ETHERNET_HEADER_LEN: usize = 14;
const ETHER_TYPE_IPV4: [u8; 2] = [0x08, 0x00];

/// No exchange needs this many packets in a row, each of which responds to the one before.
const ROUNDS_MAX: usize = 100;

impl Endpoints {
    /// Delivers packets, and all responses to them.
    pub(super) fn exchange(&mut self, mut packets: Vec<Packet>) {
        for _ in 0..ROUNDS_MAX {
            if packets.is_empty() {
                return;
            }
            for packet in std::mem::take(&mut packets) {
                if let Some(arrived) = self.carry(&packet) {
                    self.deliver(&arrived, &mut packets);
                }
            }
        }
        if let Some(packet) = packets.first() {
            self.site.world.checks.fail(format_args!("an exchange does not end: {packet}"));
        }
    }

    /// Takes a packet through the nodes. Returns what leaves them and arrives: its translation, or a RST to its sender.
    pub(super) fn carry(&mut self, packet: &Packet) -> Option<Packet> {
        let entry = self.entry_node(packet)?;
        self.carry_by(entry, packet)
    }

    /// As [`Self::carry`], for a packet that enters at this node.
    pub(super) fn carry_by(&mut self, entry: NodeId, packet: &Packet) -> Option<Packet> {
        let from = if self.is_backend(packet.source) { node::mac_of((*packet.source.ip()).into()) } else { ROUTER };
        let frame = [&node::mac(entry.0, 0)[..], &from, &ETHER_TYPE_IPV4, &packet.bytes].concat();
        let done = self.site.run_nodes(entry, frame);
        let last = self.site.last_node();

        // To a node behind a partition, a lost datagram is silence. It cannot keep the port beyond the timeout.
        let world = &self.site.world;
        let is_cut_off = done.is_none() && world.host(last).forwards();
        if packet.tcp.is_none() && !is_cut_off {
            self.backends.note_seen(packet, world.now);
        }

        let reason = done.as_ref().map(|done| done.reason);
        let left = done.and_then(sent_packet);
        if let Some(left) = &left {
            self.record_assured_flow(last, packet, left);
        }
        if self.is_traced(packet) || left.as_ref().is_some_and(|left| self.is_traced(left)) {
            let route = self.site.route.clone();
            self.trace(packet, left.as_ref(), format_args!("by {route:?}: {reason:?}"));
        }
        left.filter(|left| !self.is_unreachable(left.destination))
    }

    /// The router spreads clients over the nodes that serve. Backends send to the last announcer of a source address.
    fn entry_node(&self, packet: &Packet) -> Option<NodeId> {
        let world = &self.site.world;
        if self.is_backend(packet.source) {
            let holder = world.segment.announcer((*packet.destination.ip()).into())?;
            let is_open = world.host(holder).forwards() && !self.is_unreachable(packet.source);
            return is_open.then_some(holder);
        }
        let mut serving = world.hosts.iter().filter(|host| host.forwards() && host.is_serving);
        let place = (packet.source.ip().to_bits() as usize + self.ecmp_seed).checked_rem(serving.clone().count())?;
        serving.nth(place).map(|host| host.id)
    }

    /// The checks of the cluster give a flow time for its replication, from when it became assured.
    fn record_assured_flow(&mut self, node: NodeId, entered: &Packet, left: &Packet) {
        let (client, service) = if self.is_backend(entered.source) {
            (left.destination, left.source)
        } else {
            (entered.source, entered.destination)
        };
        if !hostile::is_hostile(client) {
            let protocol = if entered.tcp.is_some() { protocol::TCP } else { protocol::UDP };
            let now = self.site.world.now;
            self.site.world.host_mut(node).record_assured_flow(&flow_tuple(client, service, protocol), false, now);
        }
    }

    /// Hands a packet to the host that it addresses.
    pub(super) fn deliver(&mut self, packet: &Packet, output: &mut Vec<Packet>) {
        let now = self.site.world.now;
        if self.is_backend(packet.destination) {
            return self.backends.receive(packet, now, &mut self.site.world.random, output);
        }

        // A client can capture what its stack discards.
        let checks = &mut self.site.world.checks;
        if let Some(reply) = packet.messages().find(|reply| reply.client.address != packet.destination) {
            let owner = reply.client.address;
            return checks.fail(format_args!("leak: a reply of b{} for {owner} arrives as {packet}", reply.server));
        }
        if hostile::is_hostile(packet.destination) {
            output.extend(self.scanner.respond(packet));
        } else if let Some(client) = self.clients.get_mut(&packet.destination)
            && let Err(reply) = client.receive(packet, now, output)
        {
            checks.fail(format_args!("leak: {client} reads {reply:?}"));
        }
    }

    pub(super) fn is_backend(&self, address: SocketAddrV4) -> bool {
        self.site.layout.server_address(server_at(address)) == IpAddr::V4(*address.ip())
    }

    fn is_unreachable(&self, address: SocketAddrV4) -> bool {
        self.is_backend(address) && self.site.servers.health(server_at(address)) == Health::Dead
    }

    /// Returns whether a packet has the address in `SIM_FLOW`, or a source port that this client has had.
    fn is_traced(&self, packet: &Packet) -> bool {
        let Some(SocketAddr::V4(traced)) = self.site.world.traced else { return false };
        [packet.source, packet.destination].iter().any(|end| *end == traced || self.traced_ports.contains(end))
    }

    fn trace(&mut self, packet: &Packet, left: Option<&Packet>, way: std::fmt::Arguments<'_>) {
        let Some(left) = left else { return self.site.world.log(format_args!("{packet} {way}")) };
        if self.site.world.traced == Some(packet.source.into()) && self.is_backend(left.destination) {
            self.traced_ports.insert(left.source);
        }
        self.site.world.log(format_args!("{packet} {way}: {left}"));
    }
}

/// Returns the TCP or UDP packet that a node sends on.
fn sent_packet(done: Done) -> Option<Packet> {
    let mut bytes = done.bytes.get(ETHERNET_HEADER_LEN..)?.to_vec();
    match done.reason {
        Reason::Served | Reason::NatReply | Reason::TcpResetSent | Reason::ReplyViaKernel => {}
        // These nodes know no routes to clients. So the agent sends their replies, and finishes the checksums.
        Reason::NatReplyUnresolved => finish_checksum(&mut bytes),
        _ => return None,
    }
    Packet::parse(bytes)
}
