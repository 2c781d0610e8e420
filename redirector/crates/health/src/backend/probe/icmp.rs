//! ICMP echo probes (RFC 792, RFC 4443). They use a raw socket: by default, no group may open the kernel's ping
//! sockets.

use std::io::{ErrorKind, Read as _};
use std::net::SocketAddr;

use etherparse::{IcmpEchoHeader, Icmpv4Header, Icmpv4Type, Icmpv6Header, Icmpv6Type};
use redirector_base::net::packet::IpPacket;
use redirector_base::net::socket::register;
use redirector_policy::backend::down_cause::CheckFailure;
use socket2::{Protocol, Type};

use super::connect::{Deadline, Route};

/// Maximum number of bytes read of a reply, including the IPv4 header.
const MAX_REPLY_BYTES: usize = 128;

/// Sends an echo request with random bytes and waits for the reply.
pub(super) async fn send_probe(route: &Route<'_>, deadline: Deadline) -> Result<(), CheckFailure> {
    let v4 = route.address.is_ipv4();
    let protocol = if v4 { Protocol::ICMPV4 } else { Protocol::ICMPV6 };
    let socket = route.socket(Type::RAW, Some(protocol))?;
    let socket = register(socket).map_err(CheckFailure::unhealthy)?;
    let mut nonce = [0; 12];
    getrandom::fill(&mut nonce).map_err(CheckFailure::unhealthy)?;
    let request = request(v4, &nonce);
    let to = SocketAddr::new(route.address, 0);
    socket
        .get_ref()
        .connect(&to.into())
        .map_err(|error| CheckFailure::unreachable(format!("no route to {}", route.address), &error))?;
    socket.get_ref().send(&request).map_err(|error| CheckFailure::unreachable("cannot send", &error))?;
    let mut reply = [0; MAX_REPLY_BYTES];
    loop {
        let ready = deadline.within("the echo reply", socket.readable()).await.map_err(CheckFailure::timed_out)?;
        let mut ready = ready.map_err(CheckFailure::unhealthy)?;
        match ready.get_inner().read(&mut reply) {
            Ok(len) if is_echo(v4, &nonce, &reply[..len]) => return Ok(()),
            Ok(_) => {}
            Err(error) if error.kind() == ErrorKind::WouldBlock => ready.clear_ready(),
            Err(error) => return Err(CheckFailure::unreachable("no echo reply", &error)),
        }
    }
}

/// Splits a nonce into the identifier and the sequence number of an echo, and its data.
fn echo(nonce: &[u8; 12]) -> (IcmpEchoHeader, &[u8]) {
    let [a, b, c, d, data @ ..] = nonce;
    (IcmpEchoHeader::from_bytes([*a, *b, *c, *d]), data)
}

/// Builds an echo request. The kernel sets the checksum for IPv6.
fn request(v4: bool, nonce: &[u8; 12]) -> Vec<u8> {
    let (echo, data) = echo(nonce);
    if v4 {
        [&Icmpv4Header::with_checksum(Icmpv4Type::EchoRequest(echo), data).to_bytes()[..], data].concat()
    } else {
        [&Icmpv6Header::new(Icmpv6Type::EchoRequest(echo)).to_bytes()[..], data].concat()
    }
}

/// Returns whether a packet is the reply to the request. Only for IPv4 does the socket include the IP header.
fn is_echo(v4: bool, nonce: &[u8; 12], reply: &[u8]) -> bool {
    let (echo, data) = echo(nonce);
    if v4 {
        let message = IpPacket::read(reply).and_then(|packet| Icmpv4Header::from_slice(packet.bytes).ok());
        message.is_some_and(|(header, rest)| header.icmp_type == Icmpv4Type::EchoReply(echo) && rest == data)
    } else {
        let message = Icmpv6Header::from_slice(reply);
        message.is_ok_and(|(header, rest)| header.icmp_type == Icmpv6Type::EchoReply(echo) && rest == data)
    }
}
