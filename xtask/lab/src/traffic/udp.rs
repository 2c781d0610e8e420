//! UDP echo server, which replies from the address that got the datagram, and its client.

use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use redirector_base::net::datagram;
use rustix::net::sockopt::set_socket_recv_buffer_size_force;

use super::client::any_port;

/// Time until a waiting thread notices that the server stops.
const STOP_POLL: Duration = Duration::from_millis(200);
const DATAGRAM_BYTES_MAX: usize = 65536;
/// Receive buffer. A frame of native XDP counts as a page, so the default of 208 KiB holds only fifty datagrams, and a
/// busy machine would lose the others.
const BUFFER_BYTES: usize = 4 << 20;

/// Server socket. Its host has many addresses, so each reply must set its source address.
pub(super) struct Echo(UdpSocket);

impl Echo {
    pub(super) fn bind(port: u16) -> io::Result<Self> {
        let socket = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, port))?;
        socket.set_read_timeout(Some(STOP_POLL))?;
        datagram::report_arrivals(&socket)?;
        // Without the privilege, keep the default size.
        let _ = set_socket_recv_buffer_size_force(&socket, BUFFER_BYTES);
        Ok(Self(socket))
    }

    /// Replies to each datagram with the name, a space, and the datagram.
    pub(super) fn serve(&self, name: &str, stop: &AtomicBool) {
        let prefix = format!("{name} ");
        let mut buffer = vec![0; prefix.len() + DATAGRAM_BYTES_MAX];
        buffer[..prefix.len()].copy_from_slice(prefix.as_bytes());
        while !stop.load(Ordering::Relaxed) {
            // A timeout lets the loop check `stop`. Clients report missing replies.
            let _ = self.echo_one(&mut buffer, prefix.len());
        }
    }

    /// Receives a datagram behind the prefix and sends both back, from the address that got the datagram.
    fn echo_one(&self, buffer: &mut [u8], prefix: usize) -> io::Result<()> {
        let arrival = datagram::receive(&self.0, &mut buffer[prefix..])?;
        datagram::send_from(&self.0, &buffer[..prefix + arrival.length], arrival.destination, arrival.source)
    }
}

/// Sends a datagram, verifies that it is echoed unchanged from the same address, and returns the backend's name.
pub fn ask(server: SocketAddr, source: Option<IpAddr>, payload: &[u8], timeout: Duration) -> Result<String> {
    let socket = UdpSocket::bind((source.unwrap_or(any_port(server).ip()), 0)).context("binding a UDP socket")?;
    socket.set_read_timeout(Some(timeout))?;
    // A connected socket receives only datagrams from this peer.
    socket.connect(server).with_context(|| format!("no route to {server}"))?;
    socket.send(payload).with_context(|| format!("sending to {server}"))?;
    let mut reply = vec![0; DATAGRAM_BYTES_MAX];
    let length = socket.recv(&mut reply).with_context(|| format!("no reply from {server} within {timeout:?}"))?;
    let reply = &reply[..length];
    let space = reply.iter().position(|&byte| byte == b' ').context("no backend in the reply")?;
    ensure!(&reply[space + 1..] == payload, "{server} echoed another datagram");
    String::from_utf8(reply[..space].to_vec()).context("the backend's name is not text")
}
