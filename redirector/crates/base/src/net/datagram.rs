//! UDP datagrams with their local address, for an IPv6 or dual-stack socket that is bound to all addresses. See cmsg(3).

use std::io::{self, IoSlice};
use std::net::{Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::{AsFd, AsRawFd as _};

use socket2::{MsgHdr, SockAddr, SockRef};
use zerocopy::{FromBytes, Immutable, IntoBytes};

use super::socket::enable;
use crate::checked;

/// Room for the control message that [`report_arrivals`] asks for, in bytes.
const CONTROL_BYTES: usize = 128;

/// `struct cmsghdr`. The length includes it.
#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct ControlHeader {
    length: usize,
    level: i32,
    kind: i32,
}

/// `struct in6_pktinfo`.
#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct PacketInfo6 {
    address: [u8; 16],
    interface: u32,
}

/// The length and the addresses of a received datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Arrival {
    /// Length of the datagram in the buffer, in bytes.
    pub length: usize,
    /// The sender's address and port.
    pub source: SocketAddr,
    /// The address that it was sent to.
    pub destination: Ipv6Addr,
}

/// Makes the kernel report the destination of each [`Arrival`].
pub fn report_arrivals(socket: impl AsFd) -> io::Result<()> {
    enable(&socket, libc::IPPROTO_IPV6, libc::IPV6_RECVPKTINFO)
}

/// Receives a datagram, cut to the length of the buffer. It allocates nothing.
///
/// # Errors
/// No datagram arrives in time (`WouldBlock`), a signal interrupts the call, or the socket has a pending error.
pub fn receive(socket: &UdpSocket, buffer: &mut [u8]) -> io::Result<Arrival> {
    let mut control = [0u8; CONTROL_BYTES];
    let mut part = libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() };
    // SAFETY: all bytes zero is a valid `msghdr`. It points to live buffers and has their lengths. The kernel writes
    // the address and its length.
    let ((length, control_length), source) = unsafe {
        SockAddr::try_init(|address, address_length| {
            let mut message: libc::msghdr = std::mem::zeroed();
            message.msg_name = address.cast();
            message.msg_namelen = *address_length;
            message.msg_iov = &raw mut part;
            message.msg_iovlen = 1;
            message.msg_control = control.as_mut_ptr().cast();
            message.msg_controllen = CONTROL_BYTES;
            let length = checked(libc::recvmsg(socket.as_raw_fd(), &raw mut message, 0))?;
            *address_length = message.msg_namelen;
            Ok((length as usize, message.msg_controllen))
        })
    }?;
    let source = source.as_socket().ok_or(io::ErrorKind::InvalidData)?;
    let destination = control.get(..control_length).and_then(read_destination).ok_or(io::ErrorKind::InvalidData)?;
    Ok(Arrival { length, source, destination })
}

/// Reads the control message that [`report_arrivals`] asks for.
fn read_destination(message: &[u8]) -> Option<Ipv6Addr> {
    let (header, data) = ControlHeader::read_from_prefix(message).ok()?;
    let (info, _) = PacketInfo6::read_from_prefix(data).ok()?;
    (header.level == libc::IPPROTO_IPV6 && header.kind == libc::IPV6_PKTINFO).then(|| info.address.into())
}

/// Sends a datagram from one of this host's addresses, over an IPv6 socket. Routes select the interface.
pub fn send_from(socket: &UdpSocket, bytes: &[u8], source: Ipv6Addr, to: SocketAddr) -> io::Result<()> {
    let length = size_of::<ControlHeader>() + size_of::<PacketInfo6>();
    let header = ControlHeader { length, level: libc::IPPROTO_IPV6, kind: libc::IPV6_PKTINFO };
    let control = [header.as_bytes(), PacketInfo6 { address: source.octets(), interface: 0 }.as_bytes()].concat();
    let to = to.into();
    let parts = [IoSlice::new(bytes)];
    let message = MsgHdr::new().with_addr(&to).with_buffers(&parts).with_control(&control);
    SockRef::from(socket).sendmsg(&message, 0).map(drop)
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr};
    use std::time::Duration;

    use super::*;

    fn bind(address: IpAddr) -> UdpSocket {
        let socket = UdpSocket::bind((address, 0)).unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        socket
    }

    #[test]
    fn reply_comes_from_the_address_that_was_asked() {
        let client = bind(Ipv4Addr::LOCALHOST.into());
        let server = bind(Ipv6Addr::UNSPECIFIED.into());
        report_arrivals(&server).unwrap();
        let asked = SocketAddr::from(([127, 0, 0, 9], server.local_addr().unwrap().port()));
        client.send_to(b"?", asked).unwrap();
        let arrival = receive(&server, &mut [0]).unwrap();
        send_from(&server, b"!", arrival.destination, arrival.source).unwrap();
        assert_eq!(client.recv_from(&mut [0]).unwrap(), (1, asked));
    }
}
