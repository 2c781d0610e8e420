//! Small servers for backends, and their clients. They keep up with floods, and show what the backend sees.

use std::collections::HashSet;
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::slice;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::testbed::Host;
use parking_lot::Mutex;
use rustix::net::sockopt::{Ipv4PathMtuDiscovery, set_ip_mtu_discover, set_socket_recv_buffer_size_force};
use socket2::{Domain, SockRef, Socket, Type};

use crate::harness::REPLY_TIMEOUT;
use crate::harness::servers::{Worker, wait_for_connection};

/// The start of all data that only one client may get.
pub(super) const PRIVATE: &str = "private";

/// How often a server without requests looks whether it shall stop.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Receive buffer for floods. A frame that has passed XDP counts as a page.
pub(super) const FLOOD_BUFFER_BYTES: usize = 32 << 20;

const BACKLOG: i32 = 4096;

/// Starts a TCP server that sends its client's address and `padding` spaces, and closes the connection.
pub(super) fn start_greeter(host: &Host, port: u16, padding: usize) -> Result<Worker> {
    let listener = host.run(|| TcpListener::bind((Ipv6Addr::UNSPECIFIED, port)))??;
    SockRef::from(&listener).listen(BACKLOG)?;
    listener.set_nonblocking(true)?;
    let padding = " ".repeat(padding);
    Ok(Worker::start(move || match listener.accept() {
        Ok((mut stream, client)) => {
            // Clients report what they miss.
            let _ = stream.set_write_timeout(Some(REPLY_TIMEOUT));
            let _ = stream.write_all(format!("{}{padding}", client.ip().to_canonical()).as_bytes());
        }
        Err(_) => wait_for_connection(slice::from_ref(&listener)),
    }))
}

/// The response of a server of [`start_greeter`].
pub(super) struct Greeting {
    /// The client's address, as the backend sees it.
    pub(super) seen_source: IpAddr,
    pub(super) padding: usize,
}

/// Connects from an address of this network namespace, and reads the greeting.
pub(super) fn read_greeting(source: IpAddr, target: SocketAddr, timeout: Duration) -> Result<Greeting> {
    let socket = Socket::new(Domain::for_address(target), Type::STREAM, None)?;
    socket.bind(&SocketAddr::new(source, 0).into())?;
    socket.connect_timeout(&target.into(), timeout).with_context(|| format!("from {source} to {target}"))?;
    socket.set_read_timeout(Some(timeout))?;
    let mut text = String::new();
    TcpStream::from(socket).read_to_string(&mut text).with_context(|| format!("from {source} to {target}"))?;
    let address = text.trim_end();
    Ok(Greeting { seen_source: address.parse()?, padding: text.len() - address.len() })
}

/// A UDP echo server for IPv4. It never fragments.
pub(super) struct DatagramServer {
    /// The sources of the echoed datagrams.
    sources: Arc<Mutex<HashSet<SocketAddr>>>,
    _worker: Worker,
}

impl DatagramServer {
    pub(super) fn start(host: &Host, port: u16) -> Result<Self> {
        let socket = host.run(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)))??;
        socket.set_read_timeout(Some(POLL_INTERVAL))?;
        set_socket_recv_buffer_size_force(&socket, FLOOD_BUFFER_BYTES)?;
        set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::DO)?;

        let sources = Arc::<Mutex<HashSet<_>>>::default();
        let seen = sources.clone();
        let mut buffer = [0; 1500];
        let worker = Worker::start(move || {
            // Clients report the replies that they miss. Health checks are empty.
            if let Ok((length @ 1.., source)) = socket.recv_from(&mut buffer) {
                seen.lock().insert(source);
                let _ = socket.send_to(&buffer[..length], source);
            }
        });
        Ok(Self { sources, _worker: worker })
    }

    /// Returns how many ports of this address have sent datagrams.
    pub(super) fn ports_of(&self, address: IpAddr) -> usize {
        self.sources.lock().iter().filter(|source| source.ip() == address).count()
    }
}

/// A client that has sent one datagram to a [`DatagramServer`].
pub(super) struct DatagramClient {
    socket: UdpSocket,
    request: String,
}

impl DatagramClient {
    /// Sends the request from an address of this network namespace.
    pub(super) fn send(source: IpAddr, target: SocketAddr, request: String) -> Result<Self> {
        let socket = UdpSocket::bind((source, 0))?;
        socket.connect(target)?;
        socket.send(request.as_bytes())?;
        Ok(Self { socket, request })
    }

    /// Waits for the echo of the request.
    pub(super) fn receive(&self, timeout: Duration) -> Result<()> {
        let mut buffer = [0; 1500];
        self.socket.set_read_timeout(Some(timeout))?;
        let length = self.socket.recv(&mut buffer).context("no reply")?;
        let reply = String::from_utf8_lossy(&buffer[..length]);
        ensure!(reply == self.request, "the reply to `{}` is `{reply}`", self.request);
        Ok(())
    }
}
