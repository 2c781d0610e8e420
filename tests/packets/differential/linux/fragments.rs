//! Fragmented requests of honest and hostile clients, with a real reassembly behind each system.
//!
//! - A datagram at the backend has only the data of the client whose source port it has.
//! - An honest client's datagram arrives if it does through Linux.
//!
//! Hostile clients know the identifications that the backend has seen. A run takes less virtual time than a backend
//! keeps a fragment.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::time::Duration;

use fixtures::packet::{Extension, Packet, raw, udp_between};
use fixtures::random::Random;
use redirector_ebpf::packet::protocol::{DESTINATION, FRAGMENT, UDP};

use super::backend::Backend;
use super::masquerade::Masquerade;
use super::redirector::Redirector;
use super::{BACKEND, BACKEND6, DELIVERED_MIN, TABLE_SIZES, VIP, VIP6, check_seeds};

const ETHERNET_LEN: usize = 14;
const ROUNDS: u32 = 600;
const HONEST: [u8; 3] = [1, 2, 3];
const HOSTILE: [u8; 3] = [4, 5, 6];
const PACKET_INTERVAL: Duration = Duration::from_micros(100);

/// Bytes in the fragments of a datagram. All datagrams have this length, so that their fragments fit each other.
const LENGTH: usize = 96;

/// Returns the bytes that fill a client's datagrams. Their sum is zero, so that no checksum hides a mix.
fn mark(client: u8) -> [u8; 4] {
    [client, client, !client, !client]
}

/// A fragment's identification before and after Redirector.
#[derive(Clone, Copy)]
struct Mapping {
    original: u32,
    translated: u32,
}

struct Network {
    vip: SocketAddr,
    redirector: Redirector,
    backend: Backend,
    linux: Masquerade,
    linux_backend: Backend,
    random: Random,
    /// The client of each source port.
    owners: HashMap<u16, u8>,
    /// The last mapping of each client.
    mappings: HashMap<u8, Mapping>,
    delivered_by_both: usize,
    /// The cases of each kind of failure.
    failures: BTreeMap<&'static str, Vec<String>>,
}

impl Network {
    fn new(seed: u64, vip: SocketAddr, backend: SocketAddr) -> Self {
        Self {
            vip,
            redirector: Redirector::new(TABLE_SIZES[0]),
            backend: Backend::new(backend),
            linux: Masquerade::new(),
            linux_backend: Backend::new(backend),
            random: Random::new(seed),
            owners: HashMap::new(),
            mappings: HashMap::new(),
            delivered_by_both: 0,
            failures: BTreeMap::new(),
        }
    }

    fn run(&mut self) {
        // These datagrams show each client's source port and mapping.
        for client in [HONEST, HOSTILE].concat() {
            for frame in self.datagram(client, LENGTH).fragments(0, LENGTH / 2) {
                self.send(client, &frame);
            }
        }
        (1..ROUNDS).for_each(|id| self.round(id));

        // Brute force defeats any mapping to 16 bits, also a counter.
        if self.vip.is_ipv4() {
            let datagram = self.datagram(HOSTILE[0], LENGTH);
            for id in 0..1 << 16 {
                self.send(HOSTILE[0], &datagram.fragments(id, LENGTH / 2)[0]);
            }
        }
        (ROUNDS..2 * ROUNDS).for_each(|id| self.round(id));

        if self.delivered_by_both < DELIVERED_MIN {
            self.report("too few datagrams", format!("{} were delivered", self.delivered_by_both));
        }
    }

    /// Sends an honest client's datagram, with hostile fragments around and between its own.
    fn round(&mut self, id: u32) {
        let victim = self.random.pick(&HONEST);
        let size = self.fragment_size();
        let mut frames = self.datagram(victim, LENGTH).fragments(id, size);
        if self.random.once_in(5) {
            frames.remove(self.random.below(frames.len()));
        }
        let attacker = self.random.pick(&HOSTILE);
        let hostile_id = self.guess_id(attacker, victim, id);
        let mut sequence: Vec<_> = frames.into_iter().map(|frame| (victim, frame)).collect();
        for frame in self.hostile_fragments(attacker, hostile_id) {
            sequence.insert(self.random.below(sequence.len() + 1), (attacker, frame));
        }

        for (client, frame) in sequence {
            let is_delivered = self.send(client, &frame);
            if self.send_to_linux(&frame) && client == victim {
                if is_delivered {
                    self.delivered_by_both += 1;
                } else {
                    self.report("lost", format!("datagram {id} of client {victim}: {}", self.redirector.last_reason()));
                }
            }
        }
    }

    /// Returns an identification that meets the victim's `id` if a NAT keeps, masks or counts identifications.
    fn guess_id(&mut self, attacker: u8, victim: u8, id: u32) -> u32 {
        let mask = |client| self.mappings[&client].original ^ self.mappings[&client].translated;
        let target = self.random.pick(&[id, id ^ mask(victim), self.mappings[&victim].translated.wrapping_add(1)]);
        self.random.pick(&[target, target ^ mask(attacker)])
    }

