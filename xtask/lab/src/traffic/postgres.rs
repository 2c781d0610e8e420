//! A client for PostgreSQL: the simple queries of protocol 3.0, for a server that asks for no password.

use std::io::{BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};

/// The version of the protocol, and the user.
const STARTUP: &[u8] = b"\0\x03\0\0user\0postgres\0\0";

/// A session of the user `postgres`.
#[derive(Debug)]
pub struct PostgresSession(BufReader<TcpStream>);

impl PostgresSession {
    /// Connects, and waits until the server is ready. The time limit applies to each step.
    pub fn open(target: SocketAddr, timeout: Duration) -> Result<Self> {
        let stream = TcpStream::connect_timeout(&target, timeout)?;
        stream.set_read_timeout(Some(timeout))?;
        let mut session = Self(BufReader::new(stream));
        session.send(b"", STARTUP)?;
        session.receive()?;
        Ok(session)
    }

    /// Runs a statement in a transaction of its own. Returns the rows after the commit; they must have one column.
    pub fn query(&mut self, statement: &str) -> Result<Vec<String>> {
        self.send(b"Q", format!("{statement}\0").as_bytes())?;
        self.receive()
    }

    fn send(&mut self, kind: &[u8], body: &[u8]) -> Result<()> {
        let length = u32::try_from(body.len() + 4)?.to_be_bytes();
        Ok(self.0.get_mut().write_all(&[kind, &length, body].concat())?)
    }

    /// Reads messages up to `ReadyForQuery`, and returns the rows among them.
    fn receive(&mut self) -> Result<Vec<String>> {
        let mut rows = Vec::new();
        loop {
            let mut header = [0; 5];
            self.0.read_exact(&mut header)?;
            let [kind, length @ ..] = header;
            let mut body = vec![0; (u32::from_be_bytes(length) as usize).saturating_sub(4)];
            self.0.read_exact(&mut body)?;
            match kind {
                b'Z' => return Ok(rows),
                b'E' => bail!("PostgreSQL: {}", String::from_utf8_lossy(&body).replace('\0', " ")),
                // The number of columns and the length of the first one come before its text.
                b'D' => rows.push(String::from_utf8(body.get(6..).context("a row without a column")?.to_vec())?),
                _ => {}
            }
        }
    }
}
