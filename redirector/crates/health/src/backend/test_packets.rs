//! Sends test packets through the attached XDP program, to find out whether this node's data plane forwards.
//!
//! ```text
//! SYN to a VIP ─► XDP, with the node's maps ─► its frame, on the wire ─► (owner ─►) backend ─ SYN-ACK ─► packet socket
//! ```
//!
//! `BPF_PROG_TEST_RUN` runs the program for each packet, and returns the frame that it would send. L4 checks cannot
//! replace this test: the agent builds their frames itself, so they bypass the program.

use std::collections::BTreeMap;
use std::io::{self, Read as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use aya::programs::{TestRun as _, TestRunOptions, Xdp};
use etherparse::{TcpHeader, TcpHeaderSlice, UdpHeader};
use redirector_base::clock::TimeExt as _;
use redirector_base::net::packet::IpPacket;
use redirector_base::net::packet_socket::PacketSocket;
use redirector_base::net::reserved_port::{BLOCK, ReservedPorts};
use redirector_config::{Config, Protocol};
use redirector_dataplane::program::attach;
use redirector_ebpf::packet::protocol;
use redirector_policy::upgrade::{Reach, Reaches};
use redirector_tables::address::mac_word;
use redirector_tables::desired::interfaces::nic;
use redirector_tables::desired::{DesiredTables, HostInterface};
use redirector_types::time::Time;
use socket2::Socket;

use super::responses::{self, Ports};
use crate::path_frame::{FrameAddresses, Payload, write_payload};

/// Most services of one protocol, address family, tracking and mode that get test packets.
const SERVICES_PER_KIND: usize = 3;

/// How long backends may take to respond, and how often the responses are read.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);
const POLL: Duration = Duration::from_millis(5);

/// Greatest length of a frame or a response that is read.
const FRAME_MAX: usize = 256;

/// The source of the frames. It is locally administered, and no node has it.
const CLIENT_MAC: [u8; 6] = [0x02, 0x72, 0x64, 0x74, 0x65, 0x73];

/// The clients if this node has no address of the family (RFC 5737, RFC 3849). Their packets stay off the wire.
const CLIENT4: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 254));
const CLIENT6: IpAddr = IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 0xfffe));

/// Return values of an XDP program.
const XDP_PASS: u32 = 2;
const XDP_TX: u32 = 3;
const XDP_REDIRECT: u32 = 4;

/// Test packets for some services of each kind.
#[derive(Clone, Debug)]
pub struct PacketTest {
    directory: PathBuf,
    /// The interface whose program gets the packets.
    ingress: (String, HostInterface),
    interfaces: Vec<HostInterface>,
    services: Vec<TestedService>,
}

#[derive(Clone, Debug)]
struct TestedService {
    name: String,
    target: SocketAddr,
    is_tcp: bool,
    /// An address of this node, at which it gets the responses.
    source: Option<IpAddr>,
    /// Whether a backend on this node serves its VIP. Then the hash decides whether a packet leaves the node.
    is_local: bool,
}

/// One test packet, and how far it has come.
struct Packet<'a> {
    service: &'a TestedService,
    port: u16,
    sequence: u32,
    reach: Reach,
}

impl Packet<'_> {
    /// Returns whether it goes on the wire when XDP sends it.
    fn expects_response(&self) -> bool {
        self.service.is_tcp && self.service.source.is_some()
    }
}

impl PacketTest {
    /// Chooses the services. `directory` has the pins. Returns `None` if the node has no interface.
    pub fn new(config: &Config, desired: &DesiredTables, directory: &Path) -> Option<Self> {
        let links = &desired.host_interfaces;
        let first = nic(links, config.first_interface());
        let ingress = (first.to_owned(), links.get(first)?.clone());

        // The configured interfaces, and the NICs below those that are VLANs.
        let names = config.interfaces.iter().map(|one| one.name.as_str());
        let names = names.clone().chain(names.map(|name| nic(links, name)));
        let interfaces: Vec<HostInterface> = names.filter_map(|name| links.get(name)).cloned().collect();

        let modes: BTreeMap<&String, u8> = config.pools.iter().map(|pool| (&pool.name, pool.mode as u8)).collect();
        let mut counts = BTreeMap::new();
        let mut services = Vec::new();
        for service in config.services.iter().filter(|service| service.protocol != Protocol::Icmp) {
            let vip = service.vip.address();
            let is_tcp = service.protocol == Protocol::Tcp;
            let kind = (is_tcp, vip.is_ipv6(), service.stateful, modes.get(&service.pool).copied());
            let count: &mut usize = counts.entry(kind).or_default();
            *count += 1;
            if *count <= SERVICES_PER_KIND {
                let port = service.ports.first().map_or(1, |range| range.first.max(1));
                let mut addresses = interfaces.iter().flat_map(|interface| &interface.addresses).copied();
                services.push(TestedService {
                    name: service.name.clone(),
                    target: SocketAddr::new(vip, port),
                    is_tcp,
                    source: addresses.find(|address| is_source_for(*address, vip)),
                    is_local: desired.vips.get(&service.vip).is_some_and(|vip| vip.is_local != 0),
                });
            }
        }
        Some(Self { directory: directory.to_owned(), ingress, interfaces, services })
    }

