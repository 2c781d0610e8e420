//! Probes with one datagram: configured bytes, DNS (RFC 1035) and SIP `OPTIONS` (RFC 3261).

use std::net::SocketAddr;

use clap::ValueEnum as _;
use redirector_config::{QueryType, ResponseCode, Statuses};
use redirector_policy::backend::check_failure::CheckFailure;
use socket2::{Protocol, Type};
use tokio::net::UdpSocket;

use super::attempt::Attempt;
use super::limited::MAX_DATAGRAMS;

/// Maximum number of bytes read of a reply.
const MAX_REPLY_BYTES: usize = 2048;

/// Sends a datagram and waits for a valid reply until the deadline. Ignores invalid replies, but reports the reason of
/// the last one if no valid one arrives.
async fn exchange(
    attempt: &Attempt<'_>,
    port: u16,
    request: impl FnOnce(SocketAddr) -> Vec<u8>,
    check: impl Fn(&[u8]) -> Result<(), CheckFailure>,
) -> Result<(), CheckFailure> {
    let Attempt { route, deadline, .. } = attempt;
    let to = SocketAddr::new(route.address, port);
    let socket =
        UdpSocket::from_std(route.socket(Type::DGRAM, Some(Protocol::UDP))?.into()).map_err(CheckFailure::unhealthy)?;
    socket.connect(to).await.map_err(|error| CheckFailure::unreachable(format!("no route to {to}"), &error))?;
    let own = socket.local_addr().map_err(CheckFailure::unhealthy)?;
    socket
        .send(&request(own))
        .await
        .map_err(|error| CheckFailure::unreachable(format!("cannot send to {to}"), &error))?;

    let mut last_failure = None;
    let mut reply = [0; MAX_REPLY_BYTES];
    for _ in 0..MAX_DATAGRAMS {
        let received = deadline.within("the reply", socket.recv(&mut reply)).await;
        let len = match received {
            Ok(read) => read.map_err(|error| CheckFailure::unreachable(format!("no reply from {to}"), &error))?,
            Err(late) => return Err(last_failure.unwrap_or_else(|| CheckFailure::timed_out(late))),
        };
        match check(&reply[..len]) {
            Ok(()) => return Ok(()),
            Err(why) => last_failure = Some(why),
        }
    }
    Err(CheckFailure::unhealthy(format!("none of {MAX_DATAGRAMS} replies is the expected one")))
}

/// Sends the configured bytes and expects a reply that starts with `receive`.
pub(super) async fn bytes(attempt: &Attempt<'_>, port: u16, send: &[u8], receive: &[u8]) -> Result<(), CheckFailure> {
    exchange(attempt, port, |_| send.to_vec(), |reply| check_prefix(reply, receive)).await
}

fn check_prefix(reply: &[u8], expected: &[u8]) -> Result<(), CheckFailure> {
    if reply.starts_with(expected) {
        return Ok(());
    }
    Err(CheckFailure::unhealthy(format!("reply of {} bytes does not start with the expected bytes", reply.len())))
}

/// Sends a query to a DNS server, and expects one of the accepted response codes.
pub(super) async fn dns(
    attempt: &Attempt<'_>,
    port: u16,
    name: &str,
    query_type: QueryType,
    accepted: &[ResponseCode],
) -> Result<(), CheckFailure> {
    let id = getrandom::u64().map_err(CheckFailure::unhealthy)? as u16;

    exchange(attempt, port, |_| query(id, name, query_type), |reply| check_dns_reply(id, query_type, accepted, reply))
        .await
}

/// Builds a DNS query, with recursion desired.
fn query(id: u16, name: &str, query_type: QueryType) -> Vec<u8> {
    let mut query = id.to_be_bytes().to_vec();
    // The flags, one question, and no records.
    query.extend([1, 0, 0, 1, 0, 0, 0, 0, 0, 0]);
    for label in name.split('.').filter(|label| !label.is_empty()) {
        query.push(label.len() as u8);
        query.extend(label.bytes());
    }
    // The end of the name, the type, and the class IN.
    query.extend([0, 0, query_type as u8, 0, 1]);
    query
}

