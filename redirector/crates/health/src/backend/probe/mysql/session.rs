//! The client protocol of MySQL.
//!
//! ```text
//! greeting ─► [TLS] ─► login ─► [other plugin] ─► [whole password] ─► accepted ─► [query] ─► quit
//! ```

use std::io::{Error, ErrorKind, Result};

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::auth::{self, CACHING_SHA2, NATIVE};
use crate::backend::probe::connect::Stream;
use crate::backend::probe::dialogue::{MAX_MESSAGE_BYTES, check_result, malformed, server_full};

/// First bytes of the server's packets.
const OK: u8 = 0x00;
const MORE_DATA: u8 = 0x01;
const GREETING: u8 = 10;
const OTHER_PLUGIN: u8 = 0xfe;
const END_OF_LIST: u8 = 0xfe;
const ERROR: u8 = 0xff;

/// Commands.
const QUIT: u8 = 1;
const QUERY: u8 = 3;

/// Messages of `caching_sha2_password`.
const PUBLIC_KEY_REQUEST: u8 = 2;
const CACHE_HIT: u8 = 3;
const CACHE_MISS: u8 = 4;

/// Capabilities.
const LONG_PASSWORD: u32 = 1;
const PROTOCOL_41: u32 = 1 << 9;
const SSL: u32 = 1 << 11;
const SECURE_CONNECTION: u32 = 1 << 15;
const MULTI_RESULTS: u32 = 1 << 17;
const PLUGIN_AUTH: u32 = 1 << 19;

/// Errors for `max_connections`, a lack of threads, and the limits of a user.
const FULL: [u16; 4] = [1040, 1135, 1203, 1226];
/// Errors for a denied user or host, an unsupported plugin, a locked or expired account, and a login without TLS.
const DENIED: [u16; 12] = [1045, 1130, 1251, 1524, 1698, 1820, 1862, 3118, 3159, 3955, 4150, 4151];

const UNSUPPORTED_PLUGIN: &str =
    "login failed: the account must exist, with mysql_native_password or caching_sha2_password";

/// The state of a connection. It does not own the stream, since TLS replaces that.
#[derive(Default)]
pub(super) struct Session {
    pub(super) offers_tls: bool,
    uses_tls: bool,
    /// The number of the next packet in this exchange.
    sequence: u8,
    /// The authentication plugin that the server has asked for.
    plugin: &'static [u8],
    nonce: Vec<u8>,
}

impl Session {
    /// Reads the server's greeting.
    pub(super) async fn start(stream: &mut dyn Stream) -> Result<Self> {
        let mut session = Self::default();
        let greeting = session.receive(stream).await?;
        session.parse_greeting(&greeting).ok_or_else(|| malformed("MySQL"))?;
        Ok(session)
    }

    fn parse_greeting(&mut self, greeting: &[u8]) -> Option<()> {
        let (_version, rest) = split_at_nul(greeting.strip_prefix(&[GREETING])?);
        // Connection id (4 bytes), start of the nonce (8), filler (1), capabilities (2), and fields that do not matter.
        let (fixed, rest) = rest.split_first_chunk::<31>()?;
        let (end_of_nonce, plugin) = split_at_nul(rest);
        self.offers_tls = u32::from_le_bytes([fixed[13], fixed[14], 0, 0]) & SSL != 0;
        self.nonce = [&fixed[4..12], end_of_nonce].concat();
        self.plugin = if plugin.starts_with(CACHING_SHA2) { CACHING_SHA2 } else { NATIVE };
        Some(())
    }

    pub(super) async fn request_tls(&mut self, stream: &mut dyn Stream) -> Result<()> {
        debug_assert!(self.offers_tls, "the server would count a failed handshake");
        self.uses_tls = true;
        self.send(stream, &self.login_header()).await
    }

    /// Returns capabilities, maximum packet size, character set and padding.
    fn login_header(&self) -> Vec<u8> {
        const UTF8: u8 = 33;
        let tls = if self.uses_tls { SSL } else { 0 };
        // A stored procedure may return rows only with `MULTI_RESULTS`.
        let capabilities = LONG_PASSWORD | PROTOCOL_41 | SECURE_CONNECTION | MULTI_RESULTS | PLUGIN_AUTH | tls;
        let mut header = capabilities.to_le_bytes().to_vec();
        header.extend((MAX_MESSAGE_BYTES as u32).to_le_bytes());
        header.push(UTF8);
        header.extend([0; 23]);
        header
    }

