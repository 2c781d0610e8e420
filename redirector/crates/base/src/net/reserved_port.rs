//! Reserves the source ports of L4 checks.
//!
//! The checks use raw frames, so the kernel does not know their connections. Without the reservation, it would answer
//! each SYN-ACK with a RST, or give the port to another program.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use socket2::{Domain, SockFilter, Socket, Type};

/// Attempts to find a free block of ports, for each address family.
const ATTEMPTS: usize = 16;

/// Number of ports in a block. It is a power of two.
pub const BLOCK: u16 = 16;

/// A TCP and a UDP socket at each port of a block. Their filters drop everything, so the kernel never responds.
#[derive(Debug)]
pub struct ReservedPorts {
    /// The first port, a multiple of [`BLOCK`].
    pub first: u16,
    _sockets: Vec<Socket>,
}

impl ReservedPorts {
    /// Reserves the block around an ephemeral port. The ports are hard to guess, which makes it hard to forge
    /// responses.
    ///
    /// # Errors
    /// No attempt could bind a whole block of ports. The error is that of the last attempt.
    pub fn reserve() -> io::Result<Self> {
        // Without IPv6 on this host, there are only IPv4 services.
        let any = [IpAddr::from(Ipv6Addr::UNSPECIFIED), Ipv4Addr::UNSPECIFIED.into()];
        let mut last_error = io::Error::from(io::ErrorKind::AddrInUse);
        for address in any.into_iter().flat_map(|address| [address; ATTEMPTS]) {
            match Self::reserve_at(address) {
                Ok(reserved) => return Ok(reserved),
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    fn reserve_at(address: IpAddr) -> io::Result<Self> {
        let any = mute(Type::STREAM, SocketAddr::new(address, 0))?;
        let first = any.local_addr()?.as_socket().map_or(0, |own| own.port()) / BLOCK * BLOCK;
        drop(any);
        let sockets = (first..=first + (BLOCK - 1))
            .flat_map(|port| [Type::STREAM, Type::DGRAM].map(|kind| mute(kind, SocketAddr::new(address, port))));
        Ok(Self { first, _sockets: sockets.collect::<io::Result<_>>()? })
    }
}

/// Opens a socket that drops all packets. Other programs cannot bind its port, and the kernel sends no RST or ICMP
/// error for it.
pub fn mute(kind: Type, address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), kind, None)?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    let drop_all = SockFilter::new((libc::BPF_RET | libc::BPF_K) as u16, 0, 0, 0);
    socket.attach_filter(&[drop_all])?;
    socket.bind(&address.into())?;
    if kind == Type::STREAM {
        socket.listen(1)?;
    }
    Ok(socket)
}
