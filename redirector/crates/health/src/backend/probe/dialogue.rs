//! Helpers for the probes of MySQL, PostgreSQL, Redis and LDAP. A *dialogue* is the exchange after the TCP handshake.
//! Errors never quote the server, because its messages may contain user names and data.

use std::io::{Error, ErrorKind, Result};

use redirector_policy::backend::check_failure::CheckFailure;

use super::connect::Deadline;

/// Maximum size of a message from a database, in bytes.
pub(super) const MAX_MESSAGE_BYTES: usize = 64 << 10;

/// Runs a dialogue with a server that has accepted the connection.
pub(super) async fn run(
    deadline: Deadline,
    dialogue: impl Future<Output = Result<()>>,
) -> std::result::Result<(), CheckFailure> {
    deadline.within("the response", dialogue).await?.map_err(|error| match error.kind() {
        ErrorKind::ResourceBusy => CheckFailure::busy(error),
        ErrorKind::UnexpectedEof => CheckFailure::unhealthy("the server closed the connection"),
        _ => CheckFailure::unhealthy(error),
    })
}

/// Returns the error of a server that works, but has no room for another client.
pub(super) fn server_full() -> Error {
    Error::new(ErrorKind::ResourceBusy, "the server has too many connections")
}

/// Returns the error for a response that is not valid in this protocol.
pub(super) fn malformed(protocol: &str) -> Error {
    Error::other(format!("the response is not that of {protocol}"))
}

/// Compares the result of an SQL query. `found` is `None` if it has returned no row.
pub(super) fn check_result(found: Option<&[u8]>, expected: Option<&str>) -> Result<()> {
    match (found, expected) {
        (None, _) => Err(Error::other("the query returned no row")),
        (Some(found), Some(expected)) if found != expected.as_bytes() => Err(unexpected_result(found)),
        (Some(_), _) => Ok(()),
    }
}

/// Returns the error for a result that is not the expected one, and logs that result.
pub(super) fn unexpected_result(found: &[u8]) -> Error {
    tracing::debug!(reply = ?String::from_utf8_lossy(found), "query of a probe got an unexpected result");
    Error::other("the query did not return the expected result")
}

/// XORs bytes with a mask, for challenge-response logins. A short mask is repeated.
pub(super) fn xor(bytes: &[u8], mask: &[u8]) -> Vec<u8> {
    bytes.iter().zip(mask.iter().cycle()).map(|(byte, mask)| byte ^ mask).collect()
}
