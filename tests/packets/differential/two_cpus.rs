//! The loaded XDP programs on two CPUs at once, with a flow table in which every new flow evicts another one.
//!
//! No client finishes its handshake, so no flow is assured and each bucket has room.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::thread;

use anyhow::{Result, bail};
use etherparse::{NetSlice, SlicedPacket, TransportSlice};
use fixtures::node;
use fixtures::packet::{tcp_between, udp_between};
use redirector_dataplane::maps::in_memory::MemoryTables;
use redirector_ebpf::flow_hash::FlowHash;
use redirector_ebpf::packet::protocol;
use redirector_ebpf::reason::Reason;
use redirector_ebpf::tables::flow::WAYS;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use super::kernel::Kernel;
use super::routes::routes;
use super::sites::{ENDS, socket};

/// The smallest flow table.
const FLOWS: u32 = 1_024;

/// All clients hash to so few buckets, so that the CPUs often meet in one.
const BUCKETS: u32 = 4;

/// The threads start together for each round, since one of them may fall behind on a busy machine.
const ROUNDS: u32 = 32;

/// Clients of one CPU in one round. All rounds together use 16,384 source ports of each family and protocol.
const CLIENTS: usize = 1_024;

/// A second reply follows after so many newer flows. Its flow is then often being evicted.
const REPLY_LAG: usize = 3;

/// `XDP_DROP`.
const DROP: u32 = 1;

/// A client's first packet and the backend's answer. They are built beforehand, to keep both CPUs in XDP.
struct Exchange {
    client: SocketAddr,
    backend: SocketAddr,
    request: Vec<u8>,
    /// It still lacks its destination port.
    reply: Vec<u8>,
}

impl Exchange {
    fn new(client: SocketAddr, ip_protocol: u8, sequence: u32) -> Self {
        let [_, vip, backend, _] = ENDS[usize::from(client.is_ipv6())];
        let source = socket(if client.is_ipv6() { "[2001:db8::101]:0" } else { "10.0.0.101:0" });
        let build = if ip_protocol == protocol::TCP { tcp_between } else { udp_between };
        let request = build(client, socket(vip)).syn_if_tcp().flags(|tcp| tcp.sequence_number = sequence);
        let reply = build(socket(backend), source).syn_if_tcp().flags(|tcp| {
            tcp.ack = true;
            tcp.acknowledgment_number = sequence.wrapping_add(1);
        });
        Self { client, backend: socket(backend), request: request.bytes(), reply: reply.bytes() }
    }

    /// Addresses the reply to a source port. Its checksum becomes wrong, which XDP does not check.
    fn set_source_port(&mut self, port: u16) {
        let at = if self.client.is_ipv6() { 56 } else { 36 };
        self.reply[at..at + 2].copy_from_slice(&port.to_be_bytes());
    }
}

/// Returns different clients of both families and protocols whose flows share [`BUCKETS`] buckets.
fn exchanges(host: &MemoryTables) -> impl Iterator<Item = Exchange> {
    let hash_key = host.desired.node.hash_key;
    let vips = ENDS.map(|[_, vip, ..]| socket(vip));
    (0..1 << 22).filter_map(move |number: u32| {
        let v6 = number & 1 != 0;
        let ip_protocol = if number & 2 == 0 { protocol::TCP } else { protocol::UDP };
        let address = if v6 {
            IpAddr::from(Ipv6Addr::new(0x3fff, 0, (number >> 16) as u16, number as u16, 0, 0, 0, 1))
        } else {
            IpAddr::from(Ipv4Addr::from(0x6440_0000 + number))
        };
        let client = SocketAddr::new(address, 1_024 + (number % 60_000) as u16);
        let vip = vips[usize::from(v6)];
        let tuple = node::tuple((address, client.port()), (vip.ip(), vip.port()), ip_protocol);
        let bucket = FlowHash::of(&hash_key, &tuple, v6).flow_bits() as u32 % (FLOWS / WAYS as u32);
        (bucket < BUCKETS).then(|| Exchange::new(client, ip_protocol, number.wrapping_mul(0x9e37_79b9)))
    })
}

