//! HTTP connections that stay open, and send nothing between two requests.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::Result;

use super::client::{canonical, connect, field, nth_flow, receive, request};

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
    pub fn open(targets: &[SocketAddr], number: usize, timeout: Duration) -> Result<Self> {
        let (source, target) = nth_flow(targets, number);
        Self::open_from(Some(source), target, timeout)
    }

    /// Connects from this address, or from the one that the kernel selects.
    pub(super) fn open_from(source: Option<IpAddr>, target: SocketAddr, timeout: Duration) -> Result<Self> {
        let stream = connect(target, source, timeout)?;
        Ok(Self { source: stream.local_addr()?, stream, target, backend: String::new(), seen_source: None })
    }

    pub fn send(&self) -> Result<()> {
        request(&self.stream, self.target, "/kept", "Connection: keep-alive")
    }

    /// Returns whether [`Self::receive`] has something to read.
    pub(super) fn has_response_within(&self, timeout: Duration) -> Result<bool> {
        self.stream.set_read_timeout(Some(timeout))?;
        match self.stream.peek(&mut [0]) {
            Ok(_) => Ok(true),
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Waits for the response to a request.
    pub fn receive(&mut self, timeout: Duration) -> Result<()> {
        self.stream.set_read_timeout(Some(timeout.max(Duration::from_millis(1))))?;
        let (_, body) = receive(&self.stream)?;
        field(&body, "backend")?.clone_into(&mut self.backend);
        self.seen_source = field(&body, "client").ok().and_then(|client| client.parse().ok()).map(canonical);
        Ok(())
    }

    /// Returns the address that source NAT has given the connection.
    pub fn snat_address(&self) -> Option<IpAddr> {
        self.seen_source.filter(|seen| *seen != self.source).map(|seen| seen.ip())
    }
}
