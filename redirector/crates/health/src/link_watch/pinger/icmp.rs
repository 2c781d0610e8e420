//! ICMP echo requests and their replies.

use std::io;
use std::net::{IpAddr, SocketAddr, SocketAddrV6, UdpSocket};

use socket2::{Domain, Socket, Type};

use crate::icmp_echo::{protocol, reply_filter, request};

/// A raw socket for each IP version. They are wrapped in `UdpSocket` for its safe `recv_from`, which `Socket` lacks.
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
        match (to, &self.v6) {
            (IpAddr::V4(_), _) => self.v4.send_to(&request(Domain::IPV4, self.id, seq, data), SocketAddr::new(to, 0)),
            (IpAddr::V6(to), Some(socket)) => {
                socket.send_to(&request(Domain::IPV6, self.id, seq, data), SocketAddrV6::new(to, 0, 0, interface))
            }
            (IpAddr::V6(_), None) => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    pub(super) fn sockets(&self) -> impl Iterator<Item = &UdpSocket> {
        std::iter::once(&self.v4).chain(&self.v6)
    }
}

/// Opens a socket for the echo replies with this identifier.
fn open_socket(domain: Domain, id: u16) -> io::Result<UdpSocket> {
    let socket = Socket::new(domain, Type::RAW.nonblocking(), Some(protocol(domain)))?;
    socket.attach_filter(&reply_filter(domain, id))?;
    Ok(socket.into())
}
