//! The `postgres` probe: logs in, and runs the query if one is configured. With neither a password nor a query, it
//! works like `pg_isready`: a server that asks for a password or denies the user passes.

use std::io::{Error, ErrorKind, Result};

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::attempt::{Attempt, OpenStream};
use super::connect::Stream;
use super::dialogue::{MAX_MESSAGE_BYTES, check_result, malformed, server_full};
use super::limited::LimitedStream;
use super::scram::Scram;
use super::tls;

const PROTOCOL_3: u32 = 3 << 16;
const SSL_REQUEST: u32 = 80_877_103;

/// Types of the client's messages.
const PASSWORD: u8 = b'p';
const QUERY: u8 = b'Q';
const TERMINATE: u8 = b'X';

/// Types of the server's messages.
const AUTHENTICATION: u8 = b'R';
const DATA_ROW: u8 = b'D';
const READY_FOR_QUERY: u8 = b'Z';
const ERROR_RESPONSE: u8 = b'E';

/// The first field of an authentication message.
const ACCEPTED: u32 = 0;
const CLEARTEXT: u32 = 3;
const MD5: u32 = 5;
const SASL: u32 = 10;
const SASL_FINAL: u32 = 12;

/// PgBouncer has one SQLSTATE for all errors. These parts of its messages stand for the states of PostgreSQL.
const PGBOUNCER_ERRORS: [(&str, &str); 8] = [
    ("is disabled", "55000"),
    ("no more connections allowed", "53300"),
    ("query_wait_timeout", "53300"),
    ("no such database", "3D000"),
    ("authentication failed", "28P01"),
    ("cannot connect to server", "08006"),
    ("server login has been failing", "08006"),
    ("server down", "08006"),
];

/// An error that the server logs, and repeats at each login until the operator acts.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Denial(String);

fn is_denial(error: &Error) -> bool {
    error.get_ref().is_some_and(|cause| cause.is::<Denial>())
}

pub(super) async fn check(
    attempt: &Attempt<'_>,
    mut stream: LimitedStream,
    database: Option<&str>,
    expected: Option<&str>,
    open: &mut OpenStream,
) -> Result<()> {
    if attempt.login().tls {
        stream.write_all(&with_length(&SSL_REQUEST.to_be_bytes())).await?;
        if stream.read_u8().await? != b'S' {
            return Err(tls::not_offered());
        }
    }
    let stream = open.insert(tls::start_if_configured(attempt, stream).await?);

    let user = attempt.login().user.as_deref().unwrap_or("postgres");
    let login = log_in(stream, user, database.unwrap_or("postgres"), attempt.password()).await;
    if login.as_ref().is_err_and(is_denial) {
        attempt.record_denial();
    }
    match login {
        Err(error) if error.kind() == ErrorKind::PermissionDenied && !attempt.needs_login() => return Ok(()),
        result => result?,
    }
    let result = match attempt.query() {
        Some(query) => run_query(stream, query, expected).await,
        None => Ok(()),
    };
    result.and(send(stream, TERMINATE, &[]).await)
}

async fn log_in(stream: &mut dyn Stream, user: &str, database: &str, password: Option<&str>) -> Result<()> {
    let parameters = format!("user\0{user}\0database\0{database}\0\0");
    stream.write_all(&with_length(&[&PROTOCOL_3.to_be_bytes(), parameters.as_bytes()].concat())).await?;
    loop {
        match receive(stream).await? {
            (AUTHENTICATION, request) => authenticate(stream, &request, user, password).await?,
            (READY_FOR_QUERY, _) => return Ok(()),
            _ => {}
        }
    }
}