/// Runs the program, and returns the source port and the destination of the TCP or UDP packet that it sends.
/// ICMP errors have port 0.
fn send(kernel: &Kernel, frame: &[u8]) -> Option<(u16, SocketAddr)> {
    let (action, frame) = kernel.run(frame);
    if action == DROP {
        return None;
    }
    let packet = SlicedPacket::from_ethernet(&frame).expect("a valid frame");
    let address = match packet.net {
        Some(NetSlice::Ipv4(ip)) => IpAddr::from(ip.header().destination_addr()),
        Some(NetSlice::Ipv6(ip)) => IpAddr::from(ip.header().destination_addr()),
        _ => panic!("no IP packet: {frame:02x?}"),
    };
    let (from, to) = match packet.transport {
        Some(TransportSlice::Tcp(tcp)) => (tcp.source_port(), tcp.destination_port()),
        Some(TransportSlice::Udp(udp)) => (udp.source_port(), udp.destination_port()),
        _ => (0, 0),
    };
    Some((from, SocketAddr::new(address, to)))
}

#[derive(Debug, Default)]
struct Outcome {
    /// First packets that reached the backend.
    opened: usize,
    /// First packets that got a RST or an ICMP error.
    rejected: usize,
    /// Replies that reached their client.
    delivered: usize,
    /// Replies that reached another client: whose they were, and where they went.
    leaked: Vec<(SocketAddr, SocketAddr)>,
}

impl Outcome {
    fn send_reply(&mut self, kernel: &Kernel, exchange: &Exchange) {
        match send(kernel, &exchange.reply) {
            Some((_, to)) if to == exchange.client => self.delivered += 1,
            Some((_, to)) if to.ip() != exchange.backend.ip() => self.leaked.push((exchange.client, to)),
            _ => {}
        }
    }

    /// Opens the flows on this CPU, and sends two replies for each.
    fn run(&mut self, kernel: &Kernel, cpu: usize, exchanges: Vec<Exchange>) {
        let mut cpus = CpuSet::new();
        cpus.set(cpu);
        sched_setaffinity(None, &cpus).expect("pin this thread");

        let mut opened: Vec<Exchange> = Vec::with_capacity(exchanges.len());
        for mut exchange in exchanges {
            match send(kernel, &exchange.request) {
                Some((port, to)) if to == exchange.backend => {
                    exchange.set_source_port(port);
                    self.send_reply(kernel, &exchange);
                    opened.push(exchange);
                }
                Some(_) => self.rejected += 1,
                None => {}
            }
            if let Some(earlier) = opened.iter().nth_back(REPLY_LAG) {
                self.send_reply(kernel, earlier);
            }
        }
        self.opened += opened.len();
    }
}

#[test]
#[ignore = "needs root"]
fn snat_on_two_cpus_rejects_no_client_and_mixes_up_no_reply() -> Result<()> {
    let allowed = sched_getaffinity(None)?;
    let cpus: Vec<usize> = (0..CpuSet::MAX_CPU).filter(|cpu| allowed.is_set(*cpu)).take(2).collect();
    if cpus.len() < 2 {
        bail!("inconclusive: this process may use only one CPU");
    }

    let mut config = node::snat_configuration(1);
    config.map_sizes.flows4 = FLOWS;
    config.map_sizes.flows6 = FLOWS;
    let mut host = node::tables(&config);
    node::set_ranks(&mut host, [1, 2, 0, 0]);
    let kernel = &Kernel::load(&config, &host);
    routes();

    let mut exchanges = exchanges(&host);
    let mut outcomes = [Outcome::default(), Outcome::default()];
    for _ in 0..ROUNDS {
        let batches: [Vec<_>; 2] = std::array::from_fn(|_| exchanges.by_ref().take(CLIENTS).collect());
        thread::scope(|scope| {
            for ((outcome, &cpu), batch) in outcomes.iter_mut().zip(&cpus).zip(batches) {
                scope.spawn(move || outcome.run(kernel, cpu, batch));
            }
        });
    }

    let counted = Reason::ALL.iter().map(|reason| (reason.name(), kernel.counted(*reason)));
    println!("{outcomes:?}\n{:?}", counted.filter(|(_, count)| *count > 0).collect::<Vec<_>>());
    let clients = ROUNDS as usize * CLIENTS;
    for Outcome { opened, rejected, delivered, leaked } in outcomes {
        assert_eq!(leaked, [], "replies reached other clients");
        assert_eq!(rejected, 0, "clients were rejected although there was room");
        assert!(opened > clients / 2, "only {opened} of {clients} flows were opened");
        assert!(delivered > clients / 2, "only {delivered} replies reached {clients} clients");
    }
    assert!(kernel.counted(Reason::FlowEvicted) > clients as u64 / 2, "too few flows were evicted");
    Ok(())
}
