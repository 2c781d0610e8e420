//! Delivers the checks of backends on this node over the same route that clients' packets take.
//!
//! ```text
//! request ─► as if the interface had received it ─► firewall ─► DNAT ─► server ─► NAT undone ─► raw socket
//! ```
//!
//! The requests come from this host's own address. Some firewalls drop all such packets as spoofed, which says nothing
//! about clients. So a test datagram goes first. If it does not arrive, the requests go through `lo`.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, UdpSocket};

use redirector_base::bpf::inject::Injector;
use redirector_base::net::packet::IpPacket;
use redirector_ebpf::packet::protocol;
use redirector_ebpf::tables::Path;
use redirector_tables::address::mac_bytes;
use redirector_tables::desired::checks::{CHECK_TTL, CheckedHost};

use super::packet::{self, RESPONSE_MAX, Request, Response, Secret};
use crate::backend::responses;
use crate::path_frame::{FrameAddresses, Payload, write_payload};

/// Offsets in a frame.
const ETHERTYPE_AT: usize = 12;
const IP_AT: usize = 14;

/// Three tags of VLAN 0, which keep generic XDP from balancing an injected frame: XDP parses only two tags, while the
/// kernel ignores them all.
const PRIORITY_TAGS: [[u8; 4]; 3] = [[0x81, 0, 0, 0]; 3];

/// Injects requests into this host's interfaces. The source address of a request selects the interface.
#[derive(Default)]
pub(super) struct OwnHost {
    ingresses: BTreeMap<IpAddr, Ingress>,
}

struct Ingress {
    host: CheckedHost,
    /// `None` until they can be opened. A new IPv6 address cannot be bound while it is tentative.
    sockets: Option<IngressSockets>,
    /// Whether the last test datagram has arrived.
    is_usable: bool,
}

impl OwnHost {
    /// Sets the source addresses of the requests, each with a host whose interface has it.
    pub(super) fn configure(&mut self, sources: &BTreeMap<IpAddr, &CheckedHost>) {
        self.ingresses.retain(|source, ingress| sources.get(source) == Some(&&ingress.host));
        for (&source, &host) in sources {
            self.ingresses.entry(source).or_insert_with(|| Ingress {
                host: host.clone(),
                sockets: None,
                is_usable: true,
            });
        }
    }

    /// Delivers frames through their interfaces. Returns those that must go through `lo`.
    pub(super) fn deliver(&mut self, frames: &[Vec<u8>], secret: Secret) -> Vec<Vec<u8>> {
        let mut undelivered = frames.to_vec();
        for (&source, ingress) in &mut self.ingresses {
            if undelivered.iter().any(|frame| has_source(frame, source))
                && let Some(sockets) = ingress.usable_sockets(source, secret)
            {
                undelivered.retain(|frame| !has_source(frame, source) || sockets.inject(frame).is_err());
            }
        }
        undelivered
    }

    /// Returns the responses that have arrived, with the addresses that a client would see.
    pub(super) fn responses(&self, secret: Secret) -> Vec<Response> {
        let mut responses = Vec::new();
        let mut buffer = [0; RESPONSE_MAX];
        for (&target, ingress) in &self.ingresses {
            for (protocol, socket) in ingress.sockets.iter().flat_map(|sockets| &sockets.responses) {
                while let Ok((length, sender)) = socket.recv_from(&mut buffer) {
                    let bytes = &buffer[..length];
                    let packet = match target {
                        IpAddr::V4(_) => IpPacket::read(bytes),
                        IpAddr::V6(_) => Some(IpPacket {
                            source: sender.ip(),
                            target,
                            protocol: *protocol,
                            identification: 0,
                            bytes,
                        }),
                    };
                    responses.extend(packet.and_then(|packet| packet::response(&packet, secret)));
                }
            }
        }
        responses
    }
}

fn has_source(frame: &[u8], source: IpAddr) -> bool {
    frame.get(IP_AT..).and_then(IpPacket::read).is_some_and(|packet| packet.source == source)
}

impl Ingress {
    /// Returns the sockets if a test datagram arrives through the interface. Logs the fallback to `lo` once.
    fn usable_sockets(&mut self, source: IpAddr, secret: Secret) -> Option<&IngressSockets> {
        let result = match &self.sockets {
            Some(sockets) => sockets.test(),
            None => IngressSockets::open(&self.host, source, secret).and_then(|new| self.sockets.insert(new).test()),
        };
        let was_usable = std::mem::replace(&mut self.is_usable, result.is_ok());
        if was_usable && let Err(error) = result {
            tracing::info!(interface = self.host.interface, %source, %error, "checking this node's backends through lo");
        }
        self.sockets.as_ref().filter(|_| self.is_usable)
    }
}

struct IngressSockets {
    injector: Injector,
    mac: [u8; 6],
    /// Raw sockets, by their protocol. `UdpSocket` has the safe `recv_from` that `Socket` lacks.
    responses: BTreeMap<u8, UdpSocket>,
    /// Receives the test datagram.
    tester: UdpSocket,
    /// Has the port that the test datagram comes from.
    test_peer: UdpSocket,
    test_frame: Vec<u8>,
}

impl IngressSockets {
    fn open(host: &CheckedHost, source: IpAddr, secret: Secret) -> io::Result<Self> {
        let mut responses = BTreeMap::new();
        for protocol in [protocol::TCP, if source.is_ipv4() { protocol::ICMP } else { protocol::ICMPV6 }] {
            responses.insert(protocol, responses::raw_socket(source, protocol, secret.ports())?.into());
        }

        let tester = UdpSocket::bind((source, 0))?;
        let test_peer = UdpSocket::bind((source, 0))?;
        test_peer.connect(tester.local_addr()?)?;
        test_peer.set_nonblocking(true)?;
        tester.connect(test_peer.local_addr()?)?;
        tester.set_nonblocking(true)?;
        let bytes = &packet::header(Request::Datagram, test_peer.local_addr()?.port(), tester.local_addr()?.port(), 0);
        let payload = Payload { ttl: CHECK_TTL, ..Payload::new(protocol::UDP, bytes) };
        let mut test_frame = Vec::new();
        write_payload(&mut test_frame, &FrameAddresses::over(&Path::default(), host.mac, source, source), &payload);

        Ok(Self {
            injector: Injector::load(host.ifindex)?,
            mac: mac_bytes(host.mac),
            responses,
            tester,
            test_peer,
            test_frame,
        })
    }

    /// Checks that the interface accepts packets from this host's address.
    fn test(&self) -> io::Result<()> {
        // Send in the other direction first. A stateful firewall then accepts the test datagram as a reply.
        self.tester.send(&[])?;
        while self.test_peer.recv(&mut [0]).is_ok() {}
        self.inject(&self.test_frame)?;
        // If another CPU delivers the datagram too late for this test, it counts for the next one.
        match std::iter::from_fn(|| self.tester.recv(&mut [0]).ok()).count() {
            0 => Err(io::Error::other("the interface drops packets from this host's own address")),
            _ => Ok(()),
        }
    }

    fn inject(&self, frame: &[u8]) -> io::Result<()> {
        self.injector.inject(&[&self.mac, &self.mac, PRIORITY_TAGS.as_flattened(), &frame[ETHERTYPE_AT..]].concat())
    }
}