    pub(super) async fn log_in(&mut self, stream: &mut dyn Stream, user: &str, password: &str) -> Result<()> {
        let proof = auth::scramble(self.plugin, password, &self.nonce);
        let login =
            [&self.login_header()[..], user.as_bytes(), &[0, proof.len() as u8], &proof, self.plugin, &[0]].concat();
        self.send(stream, &login).await?;

        let whole_password = format!("{password}\0").into_bytes();
        let mut is_supported = true;
        // A valid login has at most four steps. The limit keeps a hostile server from requesting RSA work forever.
        for _ in 0..4 {
            let request = match self.receive(stream).await {
                // The server's error would suggest a wrong password.
                Err(error) if !is_supported => return Err(Error::new(error.kind(), UNSUPPORTED_PLUGIN)),
                result => result?,
            };
            let response = match request.as_slice() {
                [OK, ..] => return Ok(()),
                [OTHER_PLUGIN, request @ ..] => {
                    let (plugin, nonce) = split_at_nul(request);
                    is_supported = matches!(plugin, NATIVE | CACHING_SHA2);
                    self.nonce = nonce.strip_suffix(&[0]).unwrap_or(nonce).to_vec();
                    auth::scramble(plugin, password, &self.nonce)
                }
                [MORE_DATA, CACHE_HIT] => continue,
                [MORE_DATA, CACHE_MISS] if self.uses_tls => whole_password.clone(),
                [MORE_DATA, CACHE_MISS] => vec![PUBLIC_KEY_REQUEST],
                [MORE_DATA, key @ ..] => auth::encrypt(&whole_password, &self.nonce, key).unwrap_or_default(),
                _ => break,
            };
            self.send(stream, &response).await?;
        }
        Err(malformed("MySQL"))
    }

    pub(super) async fn run_query(
        &mut self,
        stream: &mut dyn Stream,
        query: &str,
        expected: Option<&str>,
    ) -> Result<()> {
        self.sequence = 0;
        self.send(stream, &[&[QUERY], query.as_bytes()].concat()).await?;
        if self.receive(stream).await?.starts_with(&[OK]) {
            return check_result(None, expected);
        }
        // The list of columns precedes the list of rows.
        while !self.receive(stream).await?.starts_with(&[END_OF_LIST]) {}
        check_result(last_column(&self.receive(stream).await?), expected)
    }

    /// Ends the session. Otherwise the server would log an aborted connection.
    pub(super) async fn quit(&mut self, stream: &mut dyn Stream) -> Result<()> {
        self.sequence = 0;
        self.send(stream, &[QUIT]).await
    }

    async fn send(&mut self, stream: &mut dyn Stream, payload: &[u8]) -> Result<()> {
        let [a, b, c, _] = (payload.len() as u32).to_le_bytes();
        let packet = [&[a, b, c, self.sequence], payload].concat();
        self.sequence = self.sequence.wrapping_add(1);
        stream.write_all(&packet).await
    }

    /// Returns the payload of the next packet, unless it is an error.
    async fn receive(&mut self, stream: &mut dyn Stream) -> Result<Vec<u8>> {
        let [a, b, c, sequence] = stream.read_u32().await?.to_be_bytes();
        let length = u32::from_le_bytes([a, b, c, 0]) as usize;
        if length > MAX_MESSAGE_BYTES {
            return Err(malformed("MySQL"));
        }
        self.sequence = sequence.wrapping_add(1);
        let mut payload = vec![0; length];
        stream.read_exact(&mut payload).await?;
        match payload.as_slice() {
            [ERROR, low, high, message @ ..] => Err(server_error(u16::from_le_bytes([*low, *high]), message)),
            _ => Ok(payload),
        }
    }
}

fn server_error(number: u16, message: &[u8]) -> Error {
    tracing::debug!(reply = ?String::from_utf8_lossy(message), "mysql probe got an error");
    if FULL.contains(&number) {
        server_full()
    } else if DENIED.contains(&number) {
        Error::new(ErrorKind::PermissionDenied, format!("server denied the login with error {number}"))
    } else {
        Error::other(format!("server returned error {number}"))
    }
}

/// Returns the last value of a row, or `None` if the packet is no row. NULL is empty.
fn last_column(mut row: &[u8]) -> Option<&[u8]> {
    const NULL: u8 = 0xfb;
    const TWO_BYTE_LENGTH: u8 = 0xfc;
    let mut value: &[u8] = &[];
    while !row.is_empty() {
        (value, row) = match row {
            [length @ ..NULL, rest @ ..] => rest.split_at_checked(usize::from(*length))?,
            [NULL, rest @ ..] => rest.split_at(0),
            [TWO_BYTE_LENGTH, low, high, rest @ ..] => {
                rest.split_at_checked(u16::from_le_bytes([*low, *high]).into())?
            }
            _ => return None,
        };
    }
    Some(value)
}

/// Returns the bytes before and behind the first NUL.
fn split_at_nul(bytes: &[u8]) -> (&[u8], &[u8]) {
    let mut parts = bytes.splitn(2, |byte| *byte == 0);
    (parts.next().unwrap_or_default(), parts.next().unwrap_or_default())
}
