//! Server of a backend: HTTP and echoed lines over TCP, and an echo over UDP. Both sockets serve IPv4 and IPv6.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context, Result};
use socket2::{Domain, SockRef, Socket, Type};

use super::http::{ECHO_LINES, Head, digest};
use super::realtime::set_realtime_priority;
use super::{ECHO_PORT, HTTP_PORT, udp};

/// Maximum number of connections, so that a lab cannot exhaust its machine.
const CONNECTIONS_MAX: usize = 8192;
const BACKLOG: i32 = 4096;
const STACK_BYTES: usize = 128 << 10;
/// Time after which an idle connection is closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3600);
const LINE_BYTES_MAX: u64 = 4096;
/// Size of `/big`. The download of Getting started then takes a minute.
const BIG_BYTES: u64 = 300 << 20;

/// A running server. Dropping it ends its threads.
#[derive(Debug)]
pub struct Server {
    stop: Arc<AtomicBool>,
    listener: Arc<TcpListener>,
    threads: Vec<JoinHandle<()>>,
}

impl Server {
    /// Listens on all addresses of the current network namespace.
    pub fn start(name: &str) -> Result<Self> {
        Self::start_with(name, false)
    }

    /// As [`Server::start`]. The UDP echo may get real-time priority, if the kernel permits it.
    pub(crate) fn start_with(name: &str, is_realtime: bool) -> Result<Self> {
        let mut server = Self::start_http(name, HTTP_PORT)?;
        let echo = udp::Echo::bind(ECHO_PORT).with_context(|| format!("cannot listen on UDP port {ECHO_PORT}"))?;
        let stop = server.stop.clone();
        let name = name.to_owned();
        server.threads.push(thread::spawn(move || {
            if is_realtime {
                set_realtime_priority();
            }
            echo.serve(&name, &stop);
        }));
        Ok(server)
    }

    /// As [`Server::start`], but only for TCP, and on this port.
    pub fn start_http(name: &str, port: u16) -> Result<Self> {
        let listener = Arc::new(listen(port).with_context(|| format!("cannot listen on TCP port {port}"))?);
        let stop = Arc::new(AtomicBool::new(false));
        let accepting = {
            let listener = listener.clone();
            let stop = stop.clone();
            let name: Arc<str> = name.into();
            thread::spawn(move || accept(&listener, &name, &stop))
        };
        Ok(Self { stop, listener, threads: vec![accepting] })
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        // On a listening socket, this wakes the thread that waits in accept().
        let _ = SockRef::from(&self.listener).shutdown(Shutdown::Both);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

fn listen(port: u16) -> std::io::Result<TcpListener> {
    let socket = Socket::new(Domain::IPV6, Type::STREAM, None)?;
    socket.set_only_v6(false)?;
    socket.set_reuse_address(true)?;
    socket.bind(&SocketAddr::from((Ipv6Addr::UNSPECIFIED, port)).into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

/// Serves each connection in a thread until the server stops, and then ends them all.
///
/// The threads do not poll for the stop: with thousands of idle connections, that would starve the agents.
fn accept(listener: &TcpListener, name: &Arc<str>, stop: &AtomicBool) {
    let mut connections: Vec<Weak<TcpStream>> = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        // Fails if no descriptors are free, or if the server stops.
        let Ok((stream, _)) = listener.accept() else {
            thread::sleep(Duration::from_millis(1));
            continue;
        };
        connections.retain(|connection| connection.strong_count() > 0);
        if connections.len() >= CONNECTIONS_MAX {
            continue;
        }
        let stream = Arc::new(stream);
        let name = name.clone();
        connections.push(Arc::downgrade(&stream));
        // Clients report failed connections.
        let _ = thread::Builder::new().stack_size(STACK_BYTES).spawn(move || serve(&stream, &name));
    }
    for connection in connections.iter().filter_map(Weak::upgrade) {
        // This wakes the thread that waits in read().
        let _ = connection.shutdown(Shutdown::Read);
    }
}

fn serve(mut stream: &TcpStream, name: &str) -> Result<()> {
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(IDLE_TIMEOUT))?;
    stream.set_write_timeout(Some(IDLE_TIMEOUT))?;
    let mut input = BufReader::new(stream);
    while let Some(head) = Head::read(&mut input)? {
        let mut words = head.first.split(' ');
        let method = words.next().unwrap_or_default();
        let path = words.next().unwrap_or_default().to_owned();
        if method == "POST" {
            let body = head.read_body(&mut input)?;
            respond(stream, "200 OK", &format!("{name} {}\n", digest(&body)), false)?;
            continue;
        }
        if method != "GET" {
            respond(stream, "405 Method Not Allowed", "only GET and POST are served here\n", true)?;
            return Ok(());
        }
        if head.field("upgrade") == Some(ECHO_LINES) {
            return echo_lines(stream, input, name);
        }
        if path == "/big" {
            write!(stream, "HTTP/1.1 200 OK\r\nContent-Length: {BIG_BYTES}\r\n\r\n")?;
            std::io::copy(&mut std::io::repeat(0).take(BIG_BYTES), &mut stream)?;
            continue;
        }
        let client = stream.peer_addr()?;
        let server = stream.local_addr()?;
        let body = format!("backend: {name}\npath: {path}\nclient: {client}\nserver: {server}\n");
        let close = head.field("connection").is_some_and(|value| value.eq_ignore_ascii_case("close"));
        respond(stream, "200 OK", &body, close)?;
        if close {
            // Let the client close first, so that TIME_WAIT is on its side.
            let _ = input.read(&mut [0]);
            return Ok(());
        }
    }
    Ok(())
}

fn respond(mut stream: &TcpStream, status: &str, body: &str, close: bool) -> std::io::Result<()> {
    let connection = if close { "close" } else { "keep-alive" };
    let length = body.len();
    let head = format!(
        "HTTP/1.1 {status}\r\nContent-Type: text/plain\r\nContent-Length: {length}\r\nConnection: {connection}\r\n\r\n"
    );
    stream.write_all((head + body).as_bytes())
}

fn echo_lines(mut stream: &TcpStream, mut input: BufReader<&TcpStream>, name: &str) -> Result<()> {
    let switch = format!("HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: {ECHO_LINES}\r\n\r\n");
    stream.write_all(switch.as_bytes())?;
    let mut line = String::new();
    while (&mut input).take(LINE_BYTES_MAX).read_line(&mut line)? > 0 && line.ends_with('\n') {
        stream.write_all(format!("{name} {line}").as_bytes())?;
        line.clear();
    }
    Ok(())
}
