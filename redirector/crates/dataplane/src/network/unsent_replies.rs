//! Sends the replies for which XDP has no next hop: resets, ICMP errors, and translated replies of backends.
//!
//! ```text
//! XDP ─ UNSENT_REPLIES ─► thread ─ raw socket ─► the kernel routes the packet, and resolves its next hop
//! ```
//!
//! They leave as packets of this host. So they need no forwarding, and only the firewall's output rules apply.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::{Context as _, Result};
use aya::maps::{Map, MapData, RingBuf};
use parking_lot::Mutex;
use redirector_base::clock::{TimeExt as _, timespec};
use redirector_base::net::packet::{IpPacket, port};
use redirector_base::worker;
use redirector_ebpf::packet::checksum::fold;
use redirector_ebpf::packet::protocol;
use redirector_types::time::Time;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::net::sockopt::set_socket_send_buffer_size_force;
use socket2::{Domain, Protocol, Socket, Type};

/// Older replies were queued while no agent ran. They are dropped, since their clients have retransmitted.
const AGE_MAX: Duration = Duration::from_secs(3);

/// How often an idle thread checks whether the agent has ended.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);

/// Packets stay in the buffer while their next hop is resolved. It is large, so dead clients do not block the others.
const SEND_BUFFER_BYTES: usize = 8 << 20;

/// The host's configuration has stopped a reply.
#[derive(Clone, Copy, Debug)]
pub struct Rejection {
    pub at: Time,
    pub vip: IpAddr,
    pub client: IpAddr,
    pub cause: RejectionCause,
}

/// Why the kernel has not sent a reply.
#[derive(Clone, Copy, Debug)]
pub enum RejectionCause {
    /// A rule of the output chain drops it.
    Firewall,
    /// No route leads to the client.
    NoRoute,
}

/// Handle of the thread. Dropping it ends the thread.
pub struct ReplySender(Arc<Mutex<Option<Rejection>>>);

impl ReplySender {
    /// Starts the thread for the data plane with these pins.
    pub fn start(directory: &Path) -> Result<Self> {
        let map = MapData::from_pin(directory.join("UNSENT_REPLIES"));
        let ring = map.and_then(|map| RingBuf::try_from(Map::RingBuf(map))).context("cannot open UNSENT_REPLIES")?;
        let rejection = Arc::default();
        let shared = Arc::downgrade(&rejection);
        worker::spawn("replies", move || run(ring, &shared)).context("cannot start the thread for replies")?;
        Ok(Self(rejection))
    }

    /// Returns the last rejection, unless a later reply of its VIP was sent.
    pub fn rejection(&self) -> Option<Rejection> {
        *self.0.lock()
    }
}

fn run(mut ring: RingBuf<MapData>, rejection: &Weak<Mutex<Option<Rejection>>>) {
    let mut sockets = RawSockets::default();
    while let Some(rejection) = rejection.upgrade() {
        while let Some(record) = ring.next() {
            let Some(mut packet) = recent_packet(&record) else { continue };
            let Some(IpPacket { source: vip, target: client, .. }) = IpPacket::read(&packet) else { continue };
            // A forged request must not make this host send to its own loopback, or to a group.
            if client.is_loopback() || client.is_unspecified() || client.is_multicast() {
                continue;
            }
            finish_checksum(&mut packet);

            let result = sockets.send(&packet, vip, client);
            let mut rejection = rejection.lock();
            let rejected = |cause| Some(Rejection { at: Time::now(), vip, client, cause });
            match result {
                Ok(()) => *rejection = rejection.filter(|last| last.vip != vip),
                Err(error) => match error.raw_os_error() {
                    Some(libc::EPERM) => *rejection = rejected(RejectionCause::Firewall),
                    Some(libc::ENETUNREACH) => *rejection = rejected(RejectionCause::NoRoute),
                    _ => tracing::debug!(%vip, %client, %error, "cannot send a reply"),
                },
            }
        }
        // An interrupted poll is harmless: the loop checks the ring again.
        let _ = poll(&mut [PollFd::new(&ring, PollFlags::IN)], Some(&timespec(IDLE_INTERVAL)));
    }
}

