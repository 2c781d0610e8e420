//! The `ldap` probe: a simple bind (RFC 4511, section 4.2). If no password is configured, a denied bind passes too.

use std::io::{Error, Result};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};

use super::attempt::{Attempt, OpenStream};
use super::connect::Stream;
use super::dialogue::{MAX_MESSAGE_BYTES, malformed, server_full};
use super::limited::LimitedStream;
use super::tls;

/// At this port, TLS begins with the operation StartTLS. At all others, it begins at once.
const PLAIN_PORT: u16 = 389;
const START_TLS: &[u8] = b"1.3.6.1.4.1.1466.20037";

/// Tags of BER.
const INTEGER: u8 = 0x02;
const OCTET_STRING: u8 = 0x04;
const ENUMERATED: u8 = 0x0a;
const SEQUENCE: u8 = 0x30;
const UNBIND_REQUEST: u8 = 0x42;
const BIND_REQUEST: u8 = 0x60;
const EXTENDED_REQUEST: u8 = 0x77;
const CONTEXT_0: u8 = 0x80;

/// Result codes.
const SUCCESS: u8 = 0;
const BUSY: u8 = 51;
/// A server may also say this while it is in maintenance.
const UNWILLING: u8 = 53;
/// These ask for credentials or for TLS.
const DENIED: [u8; 7] = [7, 8, 13, 48, 49, 50, UNWILLING];

pub(super) async fn check(attempt: &Attempt<'_>, mut stream: LimitedStream, open: &mut OpenStream) -> Result<()> {
    if attempt.login().tls && stream.socket().peer_addr()?.port() == PLAIN_PORT {
        let code = request(&mut stream, 1, EXTENDED_REQUEST, &encode(CONTEXT_0, START_TLS)).await?;
        if code != SUCCESS {
            return Err(tls::not_offered());
        }
    }
    let stream = open.insert(tls::start_if_configured(attempt, stream).await?);

    let version = encode(INTEGER, &[3]);
    let name = encode(OCTET_STRING, attempt.login().user.as_deref().unwrap_or_default().as_bytes());
    let password = encode(CONTEXT_0, attempt.password().unwrap_or_default().as_bytes());
    let code = request(stream, 2, BIND_REQUEST, &[version, name, password].concat()).await?;
    // Some servers close the connection after a denied bind.
    let _ = stream.write_all(&message(3, UNBIND_REQUEST, &[])).await;
    if attempt.needs_login() && DENIED.contains(&code) && code != UNWILLING {
        attempt.record_denial();
    }
    match code {
        SUCCESS => Ok(()),
        _ if DENIED.contains(&code) && !attempt.needs_login() => Ok(()),
        _ => Err(Error::other(format!("the bind failed with result code {code}"))),
    }
}

/// Sends a request, and returns the result code of its response, whose tag is `tag + 1`.
async fn request(stream: &mut dyn Stream, id: u8, tag: u8, content: &[u8]) -> Result<u8> {
    stream.write_all(&message(id, tag, content)).await?;
    let response = read_value(stream, SEQUENCE).await?;
    let mut fields = response.as_slice();
    let _id = read_value(&mut fields, INTEGER).await?;
    let result = read_value(&mut fields, tag + 1).await?;
    match read_value(&mut result.as_slice(), ENUMERATED).await?[..] {
        [BUSY] => Err(server_full()),
        [code] => Ok(code),
        _ => Err(malformed("LDAP")),
    }
}

fn message(id: u8, tag: u8, content: &[u8]) -> Vec<u8> {
    encode(SEQUENCE, &[encode(INTEGER, &[id]), encode(tag, content)].concat())
}

/// Encodes a BER value. A length below 128 takes one byte; the long form here is 0x82 and two bytes.
fn encode(tag: u8, content: &[u8]) -> Vec<u8> {
    match (content.len() as u16).to_be_bytes() {
        [0, length @ ..0x80] => [&[tag, length], content].concat(),
        [high, low] => [&[tag, 0x82, high, low], content].concat(),
    }
}

/// Reads a value with this tag. Active Directory writes even short lengths in the long form.
async fn read_value(stream: &mut (impl AsyncRead + Unpin + ?Sized), tag: u8) -> Result<Vec<u8>> {
    if stream.read_u8().await? != tag {
        return Err(malformed("LDAP"));
    }
    // The first byte is the length itself, or 0x80 plus the number of length bytes that follow.
    let first = stream.read_u8().await?;
    let mut length = if first < 0x80 { usize::from(first) } else { 0 };
    for _ in 0x80..first {
        length = length << 8 | usize::from(stream.read_u8().await?);
        if length > MAX_MESSAGE_BYTES {
            return Err(malformed("LDAP"));
        }
    }
    let mut content = vec![0; length];
    stream.read_exact(&mut content).await?;
    Ok(content)
}