/// Checks whether this is the reply to query `id`, with an accepted code. `NOERROR` needs a record, too.
fn check_dns_reply(
    id: u16,
    query_type: QueryType,
    accepted: &[ResponseCode],
    reply: &[u8],
) -> Result<(), CheckFailure> {
    let Some((head, _)) = reply.split_first_chunk::<12>() else {
        return Err(CheckFailure::unhealthy(format!("reply is truncated: {} bytes", reply.len())));
    };
    let is_response = head[2] & 0x80 != 0;
    if head[..2] != id.to_be_bytes() || !is_response {
        return Err(CheckFailure::unhealthy("reply to another query"));
    }
    if accepted.is_empty() {
        return Ok(());
    }
    let code = head[3] & 0xf;
    let known = ResponseCode::value_variants().iter().find(|known| **known as u8 == code);
    let Some(known) = known else { return Err(CheckFailure::unhealthy(format!("server returned error {code}"))) };
    if !accepted.contains(known) {
        return Err(CheckFailure::unhealthy(format!("server returned {known}")));
    }
    // A truncated reply (TC bit) may have no records, although the server has some.
    let is_truncated = head[2] & 2 != 0;
    let records = u16::from_be_bytes([head[6], head[7]]);
    match (known, query_type) {
        (ResponseCode::NoError, _) if is_truncated || records > 0 => Ok(()),
        (ResponseCode::NoError, QueryType::A | QueryType::Aaaa) => {
            Err(CheckFailure::unhealthy("reply without an address"))
        }
        (ResponseCode::NoError, _) => Err(CheckFailure::unhealthy("reply without a record")),
        _ => Ok(()),
    }
}

/// Sends `OPTIONS` to a SIP server.
pub(super) async fn sip(attempt: &Attempt<'_>, port: u16, statuses: &Statuses) -> Result<(), CheckFailure> {
    let call = format!("{:016x}", getrandom::u64().map_err(CheckFailure::unhealthy)?);
    let to = SocketAddr::new(attempt.route.address, port);
    exchange(attempt, port, |own| options(own, to, &call), |reply| check_sip_response(reply, &call, statuses)).await
}

fn options(own: SocketAddr, to: SocketAddr, call: &str) -> Vec<u8> {
    let lines = [
        format!("OPTIONS sip:{to} SIP/2.0"),
        format!("Via: SIP/2.0/UDP {own};branch=z9hG4bK{call};rport"),
        "Max-Forwards: 70".to_owned(),
        format!("From: <sip:probe@{own}>;tag={call}"),
        format!("To: <sip:{to}>"),
        format!("Call-ID: {call}"),
        "CSeq: 1 OPTIONS".to_owned(),
        format!("Contact: <sip:probe@{own}>"),
        "Accept: application/sdp".to_owned(),
        "Content-Length: 0".to_owned(),
    ];
    format!("{}\r\n\r\n", lines.join("\r\n")).into_bytes()
}

fn check_sip_response(reply: &[u8], call: &str, statuses: &Statuses) -> Result<(), CheckFailure> {
    let text = String::from_utf8_lossy(reply);
    let status = text.strip_prefix("SIP/2.0 ").and_then(|rest| rest.get(..3)?.parse::<u16>().ok());
    let Some(status) = status else { return Err(CheckFailure::unhealthy("response is not SIP/2.0")) };
    if !text.contains(call) {
        return Err(CheckFailure::unhealthy("response to another call"));
    }
    match status {
        100..=199 => Err(CheckFailure::unhealthy(format!("no final response after status {status}"))),
        _ if statuses.contains(status) => Ok(()),
        _ => Err(CheckFailure::unhealthy(format!("status {status} is not {statuses}"))),
    }
}
