//! ICMP echo probes (RFC 792, RFC 4443). They use a raw socket: by default, no group may open the kernel's ping
//! sockets.

use std::io::{ErrorKind, Read as _};
use std::net::SocketAddr;

use redirector_base::net::socket::register;
use redirector_ebpf::packet::headers::{icmp, icmpv6};
use socket2::{Protocol, Type};

use super::connect::{Deadline, Route};
use crate::health::backend::down_cause::CheckFailure;

/// Maximum number of bytes read of a reply, including the IPv4 header.
const MAX_REPLY_BYTES: usize = 128;
const HEADER: usize = 8;

/// Sends an echo request with random bytes and waits for the reply.
pub(super) async fn ask(route: &Route<'_>, deadline: Deadline) -> Result<(), CheckFailure> {
    let v4 = route.address.is_ipv4();
    let protocol = if v4 { Protocol::ICMPV4 } else { Protocol::ICMPV6 };
    let socket = route.socket(Type::RAW, Some(protocol))?;
    let socket = register(socket).map_err(CheckFailure::unwell)?;
    let mut nonce = [0; 12];
    getrandom::fill(&mut nonce).map_err(CheckFailure::unwell)?;
    let request = request(v4, &nonce);
    let to = SocketAddr::new(route.address, 0);
    socket
        .get_ref()
        .connect(&to.into())
        .map_err(|error| CheckFailure::unreachable(format!("no route to {}", route.address), &error))?;
    socket.get_ref().send(&request).map_err(|error| CheckFailure::unreachable("cannot send", &error))?;
    let mut reply = [0; MAX_REPLY_BYTES];
    loop {
        let ready = deadline.within("the echo reply", socket.readable()).await.map_err(CheckFailure::silent)?;
        let mut ready = ready.map_err(CheckFailure::unwell)?;
        match ready.get_inner().read(&mut reply) {
            Ok(len) if is_echo(v4, &nonce, &reply[..len]) => return Ok(()),
            Ok(_) => {}
            Err(error) if error.kind() == ErrorKind::WouldBlock => ready.clear_ready(),
            Err(error) => return Err(CheckFailure::unreachable("no echo reply", &error)),
        }
    }
}

/// Builds an echo request. The nonce fills the identifier, the sequence number and the data. The kernel sets the
/// checksum for IPv6.
fn request(v4: bool, nonce: &[u8; 12]) -> Vec<u8> {
    let mut request = vec![if v4 { icmp::ECHO } else { icmpv6::ECHO }, 0, 0, 0];
    request.extend(nonce);
    let sum = request.chunks(2).fold(0u32, |sum, pair| sum + u32::from(u16::from_be_bytes([pair[0], pair[1]])));
    let sum = (sum & 0xffff) + (sum >> 16);
    let sum = !((sum & 0xffff) + (sum >> 16)) as u16;
    request[2..4].copy_from_slice(&sum.to_be_bytes());
    request
}

fn is_echo(v4: bool, nonce: &[u8; 12], reply: &[u8]) -> bool {
    let skipped = if v4 { reply.first().map_or(0, |first| usize::from(first & 0xf) * 4) } else { 0 };
    let kind = if v4 { icmp::ECHO_REPLY } else { icmpv6::ECHO_REPLY };
    let Some(message) = reply.get(skipped..) else { return false };
    message.len() >= HEADER && message[0] == kind && message[4..] == *nonce
}
