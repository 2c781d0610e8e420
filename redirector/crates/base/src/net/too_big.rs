//! Receives the ICMP errors with which routers report a smaller MTU (RFC 1191, RFC 8201).
//!
//! The kernel ignores them if it has not sent the packet, and so does a firewall that tracks connections. A packet socket
//! sees them before both.

use std::io::{self, Read as _};
use std::net::IpAddr;

use socket2::{SockFilter, Socket, Type};

use super::packet::{IpPacket, port, word};
use super::packet_socket;

const ICMP: u8 = libc::IPPROTO_ICMP as u8;
const ICMPV6: u8 = libc::IPPROTO_ICMPV6 as u8;

/// Type and code of "fragmentation needed", and of "packet too big".
const KIND_V4: u16 = 0x0304;
const KIND_V6: u16 = 0x0200;

/// Bytes to read of each error: two IP headers, and the ICMP header between them.
const ERROR_MAX: usize = 128;

/// Most errors to read from a socket in one call. A flood must not keep the caller busy.
const ERRORS_MAX: usize = 256;

/// A router could not forward a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TooBig {
    /// The address of the router that sent the error.
    pub router: IpAddr,
    pub source: IpAddr,
    pub target: IpAddr,
    /// The packet's IP protocol.
    pub protocol: u8,
    /// The MTU of the router's next link, in bytes.
    pub mtu: u32,
}

/// Sockets for the errors on all interfaces.
#[derive(Debug)]
pub struct TooBigListener([Socket; 2]);

impl TooBigListener {
    /// Opens the sockets in this thread's network namespace.
    pub fn open() -> io::Result<Self> {
        // Routers put no options and no extension headers before these errors.
        let v4 = open(libc::ETH_P_IP, (9, ICMP), (20, KIND_V4))?;
        let v6 = open(libc::ETH_P_IPV6, (6, ICMPV6), (40, KIND_V6))?;
        Ok(Self([v4, v6]))
    }

    /// Returns the errors that have arrived since the last call.
    pub fn take(&self) -> Vec<TooBig> {
        let mut errors = Vec::new();
        for mut socket in &self.0 {
            let mut packet = [0; ERROR_MAX];
            for _ in 0..ERRORS_MAX {
                let Ok(length) = socket.read(&mut packet) else { break };
                errors.extend(parse(&packet[..length]));
            }
        }
        errors
    }
}

/// Opens a socket with a filter for one kind of ICMP error. `protocol` and `kind` are each a byte offset in the packet,
/// and the value expected there.
fn open(ethertype: i32, protocol: (u32, u8), kind: (u32, u16)) -> io::Result<Socket> {
    const EQUALS: u32 = libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K;
    // Classic BPF: the opcode, the instructions to skip if a comparison fails, and the operand.
    let steps = [
        (libc::BPF_LD | libc::BPF_B | libc::BPF_ABS, 0, protocol.0),
        (EQUALS, 3, protocol.1.into()),
        (libc::BPF_LD | libc::BPF_H | libc::BPF_ABS, 0, kind.0),
        (EQUALS, 1, kind.1.into()),
        (libc::BPF_RET | libc::BPF_K, 0, ERROR_MAX as u32),
        (libc::BPF_RET | libc::BPF_K, 0, 0),
    ];
    let socket = packet_socket::open(Type::DGRAM.nonblocking(), ethertype)?;
    socket.attach_filter(&steps.map(|(code, otherwise, k)| SockFilter::new(code as u16, 0, otherwise, k)))?;
    Ok(socket)
}

fn parse(packet: &[u8]) -> Option<TooBig> {
    let error = IpPacket::read(packet)?;
    let mtu = match (error.protocol, port(error.bytes, 0)?) {
        (ICMP, KIND_V4) => port(error.bytes, 6)?.into(),
        (ICMPV6, KIND_V6) => word(error.bytes, 4)?,
        _ => return None,
    };
    let IpPacket { source, target, protocol, .. } = IpPacket::read(error.bytes.get(8..)?)?;
    // A genuine error goes to the sender of the packet that it quotes.
    (source == error.target).then_some(TooBig { router: error.source, source, target, protocol, mtu })
}