/// Returns the IP packet of a record without the frame's padding, unless the record is too old.
fn recent_packet(record: &[u8]) -> Option<Vec<u8>> {
    let (time, frame) = record.split_first_chunk()?;
    if Time::from_nanos(u64::from_ne_bytes(*time)).elapsed() > AGE_MAX {
        return None;
    }
    // Skip the Ethernet header and any VLAN tags. `port` reads any 16-bit field: here EtherType and IP length.
    let mut l3 = 14;
    let length = loop {
        match i32::from(port(frame, l3 - 2)?) {
            libc::ETH_P_IP => break usize::from(port(frame, l3 + 2)?),
            libc::ETH_P_IPV6 => break 40 + usize::from(port(frame, l3 + 4)?),
            libc::ETH_P_8021Q | libc::ETH_P_8021AD => l3 += 4,
            _ => return None,
        }
    };
    frame.get(l3..l3 + length).map(<[u8]>::to_vec)
}

/// Finishes a checksum that a virtual backend has left to its NIC. The field then holds the sum of the pseudo-header.
fn finish_checksum(packet: &mut [u8]) {
    /// The flag "more fragments" and the offset of IPv4.
    const FRAGMENT_BITS: u16 = 0x3fff;

    let Some(ip) = IpPacket::read(packet) else { return };
    let checksum_offset = match ip.protocol {
        protocol::TCP => 16,
        protocol::UDP => 6,
        _ => return,
    };
    let addresses = match ip.source {
        IpAddr::V4(_) if port(packet, 6).is_some_and(|bits| bits & FRAGMENT_BITS != 0) => return,
        IpAddr::V4(_) => &packet[12..20],
        IpAddr::V6(_) => &packet[8..40],
    };
    let pseudo_header = sum(addresses) + u32::from(ip.protocol) + ip.bytes.len() as u32;
    if port(ip.bytes, checksum_offset) != Some(fold(pseudo_header)) {
        return;
    }

    // For UDP, 0 means that there is no checksum.
    let checksum = match !fold(sum(ip.bytes)) {
        0 => 0xffff,
        checksum => checksum,
    };
    let at = packet.len() - ip.bytes.len() + checksum_offset;
    packet[at..at + 2].copy_from_slice(&checksum.to_be_bytes());
}

/// Adds up 16-bit words (RFC 1071).
fn sum(bytes: &[u8]) -> u32 {
    bytes.chunks(2).map(|pair| u32::from(u16::from_be_bytes([pair[0], pair.get(1).copied().unwrap_or(0)]))).sum()
}

/// Sockets for whole IP packets. Each is opened at its first use, since a host may lack IPv6.
#[derive(Default)]
struct RawSockets {
    v4: Option<Socket>,
    v6: Option<Socket>,
}

impl RawSockets {
    fn send(&mut self, packet: &[u8], source: IpAddr, target: IpAddr) -> io::Result<()> {
        let place = if source.is_ipv4() { &mut self.v4 } else { &mut self.v6 };
        let source = SocketAddr::new(source, 0);
        let socket = match place {
            Some(socket) => socket,
            None => place.insert(open(source)?),
        };
        // Routing rules select by the socket's address, not by the packet's. A raw socket can bind many times.
        socket.bind(&source.into())?;
        socket.send_to(packet, &SocketAddr::new(target, 0).into()).map(drop)
    }
}

fn open(like: SocketAddr) -> io::Result<Socket> {
    let protocol = Protocol::from(libc::IPPROTO_RAW);
    let socket = Socket::new(Domain::for_address(like), Type::RAW.nonblocking(), Some(protocol))?;
    match like {
        SocketAddr::V4(_) => socket.set_freebind_v4(true)?,
        SocketAddr::V6(_) => socket.set_freebind_v6(true)?,
    }
    // The default buffer works too, for fewer packets.
    let _ = set_socket_send_buffer_size_force(&socket, SEND_BUFFER_BYTES);
    Ok(socket)
}
