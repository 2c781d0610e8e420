//! Clients of the agents' HTTP listeners.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::{Host, Lab};

/// The default address of an agent's listener.
pub const LISTENER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 4202);

const TIMEOUT: Duration = Duration::from_secs(30);

/// An HTTP response.
#[derive(Debug)]
pub struct HttpReply {
    pub status: u16,
    /// The status line and the headers.
    pub head: String,
    pub body: String,
}

impl Host {
    /// Sends a request from this host. `request` is method and path, and `name` is the header `Host`.
    pub fn http(&self, server: SocketAddr, request: &str, name: &str) -> Result<HttpReply> {
        let mut stream = self.run(|| TcpStream::connect_timeout(&server, TIMEOUT))??;
        stream.set_read_timeout(Some(TIMEOUT))?;
        // With version 1.0, no server sends chunks.
        stream.write_all(format!("{request} HTTP/1.0\r\nHost: {name}\r\n\r\n").as_bytes())?;
        let mut text = String::new();
        stream.read_to_string(&mut text).with_context(|| format!("{server} does not answer {request}"))?;
        let (head, body) = text.split_once("\r\n\r\n").with_context(|| format!("{request}: no header in {text:?}"))?;
        let status = head.split(' ').nth(1).and_then(|status| status.parse().ok()).context("no status")?;
        Ok(HttpReply { status, head: head.to_owned(), body: body.to_owned() })
    }
}

impl Lab {
    /// Asks the listener of a node or witness, from its own host.
    pub fn get(&self, host: &str, path: &str) -> Result<HttpReply> {
        self.host(host)?.http(LISTENER, &format!("GET {path}"), "localhost")
    }

    /// As [`Lab::get`], but must succeed. Returns the body.
    pub fn get_ok(&self, host: &str, path: &str) -> Result<String> {
        let reply = self.get(host, path)?;
        ensure!(reply.status == 200, "{path} on {host}: {reply:?}");
        Ok(reply.body)
    }
}
