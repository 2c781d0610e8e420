//! Source NAT: which flows keep a port, who gets a backend's packets, and which node translates.

mod fragments;
mod lines;
mod ports;
mod replicas;
mod resize;
mod routes;
mod tcp;
mod udp;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use etherparse::TcpHeader;
use fixtures::decode::{Body, decode};
use fixtures::node::{self, Done, mac};
use fixtures::packet::{Packet, tcp_between, udp_between};
use redirector_config::Config;
use redirector_dataplane::flows::Ports;
use redirector_dataplane::flows::scan::{FlowScan, ScanTask};
use redirector_dataplane::maps::in_memory::MemoryTables;
use redirector_ebpf::reason::Reason;
use redirector_ebpf::tables::LocalStatus;
use redirector_ebpf::tables::snat::PortRange;
use redirector_tables::flows::{Flow, Reset};

const VIP: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(198, 51, 100, 1)), 80);
const BACKEND: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 0, 0, 11)), 8080);

const PORTS: PortRange = PortRange::boot(0);

/// The sequence numbers that follow the handshake.
const CLIENT_NEXT: u32 = 1_001;
const BACKEND_NEXT: u32 = 0x1234_5679;

/// Returns a client with an address of its own.
fn client(number: u32) -> SocketAddr {
    SocketAddr::new(Ipv4Addr::from(0x6440_0000 + number).into(), 40_000)
}

fn numbered(packet: Packet, sequence: u32, acknowledgement: u32) -> Packet {
    packet.flags(|tcp| {
        tcp.sequence_number = sequence;
        tcp.acknowledgment_number = acknowledgement;
    })
}

fn syn(client: SocketAddr) -> Packet {
    numbered(tcp_between(client, VIP), CLIENT_NEXT - 1, 0).syn()
}

fn syn_ack(source: SocketAddr) -> Packet {
    numbered(reply(source), BACKEND_NEXT - 1, CLIENT_NEXT).flags(|tcp| tcp.syn = true)
}

/// Returns an empty segment of a client, in sequence after the handshake.
fn request(client: SocketAddr) -> Packet {
    numbered(tcp_between(client, VIP).sized(0), CLIENT_NEXT, BACKEND_NEXT)
}

/// Returns the same for the backend.
fn reply(source: SocketAddr) -> Packet {
    numbered(tcp_between(BACKEND, source).sized(0), BACKEND_NEXT, CLIENT_NEXT)
}

/// A node of two. Node 1 owns all slots, and passes nothing on unless it is [with its peer](Node::with_peer). It stays
/// in its boot range, whose ports are used up sooner, and does not divide them among its services.
struct Node(MemoryTables);

impl Node {
    fn new(id: u8) -> Self {
        Self::of(&node::snat_configuration(id))
    }

    fn of(config: &Config) -> Self {
        let mut tables = node::tables(config);
        node::set_ranks(&mut tables, [1, if config.node.id.0 == 2 { 2 } else { 0 }, 0, 0]);
        tables.desired.port_shares.clear();
        tables.local_status.synced_at.store(u64::MAX / 2);
        Self(tables)
    }

    fn with_peer(mut self) -> Self {
        node::set_ranks(&mut self.0, [1, 2, 0, 0]);
        self
    }

    fn with_main_range(self) -> Self {
        self.0.local_status.synced_at.store(LocalStatus::SYNCED_LONG_AGO);
        self
    }

    fn send(&self, packet: Packet) -> Done {
        node::send(&self.0, &packet.to(mac(self.0.desired.node.id, 0)).bytes())
    }

    fn reason(&self, packet: Packet) -> Reason {
        self.send(packet).verdict.reason
    }

    /// Sends a request, and returns the source that the backend sees.
    fn source_of(&self, packet: Packet) -> Option<SocketAddr> {
        let done = self.send(packet);
        (done.verdict.reason == Reason::Served).then(|| done.translated().0)
    }

    /// Sends a reply, and returns the client that gets it.
    fn client_of(&self, packet: Packet) -> Option<SocketAddr> {
        let done = self.send(packet);
        done.context.binding.is_bound().then(|| done.translated().1)
    }

    /// Sends a segment, and returns the RST that its sender gets.
    fn reset_for(&self, packet: Packet) -> Option<TcpHeader> {
        let sender = packet.src;
        let done = self.send(packet);
        let seen = (done.verdict.reason == Reason::TcpResetSent).then(|| decode(&done.bytes))?;
        match &seen.inner().body {
            Body::Tcp(tcp, _) if tcp.rst && seen.inner().dst == sender => Some(tcp.clone()),
            other => panic!("{other:?} is no reset for {sender}"),
        }
    }

    /// Makes a handshake, and returns the source that the backend sees.
    fn connect(&self, client: SocketAddr) -> Option<SocketAddr> {
        let source = self.source_of(syn(client))?;
        assert_eq!(self.client_of(syn_ack(source)), Some(client));
        assert_eq!(self.source_of(request(client)), Some(source));
        Some(source)
    }

    /// Closes a connection, the client first.
    fn close(&self, client: SocketAddr, source: SocketAddr) {
        self.send(request(client).fin());
        self.send(numbered(reply(source), BACKEND_NEXT, CLIENT_NEXT + 1).fin());
    }

    /// Sends a datagram, and returns the source that the backend sees.
    fn query(&self, client: SocketAddr) -> Option<SocketAddr> {
        self.source_of(udp_between(client, VIP))
    }

    /// Lets time pass, and scans the flow table. Returns the connections that the agent would reset.
    fn wait_s(&self, seconds: u64) -> Vec<Reset> {
        self.0.now.update(|now| now + seconds * 1_000_000_000);
        let task = ScanTask::new(&self.0.desired, BTreeSet::new());
        FlowScan::run(task, &self.0, &self.0.flows).unwrap().resets
    }

    fn flow(&self, client: SocketAddr) -> Option<Flow> {
        self.0.flows.iter(&self.0.desired.node.hash_key).find(|flow| flow.source() == client)
    }

    fn is_assured(&self, client: SocketAddr) -> bool {
        self.flow(client).unwrap().entry.is_assured()
    }

    fn is_finished(&self, client: SocketAddr) -> bool {
        self.flow(client).unwrap().binding().is_finished()
    }

    fn ports(&self) -> Ports<'_> {
        let node = &self.0.desired.node;
        self.0.flows.ports(&node.hash_key, &node.idle, self.0.now.get())
    }

    fn place(&self, flow: &Flow) -> u32 {
        let desired = &self.0.desired;
        flow.port_place(&desired.node.hash_key, &desired.node.snat_sources, &desired.registry).unwrap()
    }

    fn store_replica(&self, flow: &Flow) {
        node::store_copy(&self.0, flow);
        self.store_claim(flow);
    }

    fn store_claim(&self, flow: &Flow) {
        let replica = self.flow(flow.source()).unwrap();
        assert!(self.ports().take(&replica, self.place(&replica), &self.0.desired.node, None));
    }

    /// Sends a packet from more clients than there are ports. Returns the sources that they got.
    fn flood(&self, first_client: u32, packet: fn(SocketAddr) -> Packet) -> BTreeSet<SocketAddr> {
        (first_client..first_client + PORTS.size() + 500)
            .filter_map(|number| self.source_of(packet(client(number))))
            .collect()
    }
}
