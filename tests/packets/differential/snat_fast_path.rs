//! Random conversations with source NAT, through the slow path, the fast path and the kernel's programs. All three have
//! the same clock, and flow tables that overflow. At times a peer owns the slots. Packets come in bursts, so that many
//! find a lease in their line.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use fixtures::node;
use fixtures::packet::{Packet, tcp_between, udp_between};
use fixtures::random::Random;
use redirector_base::worker::in_new_thread;
use redirector_config::Scheduler;
use redirector_dataplane::flows::FlowTables;
use redirector_dataplane::maps::in_memory::{MemoryFrame, MemoryTables};
use redirector_ebpf::pipeline::fast_path;
use redirector_ebpf::reason::{Reason, XdpAction};
use redirector_ebpf::tables::Tables as _;
use redirector_tables::committed::ClusterTables as _;
use redirector_tables::flows::Flow;

use crate::kernel::Kernel;
use crate::sites::{ENDS, Site, socket};

/// The size of the flow tables, for each seed.
const FLOWS: [u32; 3] = [16, 32, 64];
const PACKETS: u32 = 16_000;
/// The ranks rotate after this many packets. A peer comes first in one of four turns.
const PACKETS_PER_TURN: u32 = 500;
const CLIENTS: u16 = 64;
const BURST: usize = 4;

/// One client's flow, with the next sequence numbers of the client and of the backend.
struct Conversation {
    client: SocketAddr,
    vip: SocketAddr,
    backend: SocketAddr,
    source: Option<SocketAddr>,
    is_tcp: bool,
    next: [u32; 2],
    sent: u32,
}

impl Conversation {
    fn new(number: u16) -> Self {
        let [client, vip, backend, _] = ENDS[usize::from(number % 2)];
        let client = SocketAddr::new(socket(client).ip(), 40_000 + number);
        Self {
            client,
            vip: socket(vip),
            backend: socket(backend),
            source: None,
            is_tcp: number % 8 < 6,
            next: [0; 2],
            sent: 0,
        }
    }

    /// Returns its next packet: a handshake first, then mostly segments in order.
    fn packet(&mut self, random: &mut Random) -> Packet {
        if random.once_in(25) || self.source.is_none() {
            self.sent = 0;
            self.next = [random.number() as u32, random.number() as u32];
        }
        self.sent += 1;
        let is_reply = self.sent == 2 || self.sent > 3 && random.once_in(2);
        let (from, to) = match self.source {
            Some(source) if is_reply => (self.backend, source),
            _ => (self.client, self.vip),
        };
        let length = if self.sent <= 3 { 0 } else { random.pick(&[0, 0, 33, 1_300, 1_600]) };
        if !self.is_tcp {
            return udp_between(from, to).sized(length);
        }
        let is_syn = self.sent <= 2 || random.once_in(50);
        let [is_fin, is_rst, is_forged] = [10, 40, 15].map(|odds| !is_syn && random.once_in(odds));
        let side = usize::from(is_reply);
        let sequence = if is_forged { random.number() as u32 } else { self.next[side] };
        if !is_forged {
            self.next[side] = sequence.wrapping_add(length as u32 + u32::from(is_syn || is_fin));
        }
        tcp_between(from, to).sized(length).flags(|tcp| {
            tcp.syn = is_syn;
            tcp.ack = is_reply || !is_syn;
            tcp.fin = is_fin;
            tcp.rst = is_rst;
            tcp.sequence_number = sequence;
            tcp.acknowledgment_number = self.next[1 - side];
        })
    }
}

/// Describes all flows with their claims. The numbers include what only the line of a flow has seen.
fn state(tables: &FlowTables, host: &MemoryTables) -> Vec<String> {
    let node = &host.desired.node;
    let ports = tables.ports(&node.hash_key, &node.idle, host.now.get());
    let claim = |flow: &Flow| {
        let place = flow.port_place(&node.hash_key, &node.snat_sources, &host.desired.registry)?;
        let claim = tables.port_claims(place)?.of(node.id)?;
        Some((claim.state(), ports.numbers_of(flow, place).unwrap_or(claim.numbers())))
    };
    let describe = |flow: Flow| {
        format!(
            "{:?} {:?} {:?} {:?} {}",
            flow.place,
            flow.entry,
            flow.record.binding,
            claim(&flow),
            tables.counted_backend(flow.v6, flow.index())
        )
    };
    tables.iter(&node.hash_key).map(describe).collect()
}

