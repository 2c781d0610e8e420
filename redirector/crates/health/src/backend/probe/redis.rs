//! The `redis` probe, also for Valkey: sends `PING`, and the query if one is configured. With neither a password nor a
//! query, a server that asks for a password passes.

use std::io::{Error, ErrorKind, Result};
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};

use super::attempt::{Attempt, OpenStream};
use super::connect::Stream;
use super::dialogue::{malformed, server_full, unexpected_result};
use super::limited::LimitedStream;
use super::tls;

/// How long after its last success a server counts as full, not failed, if it closes connections before the TLS
/// handshake. Redis does that at `maxclients`, but so does a proxy in front of a dead Redis.
const PRESUMED_FULL: Duration = Duration::from_secs(30);

/// The errors that a reason may name. Any other text of a server is not shown.
const KNOWN_ERRORS: [&str; 9] =
    ["LOADING", "BUSY", "MASTERDOWN", "CLUSTERDOWN", "MISCONF", "DENIED", "READONLY", "OOM", "NOPERM"];

pub(super) async fn check(
    attempt: &Attempt<'_>,
    stream: LimitedStream,
    expected: Option<&str>,
    open: &mut OpenStream,
) -> Result<()> {
    let stream = tls::start_if_configured(attempt, stream).await.map_err(|error| match error.kind() {
        _ if attempt.since_success > PRESUMED_FULL => error,
        ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe => server_full(),
        _ => error,
    })?;
    let stream = open.insert(stream);

    if let Some(password) = attempt.password() {
        let words: Vec<&str> = ["AUTH"].into_iter().chain(attempt.login().user.as_deref()).chain([password]).collect();
        let login = call(stream, &words).await;
        if login.as_ref().is_err_and(|error| error.kind() == ErrorKind::PermissionDenied) {
            attempt.record_denial();
        }
        login?;
    }
    // A server that is loading responds to some queries, such as `ROLE`, but not to this command.
    match call(stream, &["PING"]).await {
        Ok(reply) if reply == "PONG\r\n" => {}
        Ok(_) => return Err(malformed("Redis")),
        Err(error) if error.kind() == ErrorKind::PermissionDenied && !attempt.needs_login() => {}
        Err(error) => return Err(error),
    }

    let Some(query) = attempt.query() else { return Ok(()) };
    let words: Vec<&str> = query.split_whitespace().collect();
    let reply = call(stream, &words).await?;
    match expected {
        Some(expected) if !has_result(query, &reply, expected) => Err(unexpected_result(reply.as_bytes())),
        _ => Ok(()),
    }
}

/// Returns whether a reply has the expected line. Of `ROLE`, only the role counts: the names that follow it, such as
/// the host of a replica's primary, may be "master" too.
fn has_result(query: &str, reply: &str, expected: &str) -> bool {
    if query.trim().eq_ignore_ascii_case("ROLE") {
        return reply.lines().next() == Some(expected);
    }
    reply.lines().any(|line| line == expected)
}

/// Sends a command. Returns the values of its reply, each on its own lines.
async fn call(stream: &mut dyn Stream, words: &[&str]) -> Result<String> {
    let strings: String = words.iter().map(|word| format!("${}\r\n{word}\r\n", word.len())).collect();
    stream.write_all(format!("*{}\r\n{strings}", words.len()).as_bytes()).await?;

    // In RESP, the first byte gives the type: `+` text, `:` integer, `-` error, `*` array, `$` bulk string. -1 is null.
    let mut stream = BufReader::new(stream);
    let mut reply = Vec::new();
    let mut values_left = 1;
    while values_left > 0 {
        values_left -= 1;
        let mut line = String::new();
        stream.read_line(&mut line).await?;
        match line.split_at_checked(1).ok_or(ErrorKind::UnexpectedEof)? {
            ("+" | ":", value) => reply.extend(value.bytes()),
            ("-", message) => return Err(server_error(message)),
            ("*" | "$", "-1\r\n") => {}
            ("*", count) => values_left += parse_length(count)?,
            ("$", length) => drop((&mut stream).take(parse_length(length)? + 2).read_to_end(&mut reply).await?),
            _ => return Err(malformed("Redis")),
        }
    }
    Ok(String::from_utf8_lossy(&reply).into_owned())
}

fn parse_length(text: &str) -> Result<u64> {
    text.trim_end().parse::<u16>().map(u64::from).map_err(|_| malformed("Redis"))
}

fn server_error(message: &str) -> Error {
    match message.split_whitespace().next() {
        _ if message.starts_with("ERR max number of clients") => server_full(),
        // The second message is that of Redis before version 6.
        _ if message.starts_with("WRONGPASS") || message.starts_with("ERR invalid password") => {
            Error::new(ErrorKind::PermissionDenied, "the server denied the password")
        }
        Some("NOAUTH") => Error::new(ErrorKind::PermissionDenied, "the server asks for a password"),
        Some(code) if KNOWN_ERRORS.contains(&code) => Error::other(format!("server returned {code}")),
        _ => Error::other("server returned an error"),
    }
}
