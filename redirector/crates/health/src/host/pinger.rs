//! Sends numbered ICMP echo requests, and reads their replies. It never blocks.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr, SocketAddrV6, UdpSocket};

use etherparse::{IcmpEchoHeader, Icmpv4Header, Icmpv4Type, Icmpv6Header, Icmpv6Type};
use socket2::{Domain, Protocol, SockFilter, Socket, Type};

/// Length of a request's data: that of a heartbeat. A bad cable damages the shortest frames least.
const DATA_BYTES: usize = 128;
/// Longest reply, with an IPv4 header and its options.
const REPLY_BYTES: usize = 60 + 8 + DATA_BYTES;
/// Most replies that one call reads from a socket. A flood must not stall the agent.
const REPLIES_MAX: usize = 256;

/// A raw socket for each IP version. `UdpSocket` only lends them its safe `recv_from`.
#[derive(Debug)]
pub struct Pinger {
    v4: UdpSocket,
    /// `None` on a host without IPv6.
    v6: Option<UdpSocket>,
    /// Random. It marks the replies to this agent.
    secret: u64,
}

impl Pinger {
    /// Opens the sockets.
    ///
    /// # Errors
    /// This process lacks `CAP_NET_RAW`, or the kernel gives no random number.
    pub fn open() -> io::Result<Self> {
        let secret = getrandom::u64().map_err(|error| io::Error::other(error.to_string()))?;
        let v4 = open_socket(Domain::IPV4, secret as u16)?;
        Ok(Self { v4, v6: open_socket(Domain::IPV6, secret as u16).ok(), secret })
    }

    /// Sends a request by the kernel's routes. `interface` matters for a link-local address. Returns false if a missing
    /// reply would say nothing about the network, as with a full buffer or a rule of the own firewall.
    pub fn send(&self, to: IpAddr, interface: u32, number: u64) -> bool {
        let echo = IcmpEchoHeader { id: self.secret as u16, seq: number as u16 };
        let data = self.data(number);
        let result = match (to, &self.v6) {
            (IpAddr::V4(_), _) => {
                let header = Icmpv4Header::with_checksum(Icmpv4Type::EchoRequest(echo), &data);
                self.v4.send_to(&[&header.to_bytes()[..], &data].concat(), SocketAddr::new(to, 0))
            }
            (IpAddr::V6(to), Some(socket)) => {
                // The kernel computes the checksum.
                let header = Icmpv6Header::new(Icmpv6Type::EchoRequest(echo));
                socket.send_to(&[&header.to_bytes()[..], &data].concat(), SocketAddrV6::new(to, 0, 0, interface))
            }
            (IpAddr::V6(_), None) => return false,
        };
        let result = result.map_err(|error| error.kind());
        matches!(
            result,
            Ok(_) | Err(ErrorKind::NetworkUnreachable | ErrorKind::HostUnreachable | ErrorKind::NetworkDown)
        )
    }

    /// Returns sender and number of the replies since the last call.
    pub fn replies(&self) -> Vec<(IpAddr, u64)> {
        let mut replies = Vec::new();
        let mut packet = [0; REPLY_BYTES];
        for socket in std::iter::once(&self.v4).chain(&self.v6) {
            for _ in 0..REPLIES_MAX {
                let Ok((length, from)) = socket.recv_from(&mut packet) else { break };
                replies.extend(self.number(&packet[..length]).map(|number| (from.ip(), number)));
            }
        }
        replies
    }

    /// Returns the number of a reply, unless it is damaged or foreign.
    fn number(&self, packet: &[u8]) -> Option<u64> {
        let number = u64::from_be_bytes(*packet.last_chunk()?);
        packet.ends_with(&self.data(number)).then_some(number)
    }

    fn data(&self, number: u64) -> Vec<u8> {
        let pattern = [self.secret.to_be_bytes(), number.to_be_bytes()].concat();
        pattern.repeat(DATA_BYTES / pattern.len())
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
        step(libc::BPF_RET | libc::BPF_K, 0, REPLY_BYTES as u32),
        step(libc::BPF_RET | libc::BPF_K, 0, 0),
    ])?;
    Ok(socket.into())
}
