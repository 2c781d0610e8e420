//! ICMP echo requests and their replies.

use std::io;
use std::net::{IpAddr, SocketAddr, SocketAddrV6, UdpSocket};

use etherparse::{IcmpEchoHeader, Icmpv4Header, Icmpv4Type, Icmpv6Header, Icmpv6Type};
use socket2::{Domain, Protocol, SockFilter, Socket, Type};

/// A raw socket for each IP version. `UdpSocket` only lends them its safe `recv_from`.
pub(super) struct IcmpSockets {
    v4: UdpSocket,
    /// `None` on a host without IPv6.
    v6: Option<UdpSocket>,
    id: u16,
}

impl IcmpSockets {
    pub(super) fn open(id: u16) -> io::Result<Self> {
        Ok(Self { v4: open_socket(Domain::IPV4, id)?, v6: open_socket(Domain::IPV6, id).ok(), id })
    }

    /// Sends a request by the kernel's routes. `interface` matters for a link-local address.
    pub(super) fn send(&self, to: IpAddr, interface: u32, seq: u16, data: &[u8]) -> io::Result<usize> {
        let echo = IcmpEchoHeader { id: self.id, seq };
        match (to, &self.v6) {
            (IpAddr::V4(_), _) => {
                let header = Icmpv4Header::with_checksum(Icmpv4Type::EchoRequest(echo), data);
                self.v4.send_to(&[&header.to_bytes()[..], data].concat(), SocketAddr::new(to, 0))
            }
            (IpAddr::V6(to), Some(socket)) => {
                // The kernel computes the checksum.
                let header = Icmpv6Header::new(Icmpv6Type::EchoRequest(echo));
                socket.send_to(&[&header.to_bytes()[..], data].concat(), SocketAddrV6::new(to, 0, 0, interface))
            }
            (IpAddr::V6(_), None) => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    pub(super) fn sockets(&self) -> impl Iterator<Item = &UdpSocket> {
        std::iter::once(&self.v4).chain(&self.v6)
    }
}

/// Opens a socket for the echo replies with this identifier. Other ICMP could fill its buffer, which would look like loss.
fn open_socket(domain: Domain, id: u16) -> io::Result<UdpSocket> {
    let step = |code: u32, skip_if_false, value| SockFilter::new(code as u16, 0, skip_if_false, value);
    // Only IPv4 packets begin with their IP header.
    let (protocol, reply_type, load_offset) = match domain {
        Domain::IPV4 => (Protocol::ICMPV4, etherparse::icmpv4::TYPE_ECHO_REPLY, libc::BPF_B | libc::BPF_MSH),
        _ => (Protocol::ICMPV6, etherparse::icmpv6::TYPE_ECHO_REPLY, libc::BPF_IMM),
    };
    let socket = Socket::new(domain, Type::RAW.nonblocking(), Some(protocol))?;
    socket.attach_filter(&[
        step(libc::BPF_LDX | load_offset, 0, 0),
        step(libc::BPF_LD | libc::BPF_B | libc::BPF_IND, 0, 0),
        step(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, 3, reply_type.into()),
        step(libc::BPF_LD | libc::BPF_H | libc::BPF_IND, 0, 4),
        step(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, 1, id.into()),
        step(libc::BPF_RET | libc::BPF_K, 0, u32::MAX),
        step(libc::BPF_RET | libc::BPF_K, 0, 0),
    ])?;
    Ok(socket.into())
}