/// Responds to an authentication message.
async fn authenticate(stream: &mut dyn Stream, request: &[u8], user: &str, password: Option<&str>) -> Result<()> {
    let (method, salt) = request.split_first_chunk().ok_or_else(|| malformed("PostgreSQL"))?;
    match (u32::from_be_bytes(*method), password) {
        (ACCEPTED | SASL_FINAL, _) => Ok(()),
        // The server does not log a client that leaves when it is asked for a password.
        (_, None) => Err(Error::new(ErrorKind::PermissionDenied, "the server asks for a password")),
        (CLEARTEXT, Some(password)) => send(stream, PASSWORD, format!("{password}\0").as_bytes()).await,
        (MD5, Some(password)) => {
            let stored = format!("{:x}", md5::compute(format!("{password}{user}")));
            let salted = format!("md5{:x}\0", md5::compute([stored.as_bytes(), salt].concat()));
            send(stream, PASSWORD, salted.as_bytes()).await
        }
        (SASL, Some(password)) => {
            let scram = Scram::new()?;
            let first = scram.first_message();
            let length = (first.len() as u32).to_be_bytes();
            send(stream, PASSWORD, &[b"SCRAM-SHA-256\0".as_slice(), &length, first.as_bytes()].concat()).await?;
            let (_, challenge) = receive(stream).await?;
            let proof = scram.final_message(challenge.get(4..).unwrap_or_default(), password).await?;
            send(stream, PASSWORD, proof.as_bytes()).await
        }
        (method, Some(_)) => Err(Error::other(format!("authentication method {method} is not supported"))),
    }
}

async fn run_query(stream: &mut dyn Stream, query: &str, expected: Option<&str>) -> Result<()> {
    send(stream, QUERY, format!("{query}\0").as_bytes()).await?;
    loop {
        match receive(stream).await? {
            (DATA_ROW, row) => return check_result(last_column(&row), expected),
            (READY_FOR_QUERY, _) => return check_result(None, expected),
            _ => {}
        }
    }
}

/// Returns the last value of a row. NULL, whose length is -1, is empty.
fn last_column(row: &[u8]) -> Option<&[u8]> {
    let (_count, mut columns) = row.split_first_chunk::<2>()?;
    let mut value: &[u8] = &[];
    while let Some((length, rest)) = columns.split_first_chunk() {
        (value, columns) = rest.split_at_checked(i32::from_be_bytes(*length).max(0) as usize)?;
    }
    Some(value)
}

fn with_length(body: &[u8]) -> Vec<u8> {
    [&(4 + body.len() as u32).to_be_bytes(), body].concat()
}

async fn send(stream: &mut dyn Stream, kind: u8, body: &[u8]) -> Result<()> {
    stream.write_all(&[vec![kind], with_length(body)].concat()).await
}

/// Returns the type and the body of the next message, unless it is an error.
async fn receive(stream: &mut dyn Stream) -> Result<(u8, Vec<u8>)> {
    let kind = stream.read_u8().await?;
    let length = stream.read_u32().await? as usize;
    if !(4..=MAX_MESSAGE_BYTES).contains(&length) {
        return Err(malformed("PostgreSQL"));
    }
    let mut body = vec![0; length - 4];
    stream.read_exact(&mut body).await?;
    if kind == ERROR_RESPONSE { Err(server_error(&String::from_utf8_lossy(&body))) } else { Ok((kind, body)) }
}

/// Classifies an error by its SQLSTATE. `PermissionDenied` means that the server may work for other clients.
fn server_error(fields: &str) -> Error {
    tracing::debug!(reply = ?fields, "postgres probe got an error");
    let state = match fields.split('\0').find_map(|field| field.strip_prefix('C')).unwrap_or_default() {
        "08P01" => PGBOUNCER_ERRORS.iter().find(|(text, _)| fields.contains(text)).map_or("08P01", |(_, state)| *state),
        state => state,
    };
    let with_state = |reason: &str| format!("{reason} (SQLSTATE {state:.5})");
    let denial = |reason: &str| Error::new(ErrorKind::PermissionDenied, Denial(with_state(reason)));
    match (state, state.get(..2).unwrap_or_default()) {
        ("53300", _) => server_full(),
        ("57P03", _) => Error::other(with_state("the server is starting, recovering or stopping")),
        ("08006", _) => Error::other(with_state("the pooler cannot reach its server")),
        ("55000", _) => Error::other(with_state("the database accepts no connections")),
        ("3D000", _) => denial("the probe's database does not exist: set its `name`"),
        (_, "28") => denial("the server denied the login"),
        ("42501", _) => denial("the user lacks a privilege"),
        // A lack of resources, a shutdown, an I/O error or damaged data.
        (_, "53" | "57" | "58" | "XX") => Error::other(with_state("the server has failed")),
        _ => Error::new(ErrorKind::PermissionDenied, with_state("server returned an error")),
    }
}
