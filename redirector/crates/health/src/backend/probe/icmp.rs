//! ICMP echo probes.

use std::io::{ErrorKind, Read as _};
use std::net::SocketAddr;

use redirector_base::net::socket::register;
use redirector_policy::backend::check_failure::CheckFailure;
use socket2::{Domain, Type};

use super::connect::{Deadline, Route};
use super::limited::MAX_DATAGRAMS;
use crate::icmp_echo;

/// Maximum number of bytes read of a reply, including the IPv4 header.
const MAX_REPLY_BYTES: usize = 128;

/// Sends an echo request with random bytes and waits for the reply.
pub(super) async fn send_probe(route: &Route<'_>, deadline: Deadline) -> Result<(), CheckFailure> {
    let nonce = getrandom::u64().map_err(CheckFailure::unhealthy)?;
    let id = nonce as u16;
    let data = nonce.to_be_bytes();
    let to = SocketAddr::new(route.address, 0);
    let domain = Domain::for_address(to);

    let socket = route.socket(Type::RAW, Some(icmp_echo::protocol(domain)))?;
    socket.attach_filter(&icmp_echo::reply_filter(domain, id)).map_err(CheckFailure::unhealthy)?;
    socket
        .connect(&to.into())
        .map_err(|error| CheckFailure::unreachable(format!("no route to {}", to.ip()), &error))?;
    let request = icmp_echo::request(domain, id, 0, &data);
    socket.send(&request).map_err(|error| CheckFailure::unreachable("cannot send", &error))?;

    let socket = register(socket).map_err(CheckFailure::unhealthy)?;
    let mut reply = [0; MAX_REPLY_BYTES];
    for _ in 0..MAX_DATAGRAMS {
        let ready = deadline.within("the echo reply", socket.readable()).await.map_err(CheckFailure::timed_out)?;
        let mut ready = ready.map_err(CheckFailure::unhealthy)?;
        match ready.get_inner().read(&mut reply) {
            Ok(len) if reply[..len].ends_with(&data) => return Ok(()),
            Ok(_) => {}
            Err(error) if error.kind() == ErrorKind::WouldBlock => ready.clear_ready(),
            Err(error) => return Err(CheckFailure::unreachable("no echo reply", &error)),
        }
    }
    Err(CheckFailure::unhealthy("too many echo replies with other data"))
}
