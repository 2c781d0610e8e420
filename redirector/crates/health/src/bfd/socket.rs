//! Sockets for BFD: shared ones that receive from all peers, and one per peer for sending.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6, UdpSocket};
use std::time::Duration;

use redirector_base::clock::timespec;
use redirector_base::net;
use redirector_base::net::datagram::{self, Arrival};
use rustix::event::{PollFd, PollFlags, poll};
use socket2::{Domain, Protocol, Socket, Type};

use super::packet::LENGTH_MAX;

/// UDP port for single-hop sessions (RFC 5881, section 4).
pub(super) const SINGLE_HOP: u16 = 3784;
/// UDP port for multihop sessions (RFC 5883, section 5).
pub(super) const MULTIHOP: u16 = 4784;
/// TTL of all sent packets. Single-hop packets must arrive with it (RFC 5881, section 5).
pub(super) const TTL: u8 = 255;
/// Range of source ports (RFC 5881, section 4).
const SOURCES: std::ops::RangeInclusive<u16> = 49_152..=65_535;
/// Class selector 6, network control.
const TOS: u32 = 0xc0;

/// A received datagram.
pub(super) struct Datagram {
    pub(super) bytes: [u8; LENGTH_MAX],
    /// Number of valid bytes.
    pub(super) length: usize,
    pub(super) source: IpAddr,
    /// Index of the receiving interface, 0 if unknown.
    pub(super) interface: u32,
    pub(super) ttl: u8,
}

/// Receives packets from all peers of one address family, either single-hop or multihop.
pub(super) struct RxSocket {
    socket: UdpSocket,
    pub(super) v6: bool,
    pub(super) multihop: bool,
}

impl RxSocket {
    pub(super) fn open(v6: bool, multihop: bool) -> io::Result<Self> {
        let (domain, any) = if v6 {
            (Domain::IPV6, IpAddr::from(Ipv6Addr::UNSPECIFIED))
        } else {
            (Domain::IPV4, IpAddr::from(Ipv4Addr::UNSPECIFIED))
        };
        let socket = Socket::new(domain, Type::DGRAM, Some(Protocol::UDP))?;
        socket.set_nonblocking(true)?;
        if v6 {
            socket.set_only_v6(true)?;
        }
        datagram::report_arrivals(&socket)?;
        socket.bind(&SocketAddr::new(any, if multihop { MULTIHOP } else { SINGLE_HOP }).into())?;
        Ok(Self { socket: socket.into(), v6, multihop })
    }

    /// Returns the next waiting datagram, cut to the length of the longest packet.
    pub(super) fn receive(&self) -> Option<Datagram> {
        let mut bytes = [0; LENGTH_MAX];
        let Arrival { length, source, interface, ttl, .. } = datagram::receive(&self.socket, &mut bytes).ok()?;
        Some(Datagram { bytes, length, source: source.ip(), interface, ttl })
    }
}

/// Waits for a datagram, at most `time` ns.
pub(super) fn wait(receivers: &[RxSocket], time: u64) {
    let mut sockets: Vec<_> = receivers.iter().map(|receiver| PollFd::new(&receiver.socket, PollFlags::IN)).collect();
    // A signal may end the wait early.
    let _ = poll(&mut sockets, Some(&timespec(Duration::from_nanos(time))));
}

/// Sends packets to one peer.
pub(super) struct TxSocket {
    socket: Socket,
    peer: SocketAddr,
    /// Index of the interface, 0 for multihop sessions.
    pub(super) interface: u32,
}

impl TxSocket {
    /// Opens a socket. `seed` selects the first source port to try; used ports are skipped.
    pub(super) fn open(peer: IpAddr, interface: Option<&str>, local: Option<IpAddr>, seed: u32) -> io::Result<Self> {
        let socket = Socket::new(Domain::for_address((peer, 0).into()), Type::DGRAM, Some(Protocol::UDP))?;
        socket.set_nonblocking(true)?;
        let mut index = 0;
        if let Some(name) = interface {
            index = net::interface::index(name)?;
            socket.bind_device(Some(name.as_bytes()))?;
        }
        let port = if interface.is_some() { SINGLE_HOP } else { MULTIHOP };
        let (any, peer) = match peer {
            IpAddr::V4(v4) => {
                socket.set_ttl_v4(TTL.into())?;
                socket.set_tos_v4(TOS)?;
                (IpAddr::from(Ipv4Addr::UNSPECIFIED), SocketAddr::from((v4, port)))
            }
            IpAddr::V6(v6) => {
                socket.set_unicast_hops_v6(TTL.into())?;
                socket.set_tclass_v6(TOS)?;
                let scope = if v6.is_unicast_link_local() { index } else { 0 };
                (Ipv6Addr::UNSPECIFIED.into(), SocketAddrV6::new(v6, port, 0, scope).into())
            }
        };
        let count = u32::from(SOURCES.end() - SOURCES.start()) + 1;
        let mut ports = (0..64).map(|step| SOURCES.start() + (seed.wrapping_add(step) % count) as u16);
        let mut bound = Err(io::Error::from(io::ErrorKind::AddrInUse));
        while let (Err(error), Some(port)) = (&bound, ports.next())
            && error.kind() == io::ErrorKind::AddrInUse
        {
            bound = socket.bind(&SocketAddr::new(local.unwrap_or(any), port).into());
        }
        bound?;
        Ok(Self { socket, peer, interface: index })
    }

    pub(super) fn send(&self, bytes: &[u8]) -> io::Result<()> {
        self.socket.send_to(bytes, &self.peer.into()).map(drop)
    }
}
