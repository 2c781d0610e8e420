//! Packet sockets: see packet(7).

use std::io;
use std::os::fd::AsRawFd as _;

use redirector_types::net::fwmark;
use socket2::{Domain, Protocol, SockAddr, SockAddrStorage, SockFilter, Socket, Type};

use super::socket::enable;
use crate::checked;

/// Opens a socket for the frames of one ethertype on all interfaces. Ethertype 0 receives nothing.
pub fn open(kind: Type, ethertype: i32) -> io::Result<Socket> {
    Socket::new(Domain::PACKET, kind, Some(Protocol::from(i32::from((ethertype as u16).to_be()))))
}

/// Opens a non-blocking socket for the frames of one interface and ethertype. The socket is bound after the filter is
/// set, so no unfiltered frame arrives.
pub(super) fn open_bound(interface: u32, ethertype: i32, filter: &[SockFilter]) -> io::Result<Socket> {
    let socket = open(Type::RAW.nonblocking(), 0)?;
    if !filter.is_empty() {
        socket.attach_filter(filter)?;
    }
    socket.bind(&socket_address(interface, ethertype))?;
    Ok(socket)
}

/// Returns the address of a packet socket for an interface and ethertype.
pub fn socket_address(interface: u32, ethertype: i32) -> SockAddr {
    let mut storage = SockAddrStorage::zeroed();
    // SAFETY: the storage has room for any address. Family and length are those of a `sockaddr_ll`.
    unsafe {
        *storage.view_as() = link_address(interface, ethertype);
        SockAddr::new(storage, size_of::<libc::sockaddr_ll>() as u32)
    }
}

fn link_address(interface: u32, ethertype: i32) -> libc::sockaddr_ll {
    libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: (ethertype as u16).to_be(),
        sll_ifindex: interface as i32,
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 6,
        sll_addr: [0; 8],
    }
}

/// A frame that a packet socket has seen.
#[derive(Clone, Copy, Debug)]
pub struct Capture {
    /// Number of bytes in the buffer.
    pub length: usize,
    /// Index of its interface.
    pub interface: u32,
    /// Whether this host has sent it.
    pub is_outgoing: bool,
}

/// Receives a frame, cut to the length of the buffer. `flags` are those of recv(2).
///
/// # Errors
/// No frame arrives in time (`WouldBlock`), a signal interrupts the call, or the interface has gone down.
pub fn capture(socket: &Socket, buffer: &mut [u8], flags: i32) -> io::Result<Capture> {
    let mut from = link_address(0, 0);
    let mut size = size_of_val(&from) as u32;
    let data = buffer.as_mut_ptr().cast();
    let room = buffer.len();
    let address = (&raw mut from).cast();
    // SAFETY: pointers and lengths describe the live `buffer` and `from`.
    let length = checked(unsafe { libc::recvfrom(socket.as_raw_fd(), data, room, flags, address, &raw mut size) })?;
    let is_outgoing = from.sll_pkttype == libc::PACKET_OUTGOING;
    Ok(Capture { length: (length as usize).min(room), interface: from.sll_ifindex as u32, is_outgoing })
}

/// Returns how many frames did not fit into a socket's buffer since the last call.
pub fn take_drops(socket: &Socket) -> io::Result<u32> {
    let mut stats = libc::tpacket_stats { tp_packets: 0, tp_drops: 0 };
    let mut size = size_of_val(&stats) as u32;
    let value = (&raw mut stats).cast();
    // SAFETY: pointer and size describe the live `stats`.
    checked(unsafe {
        libc::getsockopt(socket.as_raw_fd(), libc::SOL_PACKET, libc::PACKET_STATISTICS, value, &raw mut size)
    })?;
    Ok(stats.tp_drops)
}

/// A socket that only sends: whole frames, over one interface.
#[derive(Debug)]
pub struct PacketSocket {
    socket: Socket,
    interface: u32,
}

impl PacketSocket {
    /// Opens a socket in the network namespace of this thread.
    pub fn open(interface: u32) -> io::Result<Self> {
        let socket = open(Type::RAW.nonblocking(), 0)?;
        // If the option fails, frames pass the queueing discipline, which is only slower.
        let _ = enable(&socket, libc::SOL_PACKET, libc::PACKET_QDISC_BYPASS);
        if interface == crate::netlink::loopback::LOOPBACK {
            // Without this mark, the routing rules of `local_clients` would send a frame for a VIP to XDP.
            socket.set_mark(fwmark::TO_OWN_SERVER)?;
        }
        Ok(Self { socket, interface })
    }

    /// Sends frames and returns how many the kernel accepted.
    pub fn send(&self, frames: &mut [Vec<u8>]) -> usize {
        // The `sendmmsg` of rustix would allocate a third vector for each batch of heartbeats.
        let mut address = link_address(self.interface, 0);
        let mut parts: Vec<libc::iovec> = frames
            .iter_mut()
            .map(|frame| libc::iovec { iov_base: frame.as_mut_ptr().cast(), iov_len: frame.len() })
            .collect();
        let mut messages: Vec<libc::mmsghdr> = parts
            .iter_mut()
            .map(|part| {
                // SAFETY: an all-zero `mmsghdr` is valid.
                let mut message: libc::mmsghdr = unsafe { std::mem::zeroed() };
                message.msg_hdr.msg_name = (&raw mut address).cast();
                message.msg_hdr.msg_namelen = size_of::<libc::sockaddr_ll>() as u32;
                message.msg_hdr.msg_iov = part;
                message.msg_hdr.msg_iovlen = 1;
                message
            })
            .collect();
        // SAFETY: headers, vectors, frames and the address outlive the call.
        let sent = unsafe { libc::sendmmsg(self.socket.as_raw_fd(), messages.as_mut_ptr(), messages.len() as u32, 0) };
        sent.max(0) as usize
    }
}
