//! Heartbeats: the compiled program accepts, replies to and drops the same ones as the host code, and stores the same.

use std::collections::HashSet;

use fixtures::generate::damage;
use fixtures::heartbeat::{heartbeat_of, packet, words};
use fixtures::node::{Done, Family};
use fixtures::random::Random;
use fixtures::{heartbeat, node};
use redirector_dataplane::maps::in_memory::MemoryTables;
use redirector_ebpf::heartbeat::{Heartbeat, HeartbeatKind, WORDS};
use redirector_ebpf::reason::{Reason, XdpAction};
use redirector_ebpf::tables::NodeSet;
use redirector_ebpf::tables::liveness::{HeartbeatConfig, LinkRx, NodeStatus, link, state};
use redirector_tables::liveness::LivenessTables as _;
use redirector_types::node::NodeId;

use super::kernel::{Kernel, all_links};
use super::run_both;

const SEEDS: u64 = 4;
const HEARTBEATS: usize = 3_000;
const ME: u8 = 1;

/// A source of heartbeats to node 1, valid and invalid.
struct Source {
    random: Random,
    /// The sequence number of the last request of each node.
    last_requests: [u64; 256],
    /// Earlier frames, to replay them, and whether their headers and checksums are valid.
    sent: Vec<(Vec<u8>, bool)>,
}

impl Source {
    /// The next frame, and whether its headers and checksums are valid.
    fn frame(&mut self, host: &MemoryTables) -> (Vec<u8>, bool) {
        if !self.sent.is_empty() && self.random.once_in(5) {
            let recent = self.sent.len().min(40);
            return self.sent[self.sent.len() - 1 - self.random.below(recent)].clone();
        }
        let heartbeat = self.heartbeat(host);
        let family = self.random.pick(&[Family::V4, Family::V6]);
        let from = self.random.pick(&[2, 3, 4]);
        let tags = self.random.below(8);
        let packet = packet(family, from, ME, heartbeat::bytes(&heartbeat)).tags(&[12, 13][..tags.saturating_sub(5)]);
        let options = if family == Family::V4 && self.random.once_in(6) { 8 } else { 0 };
        let mut frame = packet.options(options).ttl(self.random.number() as u8).bytes();
        let is_valid = !self.random.once_in(5);
        if !is_valid {
            damage(&mut self.random, &mut frame);
        }
        self.sent.push((frame.clone(), is_valid));
        (frame, is_valid)
    }

    /// A heartbeat that is mostly valid. Invalid ones get a valid authentication tag as well.
    fn heartbeat(&mut self, host: &MemoryTables) -> Heartbeat {
        let random = &mut self.random;
        let from = random.pick(&[2, 2, 2, 3, 3, 4, 4, 5, ME, 0, 255]);
        let mut config = HeartbeatConfig {
            incarnation: random.pick(&[102, 102, 102, 102, 103, 104, 0]),
            boot_id: random.number(),
            key_ids: [random.pick(&[7, 7, 7, 9, 8]), 0],
            keys: [host.heartbeat_config.keys[random.pick(&[0, 0, 0, 1])]; 2],
            ..host.heartbeat_config
        };
        if config.key_ids[0] == 9 {
            config.keys = [host.heartbeat_config.keys[1]; 2];
        }
        let mut heartbeat = Heartbeat::default();
        let cluster = random.pick(&[7, 7, 7, 7, 7, 7, 8]);
        let target = random.pick(&[ME, ME, ME, ME, ME, ME, 2]);
        let tx = &host.link_tx[link(from, 0) as usize];
        let now = random.number();
        let number = (tx.sequence.load() + 1).saturating_sub(random.pick(&[0, 1, 1, 1, 2, 3, 15, 16, 17, 18]));
        let nonce = tx.nonce_base.load() + number;
        if random.once_in(2) {
            let last_requests = &mut self.last_requests[usize::from(from)];
            *last_requests += random.pick(&[1, 1, 1, 2, 0]);
            heartbeat.set_head(&config, cluster, HeartbeatKind::Request, from, target);
            heartbeat.set_sequence(*last_requests, random.number(), 0, now);
            heartbeat.set_answered_nonce(random.pick(&[nonce, nonce, nonce, 0]));
        } else {
            let boot_id = host.heartbeat_config.boot_id;
            let requester_boot_id = random.pick(&[boot_id, boot_id, boot_id, 1]);
            heartbeat.set_head(&config, cluster, HeartbeatKind::Reply, from, target);
            heartbeat.set_sequence(self.last_requests[usize::from(from)], nonce, requester_boot_id, now);
        }
        // Prefer valid values.
        let mut up_to =
            |most: usize| if random.once_in(20) { random.number() as u8 } else { random.below(most + 1) as u8 };
        let state = up_to(3);
        let health = up_to(100);
        let load = up_to(100);
        let shed = up_to(3);
        let node_status = NodeStatus {
            state,
            health,
            load,
            shed,
            is_behind: random.once_in(2),
            link_grade: random.number() as u8,
            agent_age: random.number() as u32,
        };
        let view = NodeSet { words: std::array::from_fn(|_| random.number()) };
        heartbeat.set_status(node_status, [random.number(), random.number(), random.number()], &view);
        if random.once_in(12) {
            heartbeat.words[random.below(WORDS)] ^= 1 << random.below(64);
        }
        heartbeat.seal(&config);
        heartbeat
    }
}

