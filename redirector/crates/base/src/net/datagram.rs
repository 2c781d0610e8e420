//! UDP datagrams with what their IP header says: interface, destination and TTL. See cmsg(3).

use std::io::{self, IoSlice};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::{AsFd, AsRawFd as _};

use socket2::{MsgHdr, SockAddr, SockRef};
use zerocopy::{FromBytes, Immutable, IntoBytes};

use super::socket::enable;
use crate::checked;

/// Room for the control messages that [`report_arrivals`] asks for, in bytes.
const CONTROL_BYTES: usize = 128;

/// `struct cmsghdr`. The length includes it.
#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct ControlHeader {
    length: usize,
    level: i32,
    kind: i32,
}

/// `struct in_pktinfo`.
#[derive(FromBytes)]
#[repr(C)]
struct PacketInfo4 {
    interface: u32,
    _local: [u8; 4],
    destination: [u8; 4],
}

/// `struct in6_pktinfo`.
#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct PacketInfo6 {
    address: [u8; 16],
    interface: u32,
}

/// How a datagram has arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Arrival {
    /// Number of bytes in the buffer.
    pub length: usize,
    /// The sender.
    pub source: SocketAddr,
    /// The address that it was sent to; unspecified if unknown.
    pub destination: IpAddr,
    /// Index of the receiving interface; 0 if unknown.
    pub interface: u32,
    /// TTL or hop limit; 0 if unknown.
    pub ttl: u8,
}

/// Makes the kernel report all fields of an [`Arrival`].
///
/// # Errors
/// The descriptor is not an IP socket.
pub fn report_arrivals(socket: impl AsFd) -> io::Result<()> {
    let (level, options) = if SockRef::from(&socket).local_addr()?.is_ipv6() {
        (libc::IPPROTO_IPV6, [libc::IPV6_RECVPKTINFO, libc::IPV6_RECVHOPLIMIT])
    } else {
        (libc::IPPROTO_IP, [libc::IP_PKTINFO, libc::IP_RECVTTL])
    };
    options.into_iter().try_for_each(|option| enable(&socket, level, option))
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
    let mut arrival = Arrival { length, source, destination: Ipv4Addr::UNSPECIFIED.into(), interface: 0, ttl: 0 };
    let mut messages = control.get(..control_length).unwrap_or_default();
    while let Some(rest) = read_control_message(messages, &mut arrival) {
        messages = rest;
    }
    Ok(arrival)
}

/// Copies the content of the first control message to `arrival`. Returns the other messages.
fn read_control_message<'a>(messages: &'a [u8], arrival: &mut Arrival) -> Option<&'a [u8]> {
    let (header, _) = ControlHeader::read_from_prefix(messages).ok()?;
    let data = messages.get(size_of::<ControlHeader>()..header.length)?;
    match (header.level, header.kind) {
        (libc::IPPROTO_IP, libc::IP_PKTINFO) => {
            let info = PacketInfo4::read_from_bytes(data).ok()?;
            arrival.destination = info.destination.into();
            arrival.interface = info.interface;
        }
        (libc::IPPROTO_IPV6, libc::IPV6_PKTINFO) => {
            let info = PacketInfo6::read_from_bytes(data).ok()?;
            arrival.destination = info.address.into();
            arrival.interface = info.interface;
        }
        (libc::IPPROTO_IP, libc::IP_TTL) | (libc::IPPROTO_IPV6, libc::IPV6_HOPLIMIT) => {
            arrival.ttl = i32::read_from_bytes(data).ok()? as u8;
        }
        _ => {}
    }
    messages.get(header.length.next_multiple_of(size_of::<usize>())..)
}

/// Sends a datagram from one of this host's addresses, over an IPv6 socket. Routes select the interface.
///
/// # Errors
/// The kernel rejects the source address, has no route to the destination, or cannot queue the datagram.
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
    use std::time::Duration;

    use super::*;
    use crate::net::interface;

    fn bind(address: IpAddr) -> UdpSocket {
        let socket = UdpSocket::bind((address, 0)).unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        report_arrivals(&socket).unwrap();
        socket
    }

    #[test]
    fn arrival_has_the_fields_of_the_ip_header() {
        for address in [IpAddr::from(Ipv4Addr::LOCALHOST), Ipv6Addr::LOCALHOST.into()] {
            let client = bind(address);
            let server = bind(address);
            match address {
                IpAddr::V4(_) => client.set_ttl(77).unwrap(),
                IpAddr::V6(_) => SockRef::from(&client).set_unicast_hops_v6(77).unwrap(),
            }
            client.send_to(b"too long", server.local_addr().unwrap()).unwrap();
            let mut buffer = [0; 3];
            let source = client.local_addr().unwrap();
            let interface = interface::index("lo").unwrap();
            let expected = Arrival { length: 3, source, destination: address, interface, ttl: 77 };
            assert_eq!((receive(&server, &mut buffer).unwrap(), &buffer), (expected, b"too"));
        }
    }

    #[test]
    fn reply_comes_from_the_address_that_was_asked() {
        let client = bind(Ipv4Addr::LOCALHOST.into());
        let server = bind(Ipv6Addr::UNSPECIFIED.into());
        let asked = SocketAddr::from(([127, 0, 0, 9], server.local_addr().unwrap().port()));
        client.send_to(b"?", asked).unwrap();
        let arrival = receive(&server, &mut [0]).unwrap();
        let IpAddr::V6(own) = arrival.destination else { panic!("{arrival:?}") };
        send_from(&server, b"!", own, arrival.source).unwrap();
        assert_eq!(client.recv_from(&mut [0]).unwrap(), (1, asked));
    }
}
