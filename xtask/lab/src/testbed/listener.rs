//! Clients of the agents' HTTP listeners, and a way to them from outside the lab.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::time::Duration;
use std::{env, io, thread};

use anyhow::{Context as _, Result, ensure};

use super::{Config, Host, Lab, agents};
use crate::traffic::{HTTP_PORT, Load};

/// The default address of an agent's listener.
pub const LISTENER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 4202);

const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub struct HttpReply {
    pub status: u16,
    /// The status line and the headers.
    pub head: String,
    pub body: String,
}

impl Host {
    /// Sends a request from this host. `request` is method and path, and `name` is the header `Host`.
    ///
    /// # Errors
    /// The connection fails or times out, or the response is not HTTP in UTF-8. Any status is accepted.
    pub fn http(&self, server: SocketAddr, request: &str, name: &str) -> Result<HttpReply> {
        let mut stream = self.run(|| TcpStream::connect_timeout(&server, TIMEOUT))??;
        stream.set_read_timeout(Some(TIMEOUT))?;
        // With version 1.0, no server sends chunks.
        stream.write_all(format!("{request} HTTP/1.0\r\nHost: {name}\r\n\r\n").as_bytes())?;
        let bytes = read_in_pieces(stream).with_context(|| format!("{server} does not respond to {request}"))?;
        let text = String::from_utf8(bytes).with_context(|| format!("the response to {request} is not text"))?;
        let (head, body) = text.split_once("\r\n\r\n").with_context(|| format!("{request}: no header in {text:?}"))?;
        let status = head.split(' ').nth(1).and_then(|status| status.parse().ok()).context("no status")?;
        Ok(HttpReply { status, head: head.to_owned(), body: body.to_owned() })
    }
}

/// Reads to the end. `read_to_end` would ask for megabytes at once, and a kernel without preemption would let the
/// heartbeats of all nodes wait for that call.
fn read_in_pieces(mut stream: TcpStream) -> io::Result<Vec<u8>> {
    let mut all = Vec::new();
    let mut piece = vec![0; 64 << 10];
    loop {
        match stream.read(&mut piece) {
            Ok(0) => return Ok(all),
            Ok(length) => all.extend_from_slice(&piece[..length]),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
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

impl Lab {
    /// Passes each connection to the listener of the first node that runs, on threads of this process.
    pub fn forward_console(&self, outside: TcpListener) -> Result<()> {
        let nodes: Vec<Host> = self.nodes().iter().map(|node| self.host(node)).collect::<Result<_>>()?;
        thread::spawn(move || {
            for browser in outside.incoming().flatten() {
                let connect = |node: &Host| node.run(|| TcpStream::connect_timeout(&LISTENER, TIMEOUT)).ok()?.ok();
                if let Some(agent) = nodes.iter().find_map(connect) {
                    thread::spawn(move || join(&browser, &agent));
                }
            }
        });
        Ok(())
    }

    /// Serves the console at a port of this host, and sends requests so that it has something to show. It does not end.
    pub(super) fn serve_console(&self, port: u16) -> Result<()> {
        let address = SocketAddr::new(LISTENER.ip(), port);
        let outside = TcpListener::bind(address);
        self.forward_console(outside.with_context(|| format!("cannot listen at {address}: choose another --port"))?)?;
        println!("the console is at http://{address}/");
        let load = Load::new(Config::standard(&self.topology).targets(HTTP_PORT), 50, Duration::from_secs(60));
        loop {
            self.client().run(|| load.run())?;
        }
    }

    /// Runs `lab console` in the background until the lab is taken down, and returns its address. It runs the current
    /// executable, so only `xtask` can call this.
    pub(crate) fn start_console(&self) -> Result<SocketAddr> {
        let address = TcpListener::bind(LISTENER).or_else(|_| TcpListener::bind((LISTENER.ip(), 0)))?.local_addr()?;
        let mut command = Command::new(env::current_exe().context("cannot find the path of this program")?);
        command.args(["lab", "console", "--name", &self.topology.name, "--port", &address.port().to_string()]);
        let console = self.spawn(self.client().name(), "console", command)?;
        agents::wait_for(&console, &[], TIMEOUT, || {
            Ok(TcpStream::connect(address).err().map(|error| error.to_string()))
        })?;
        Ok(address)
    }
}

/// Copies in both directions until each has ended. An error only means that one side has left.
fn join(one: &TcpStream, other: &TcpStream) {
    let copy = |mut from: &TcpStream, mut to: &TcpStream| {
        let _ = io::copy(&mut from, &mut to);
        let _ = to.shutdown(Shutdown::Write);
    };
    thread::scope(|scope| {
        scope.spawn(|| copy(one, other));
        copy(other, one);
    });
}
