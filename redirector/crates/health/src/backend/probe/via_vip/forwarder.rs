//! Forwards the packets of probes to VIPs: from the TUN interface of their network namespace onto the path to a
//! backend, and the responses back into the namespace.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read, Write as _};
use std::net::SocketAddr;
use std::os::fd::AsRawFd;
use std::sync::Arc;

use parking_lot::Mutex;
use redirector_base::net::packet::{IpPacket, port};
use redirector_base::net::packet_socket::PacketSocket;
use redirector_base::net::socket::register;
use redirector_dataplane::maps::Table;
use redirector_ebpf::packet::protocol;
use socket2::Socket;
use tokio::io::unix::AsyncFd;

use crate::path_frame::{FrameAddresses, checksum, checksum_offset, next_hop_mac, write_packet};

/// The largest packet. The kernel merges segments of TCP.
const PACKET_MAX: usize = 64 << 10;

/// Where the packets from a port of this node go.
pub(super) struct Route {
    pub(super) vip: SocketAddr,
    /// The path. The next hop's MAC address is missing.
    pub(super) addresses: FrameAddresses,
    /// The next hop, as its index in `NEIGHBOURS`.
    pub(super) neighbour: u32,
    pub(super) socket: Arc<PacketSocket>,
}

pub(super) struct Forwarder {
    /// The interface of the namespace.
    interface: AsyncFd<File>,
    neighbours: Table<u64>,
    /// Routes by the port of this node.
    pub(super) routes: Mutex<HashMap<u16, Route>>,
}

impl Forwarder {
    /// Creates a forwarder without routes. It must be called within a tokio runtime.
    pub(super) fn new(interface: File, neighbours: Table<u64>) -> io::Result<Self> {
        let interface = register(interface)?;
        Ok(Self { interface, neighbours, routes: Mutex::default() })
    }

    /// Sends all packets of the namespace.
    pub(super) async fn send_all(&self) {
        let mut frame = Vec::new();
        read_all(&self.interface, |packet| self.send(packet, &mut frame)).await;
    }

    /// Passes all responses to the namespace.
    pub(super) async fn receive_all(&self, responses: &AsyncFd<Socket>) {
        read_all(responses, |packet| self.receive(packet)).await;
    }

    /// Sends a packet over its path. Returns `None` if it has none.
    fn send(&self, packet: &[u8], frame: &mut Vec<u8>) -> Option<()> {
        let source = port(IpPacket::read(packet)?.bytes, 0)?;
        let routes = self.routes.lock();
        let route = routes.get(&source)?;
        // Without its MAC address, the next hop does not get clients' packets, either.
        let target_mac = next_hop_mac(&self.neighbours, route.neighbour)?;
        let addresses = FrameAddresses { target_mac, ..route.addresses };
        write_packet(frame, &addresses, packet).then(|| route.socket.send(std::slice::from_mut(frame)))?;
        Some(())
    }

    /// Passes a response to the namespace. Returns `None` if it is for something else.
    fn receive(&self, packet: &mut [u8]) -> Option<()> {
        let packet = without_padding(packet)?;
        let ip = IpPacket::read(packet)?;
        let (own, vip) = match ip.protocol {
            protocol::TCP | protocol::UDP => (port(ip.bytes, 2)?, SocketAddr::new(ip.source, port(ip.bytes, 0)?)),
            _ => {
                // An ICMP error quotes the probe's own packet.
                let quoted = IpPacket::read(ip.bytes.get(8..)?)?;
                (port(quoted.bytes, 0)?, SocketAddr::new(quoted.target, port(quoted.bytes, 2)?))
            }
        };
        self.routes.lock().get(&own).filter(|route| route.vip == vip)?;
        finish_checksum(packet)?;
        // A packet that the kernel does not accept counts as lost.
        self.interface.get_ref().write(packet).ok().map(drop)
    }
}

/// Handles all packets, as long as the runtime runs. Those that belong to no probe are ignored.
async fn read_all<T: AsRawFd>(from: &AsyncFd<T>, mut handle: impl FnMut(&mut [u8]) -> Option<()>)
where
    for<'a> &'a T: Read,
{
    let mut buffer = vec![0; PACKET_MAX];
    while let Ok(mut ready) = from.readable().await {
        match from.get_ref().read(&mut buffer) {
            Ok(length) => _ = handle(&mut buffer[..length]),
            Err(_) => ready.clear_ready(),
        }
    }
}

/// Returns a packet without the bytes that fill up a short frame.
fn without_padding(packet: &mut [u8]) -> Option<&mut [u8]> {
    // IPv4 has the total length at byte 2. IPv6 has the length without its header at byte 4.
    let length = match packet.first()? >> 4 {
        4 => usize::from(port(packet, 2)?),
        _ => usize::from(port(packet, 4)?) + 40,
    };
    packet.get_mut(..length)
}

/// Computes the checksum of TCP or UDP. The kernel leaves it unfinished in merged segments, and in packets from the
/// same machine.
fn finish_checksum(packet: &mut [u8]) -> Option<()> {
    let (start, addresses) = match packet.first()? >> 4 {
        4 => (usize::from(packet[0] & 0xf) * 4, 12..20),
        _ => (40, 8..40),
    };
    let protocol = IpPacket::read(packet)?.protocol;
    if !matches!(protocol, protocol::TCP | protocol::UDP) {
        return Some(());
    }
    let at = start + checksum_offset(protocol);
    packet.get_mut(at..at + 2)?.fill(0);
    let sum = checksum(&packet[addresses], protocol, &packet[start..]);
    packet[at..at + 2].copy_from_slice(&sum);
    Some(())
}
