//! HTTP connections that stay open, and send nothing between two requests.

use std::io::BufReader;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result};

use super::client::{canonical, connect, request};
use super::http::Head;
use crate::testbed::client_addresses;

/// An open connection.
#[derive(Debug)]
pub struct KeptConnection {
    stream: TcpStream,
    pub source: SocketAddr,
    pub target: SocketAddr,
    /// The backend of the last response. Empty before the first.
    pub backend: String,
    /// The source as that backend saw it.
    pub seen_source: Option<SocketAddr>,
}

impl KeptConnection {
    /// Connects, and sends nothing. `number` selects the target and the client's address.
    ///
    /// # Errors
    /// The connection cannot be opened within the timeout.
    pub fn open(targets: &[SocketAddr], number: usize, timeout: Duration) -> Result<Self> {
        let target = targets[number % targets.len()];
        let sources = client_addresses(target.ip());
        Self::open_from(Some(sources[number / targets.len() % sources.len()]), target, timeout)
    }

    /// Connects from this address, or from the one that the kernel selects.
    pub(crate) fn open_from(source: Option<IpAddr>, target: SocketAddr, timeout: Duration) -> Result<Self> {
        let stream = connect(target, source, timeout)?;
        Ok(Self { source: stream.local_addr()?, stream, target, backend: String::new(), seen_source: None })
    }

    /// Sends a request.
    ///
    /// # Errors
    /// The connection is broken, or the write times out.
    pub fn send(&self) -> Result<()> {
        request(&self.stream, self.target, "/kept", "Connection: keep-alive")
    }

    /// Waits for the response to a request.
    ///
    /// # Errors
    /// The connection ends or times out, or the response is malformed or names no backend.
    pub fn receive(&mut self, timeout: Duration) -> Result<()> {
        self.stream.set_read_timeout(Some(timeout.max(Duration::from_millis(1))))?;
        let mut input = BufReader::new(&self.stream);
        let body = Head::read(&mut input)?.context("the server closed the connection")?.read_body(&mut input)?;
        let backend = body.lines().find_map(|line| line.strip_prefix("backend: "));
        backend.context("no backend in the response")?.clone_into(&mut self.backend);
        self.seen_source = body.lines().find_map(|line| line.strip_prefix("client: ")?.parse().ok()).map(canonical);
        Ok(())
    }
}