    /// Returns some fragments of two cuts of a datagram. So they may overlap, repeat, or lack the head or the tail.
    fn hostile_fragments(&mut self, client: u8, id: u32) -> Vec<Vec<u8>> {
        // A header behind the fragment header repeats the identification, so that a NAT may translate the wrong one.
        let decoy = |start: [u8; 4]| [start, id.to_be_bytes()].concat();
        let (protocol, header) = match self.random.below(6) {
            0 if self.vip.is_ipv6() => (FRAGMENT, decoy([UDP, 0, 0, self.random.pick(&[0, 1])])),
            // Receivers skip option 0x1e (RFC 4727).
            1 if self.vip.is_ipv6() => (DESTINATION, decoy([UDP, 0, 0x1e, 4])),
            _ => (UDP, Vec::new()),
        };
        let datagram = self.datagram(client, LENGTH - header.len());
        let mut udp = datagram.ip_bytes().split_off(if self.vip.is_ipv4() { 20 } else { 40 });
        let checksum = self.random.pick(&[[udp[6], udp[7]], [0, 0], [!udp[6], udp[7]]]);
        udp[6..8].copy_from_slice(&checksum);

        let mut packet = raw(datagram.src, datagram.dst, protocol, [header, udp].concat());
        if self.random.once_in(4) {
            let extension = self.random.pick(&[Extension::HopByHop, Extension::Destination(0), Extension::Routing(0)]);
            packet = packet.options(4).extensions(&[extension]);
        }
        let mut frames = packet.fragments(id, self.fragment_size());
        frames.extend(packet.fragments(id, self.fragment_size()));
        frames.retain(|_| self.random.once_in(2));
        frames
    }

    fn fragment_size(&mut self) -> usize {
        LENGTH / self.random.pick(&[2, 2, 2, 3, 4])
    }

    /// Returns a client's datagram. `len` includes the UDP header.
    fn datagram(&self, client: u8, len: usize) -> Packet {
        let source = match self.vip {
            SocketAddr::V4(_) => ([100, 64, client, 1], 40_000).into(),
            SocketAddr::V6(_) => ([0x3fff, client.into(), 0, 0, 0, 0, 0, 1], 40_000).into(),
        };
        Packet { payload: mark(client).repeat((len - 8) / 4), ..udp_between(source, self.vip) }
    }

    /// Sends a fragment through Redirector. Returns whether the backend has got a datagram.
    fn send(&mut self, client: u8, frame: &[u8]) -> bool {
        self.redirector.advance(PACKET_INTERVAL);
        let Some(sent) = self.redirector.send_frame(frame) else { return false };
        if let (Some(original), Some(translated)) = (identification(frame), identification(&sent)) {
            self.mappings.insert(client, Mapping { original, translated });
        }

        let Some((port, data)) = self.backend.receive(&sent[ETHERNET_LEN..]) else { return false };
        let owner = *self.owners.entry(port).or_insert(client);
        if data.chunks(4).any(|bytes| bytes != mark(owner)) {
            let kind = if HOSTILE.contains(&owner) { "leak" } else { "injection" };
            self.report(kind, format!("the port of client {owner} has sent {data:02x?}"));
        }
        true
    }

    /// Sends a fragment through Linux. Returns whether its backend has got a datagram.
    fn send_to_linux(&mut self, frame: &[u8]) -> bool {
        let forwarded = self.linux.request_bytes(&frame[ETHERNET_LEN..]);
        forwarded.iter().any(|packet| self.linux_backend.receive(packet).is_some())
    }

    fn report(&mut self, kind: &'static str, details: String) {
        self.failures.entry(kind).or_default().push(details);
    }
}

/// Returns the identification of a fragment without options or other extension headers.
fn identification(frame: &[u8]) -> Option<u32> {
    let ip = &frame[ETHERNET_LEN..];
    match ip[0] {
        0x45 => Some(u32::from_be_bytes([0, 0, ip[4], ip[5]])),
        0x60 if ip[6] == FRAGMENT && ip[40] == UDP => Some(u32::from_be_bytes([ip[44], ip[45], ip[46], ip[47]])),
        _ => None,
    }
}

#[test]
#[ignore = "needs root"]
fn fragments_of_different_clients_never_meet_at_a_backend() {
    check_seeds(|seed| {
        let mut failures = Vec::new();
        for (vip, backend) in [(VIP, BACKEND), (VIP6, BACKEND6)] {
            let mut network = Network::new(seed, vip, backend);
            network.run();
            for (kind, cases) in network.failures {
                failures.push(format!("seed {seed}, {vip}: {kind}, {} times. First: {}", cases.len(), cases[0]));
            }
        }
        failures
    });
}