/// A node that sends requests to nodes 2, 3 and 4 over its first interface.
fn host() -> MemoryTables {
    let mut host = heartbeat::node(Family::V4, ME, &[2, 3, 4]);
    let node_status = NodeStatus {
        state: state::SYNCING,
        health: 77,
        load: 33,
        shed: 2,
        is_behind: true,
        link_grade: 0xa5,
        agent_age: 0,
    };
    host.local_status.node_status.store(node_status.word());
    host.local_status.applied.store(0x0102_0304_0506_0708);
    host.local_status.slots.store(u64::MAX);
    host.local_status.pools.store(1 << 63);
    host.desired.alive.set(200, true);
    host
}

/// A reply without its time, agent age, authentication tag and UDP checksum, which depend on the clock.
fn timeless(done: &Done, bytes: &[u8]) -> Vec<u8> {
    let udp = usize::from(done.context.packet.l4);
    let mut bytes = bytes.to_vec();
    for (from, len) in [(6, 2), (8 + 48, 8), (8 + 84, 4), (8 + 120, 8)] {
        bytes[udp + from..][..len].fill(0);
    }
    bytes
}

/// What was received from a peer. Times are reduced to 1 if set, since the clocks differ.
fn without_times(received: &LinkRx) -> Vec<u64> {
    let without_time = |(at, word): (usize, u64)| match at {
        3 | 16.. => u64::from(word != 0),
        // The round trip, with the number of its request.
        11 => word >> 32,
        _ => word,
    };
    words(received).into_iter().enumerate().map(without_time).collect()
}

/// Runs a frame on the host and in the kernel, and compares the results. Returns the reason.
fn compare(host: &MemoryTables, kernel: &Kernel, counted: &mut [u64], frame: &[u8], is_valid: bool) -> Reason {
    let (done, bytes) =
        run_both(host, kernel, counted, frame).unwrap_or_else(|difference| panic!("{difference}\n{frame:02x?}"));
    let reason = done.verdict.reason;
    if reason == Reason::HeartbeatReplied {
        assert_eq!(timeless(&done, &bytes), timeless(&done, &done.bytes), "{frame:02x?}");
        let payload = usize::from(done.context.packet.l4) + 8;
        let word = |at: usize| u64::from_le_bytes(bytes[payload + at * 8..][..8].try_into().expect("eight bytes"));
        let reply = Heartbeat { words: std::array::from_fn(word) };
        assert_eq!(
            reply.check(&host.heartbeat_config, 7, reply.target()),
            Ok(()),
            "the requester must accept the reply"
        );
        if is_valid {
            // This also verifies all checksums.
            assert_eq!(heartbeat_of(&bytes), reply);
        }
    } else if reason.action() != XdpAction::Drop {
        assert_eq!(bytes, done.bytes, "`{}`", reason.name());
    }
    for node in [0, 1, 2, 3, 4, 5, 255] {
        let ours = heartbeat::link_rx(host, node);
        let kernels = kernel.liveness.link_rx(NodeId(node), 0);
        assert_eq!(without_times(kernels), without_times(ours), "after {reason:?}, node {node}: {frame:02x?}");
    }
    reason
}

#[test]
#[ignore = "needs root"]
fn program_handles_heartbeats_as_host_code_does() {
    let mut reached = HashSet::new();
    for seed in 0..SEEDS {
        let host = host();
        let kernel = Kernel::load(&node::configuration(ME), &host);
        let mut source = Source { random: Random::new(seed), last_requests: [30; 256], sent: Vec::new() };
        let mut counted = vec![0; Reason::ALL.len()];
        for _ in 0..HEARTBEATS {
            let (frame, is_valid) = source.frame(&host);
            reached.insert(compare(&host, &kernel, &mut counted, &frame, is_valid).name());
            if source.random.once_in(4) {
                let peer = source.random.pick(&[2, 3, 4]);
                let tx = &host.link_tx[link(peer, 0) as usize].sequence;
                tx.store(tx.load() + 1);
                kernel.liveness.link_tx(NodeId(peer), 0).sequence.store(tx.load());
            }
            host.now.set(host.now.get() + 100_000);
        }
        for reason in Reason::ALL {
            assert_eq!(kernel.counted(*reason), counted[*reason as usize], "seed {seed}: `{}`", reason.name());
        }
        for (node, interface) in all_links() {
            let ours = &host.link_rx[link(node, interface) as usize];
            let kernels = kernel.liveness.link_rx(NodeId(node), interface);
            assert_eq!(without_times(kernels), without_times(ours), "seed {seed}: node {node}, interface {interface}");
        }
    }
    for reason in [
        Reason::HeartbeatReplied,
        Reason::HeartbeatAccepted,
        Reason::HeartbeatMalformed,
        Reason::HeartbeatBadVersion,
        Reason::HeartbeatUnknownSender,
        Reason::HeartbeatBadAuth,
        Reason::HeartbeatReplayed,
    ] {
        assert!(reached.contains(reason.name()), "no heartbeat ended with `{}`", reason.name());
    }
}