/// Counts the lines of a client's flow that are in use: that of requests if it is ahead of the claim, and that of replies if
/// it has a lease.
fn count_lines(host: &MemoryTables, client: SocketAddr, taken: &mut BTreeMap<&'static str, u32>) -> Option<()> {
    let node = &host.desired.node;
    let flow = host.flows.iter(&node.hash_key).find(|flow| flow.source() == client)?;
    let place = flow.port_place(&node.hash_key, &node.snat_sources, &host.desired.registry)?;
    let numbers = host.flows.ports(&node.hash_key, &node.idle, host.now.get()).numbers_of(&flow, place)?;
    let claims = host.flows.port_claims(place)?;
    let has_lease = claims.reply.read(flow.record.tuple.protocol, flow.v6, host.timestamp().seconds).is_some();
    *taken.entry("request line").or_default() += u32::from(numbers != claims.of(node.id)?.numbers());
    *taken.entry("reply line").or_default() += u32::from(has_lease);
    Some(())
}

/// Returns the reason and the frame if the fast path takes the packet. Otherwise the slow path gets it.
fn try_fast_path(tables: &MemoryTables, bytes: &[u8]) -> Option<(Reason, Vec<u8>)> {
    let mut frame = MemoryFrame::new(bytes);
    let verdict = fast_path::run(&mut frame, tables);
    if verdict.is_none() {
        assert_eq!(frame.bytes(), bytes);
        node::send(tables, bytes);
    }
    verdict.map(|verdict| (verdict.reason, frame.bytes().to_vec()))
}

/// Rotates the ranks on all three.
fn rotate_ranks(hosts: [&mut MemoryTables; 2], kernel: &mut Kernel) {
    for host in hosts {
        node::rotate_ranks(host);
        kernel.maps.set_slots(&host.desired.slots).unwrap();
    }
}

fn compare(seed: u64, taken: &mut BTreeMap<&'static str, u32>) {
    let random = &mut Random::new(seed);
    let mut config = node::snat_configuration(1);
    config.map_sizes.flows4 = FLOWS[seed as usize];
    config.map_sizes.flows6 = FLOWS[seed as usize];
    config.limits.replies_per_second = 0;
    for service in &mut config.services {
        service.one_reply = seed == 1 && service.name.starts_with("udp");
        service.scheduler = if seed == 2 { Scheduler::LeastConnections } else { Scheduler::Hash };
    }
    let Site { host: mut slow, mut kernel } = Site::of(&config);
    let mut fast = Site::tables(&config);
    let mut conversations: Vec<_> = (0..CLIENTS).map(Conversation::new).collect();
    let mut speaker = 0;
    for at in 0..PACKETS {
        let pause_ms = if random.once_in(1_000) { 40_000 } else { random.pick(&[0, 1, 50]) };
        slow.now.update(|now| now + pause_ms * 1_000_000);
        fast.now.set(slow.now.get());
        kernel.liveness.timer_state().tick(slow.now.get());
        if at % PACKETS_PER_TURN == 0 {
            rotate_ranks([&mut slow, &mut fast], &mut kernel);
        }

        if random.once_in(BURST) {
            speaker = random.below(CLIENTS.into());
        }
        let conversation = &mut conversations[speaker];
        let packet = conversation.packet(random).tags(random.pick(&[&[][..], &[], &[7]]));
        let expected = node::send(&slow, &packet.bytes());
        let reason = expected.verdict.reason;
        if reason == Reason::Served {
            conversation.source = Some(expected.translated().0);
        }
        if let Some(result) = try_fast_path(&fast, &packet.bytes()) {
            assert_eq!(result, (reason, expected.bytes.clone()), "seed {seed}, packet {at}");
            let is_of_peer = reason == Reason::Served && slow.desired.slots[0].ranks[0] == 2;
            *taken.entry(if is_of_peer { "slot of a peer" } else { reason.name() }).or_default() += 1;
        }
        count_lines(&fast, conversation.client, taken);
        let counted = kernel.counted(reason);
        let (_, bytes) = kernel.run(&packet.bytes());
        assert_eq!(kernel.counted(reason), counted + 1, "seed {seed}, packet {at}: {reason:?}");
        assert!(reason.action() == XdpAction::Drop || bytes == expected.bytes, "seed {seed}, packet {at}");
        assert_eq!(fast.flow_events.take(), slow.flow_events.take(), "seed {seed}, packet {at}");
        if at % 16 == 0 {
            let expected = state(&slow.flows, &slow);
            assert_eq!(state(&fast.flows, &slow), expected, "seed {seed}, packet {at}");
            assert_eq!(state(&kernel.maps.flows, &slow), expected, "seed {seed}, packet {at}");
        }
    }
}

#[test]
#[ignore = "needs root"]
fn snat_fast_path_equals_the_slow_path() {
    let mut taken = BTreeMap::new();
    // Each thread gets a network namespace of its own.
    (0..FLOWS.len() as u64).for_each(|seed| in_new_thread(|| compare(seed, &mut taken)));
    for (kind, least) in [
        (Reason::Served.name(), 2_000),
        (Reason::NatReply.name(), 2_000),
        ("slot of a peer", 100),
        ("request line", 100),
        ("reply line", 500),
    ] {
        assert!(taken[kind] > least, "the fast path took too few packets: {taken:?}");
    }
}