    /// Sends `count` packets of different flows to each service, at most [`BLOCK`]. It blocks until the responses
    /// arrive.
    pub fn run(&self, count: u16) -> io::Result<Reaches> {
        let program = attach::attached_program(&self.directory, &self.ingress.0)?;
        let ports = ReservedPorts::reserve()?;
        let sockets = responses::sockets(Ports { value: ports.first, mask: !(BLOCK - 1) }, FRAME_MAX as u32)?;

        let mut packets = Vec::new();
        let mut sequence = getrandom::u32()?;
        for service in &self.services {
            for offset in 0..count.min(BLOCK) {
                sequence = sequence.wrapping_add(1 << 16);
                packets.push(Packet { service, port: ports.first + offset, sequence, reach: Reach::Dropped });
            }
        }
        for packet in &mut packets {
            packet.reach = self.send(&program, packet, &request(packet))?;
        }
        read_responses(&sockets, &mut packets);

        let mut reaches = Reaches::new();
        for packet in &packets {
            if packet.reach >= Reach::Sent && packet.expects_response() {
                // It ends the half-open connection, so the server never sees it.
                let reset = TcpHeader { rst: true, ..tcp_header(packet, packet.sequence.wrapping_add(1)) };
                self.send(&program, packet, &reset.to_bytes())?;
            }
            let best = if packet.service.is_local { Reach::Passed } else { Reach::Answered };
            let worst = reaches.entry(packet.service.name.clone()).or_insert(best);
            *worst = packet.reach.min(*worst);
        }
        Ok(reaches)
    }

    /// Runs the program for a packet with this transport header, and sends the resulting frame.
    fn send(&self, program: &Xdp, packet: &Packet<'_>, header: &[u8]) -> io::Result<Reach> {
        let frame = self.frame(packet.service, header);
        let mut output = [0; FRAME_MAX];
        let options = TestRunOptions { data_in: Some(&frame), data_out: Some(&mut output), ..Default::default() };
        let result = program.test_run(options).map_err(io::Error::other)?;
        let sent = &output[..FRAME_MAX.min(result.data_size_out as usize)];
        match result.return_value {
            XDP_PASS => return Ok(Reach::Passed),
            // A frame back to the client is a reset or an ICMP error.
            XDP_TX | XDP_REDIRECT if !sent.starts_with(&CLIENT_MAC) => {}
            _ => return Ok(Reach::Dropped),
        }

        // The source MAC address identifies the egress NIC. Skip VLAN interfaces: the frame has its tag already.
        let source = sent.get(6..).and_then(<[u8]>::first_chunk).map_or(0, |mac| mac_word(*mac));
        let mut nics = self.interfaces.iter().filter(|one| one.vlan.is_none());
        let Some(egress) = nics.find(|one| mac_word(one.mac) == source) else { return Ok(Reach::Dropped) };
        if packet.expects_response() {
            PacketSocket::open(egress.index)?.send(&mut [sent.to_vec()]);
        }
        Ok(Reach::Sent)
    }

    fn frame(&self, service: &TestedService, header: &[u8]) -> Vec<u8> {
        let target = service.target.ip();
        let source = service.source.unwrap_or(if target.is_ipv4() { CLIENT4 } else { CLIENT6 });
        let target_mac = self.ingress.1.mac;
        let addresses = FrameAddresses {
            source_mac: CLIENT_MAC,
            target_mac,
            vlan: 0,
            source,
            target,
            tunnel: None,
            is_for_node: false,
        };
        let payload = Payload::new(if service.is_tcp { protocol::TCP } else { protocol::UDP }, header);
        let mut frame = Vec::new();
        write_payload(&mut frame, &addresses, &payload);
        frame
    }
}

fn is_source_for(address: IpAddr, vip: IpAddr) -> bool {
    match address {
        IpAddr::V4(_) => vip.is_ipv4(),
        IpAddr::V6(address) => vip.is_ipv6() && !address.is_unicast_link_local(),
    }
}

fn tcp_header(packet: &Packet<'_>, sequence: u32) -> TcpHeader {
    TcpHeader::new(packet.port, packet.service.target.port(), sequence, u16::MAX)
}

/// Returns the header of a SYN, or of an empty datagram.
fn request(packet: &Packet<'_>) -> Vec<u8> {
    if packet.service.is_tcp {
        return TcpHeader { syn: true, ..tcp_header(packet, packet.sequence) }.to_bytes().to_vec();
    }
    let source_port = packet.port;
    let destination_port = packet.service.target.port();
    UdpHeader { source_port, destination_port, length: UdpHeader::LEN_U16, checksum: 0 }.to_bytes().to_vec()
}

/// Waits until all SYNs on the wire have a SYN-ACK, or the time is over.
fn read_responses(sockets: &[Socket], packets: &mut [Packet<'_>]) {
    let deadline = Time::now() + RESPONSE_TIMEOUT;
    let mut buffer = [0; FRAME_MAX];
    while packets.iter().any(|one| one.reach == Reach::Sent && one.expects_response()) && Time::now() < deadline {
        thread::sleep(POLL);
        for mut socket in sockets {
            while let Ok(length) = socket.read(&mut buffer) {
                let answered = accepted_sequence(&buffer[..length]);
                if let Some(packet) = packets.iter_mut().find(|packet| Some(packet.sequence) == answered) {
                    packet.reach = Reach::Answered;
                }
            }
        }
    }
}

/// Returns the sequence number of the SYN that a packet accepts.
fn accepted_sequence(packet: &[u8]) -> Option<u32> {
    let packet = IpPacket::read(packet).filter(|packet| packet.protocol == protocol::TCP)?;
    let tcp = TcpHeaderSlice::from_slice(packet.bytes).ok()?;
    (tcp.syn() && tcp.ack()).then(|| tcp.acknowledgment_number().wrapping_sub(1))
}
