//! HTTP requests, each over a new connection.

use std::io::{BufReader, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use redirector_base::net::socket::enable;
use socket2::{Domain, Socket, Type};

use super::Failure;
use super::http::{Head, digest};
use crate::testbed::client_addresses;

#[derive(Clone, Debug)]
pub struct Response {
    /// Name of the backend, from the response.
    pub backend: String,
    /// Client's address, as the backend saw it.
    pub client: SocketAddr,
    /// Server's address, as the backend saw it. Through a VIP, it is the VIP.
    pub server: SocketAddr,
    /// Time from connecting to the last byte.
    pub elapsed: Duration,
}

/// GETs a path, and verifies that the response contains the path, source and destination of this request.
pub fn fetch(server: SocketAddr, path: &str, source: Option<IpAddr>, timeout: Duration) -> Result<Response> {
    let started = Instant::now();
    let stream = connect(server, source, timeout)?;
    let client = stream.local_addr()?;
    request(&stream, server, path, "Connection: close")?;
    let (head, body) = receive(&stream).with_context(|| format!("reading the response of {server}"))?;
    ensure!(status(&head)? == 200, "{server} responded {}: {}", head.first, body.trim());
    ensure!(field(&body, "path")? == path, "{server} got a request for {path} and responded {body:?}");
    let response = Response {
        backend: field(&body, "backend")?.to_owned(),
        client: canonical(field(&body, "client")?.parse().context("the client's address")?),
        server: canonical(field(&body, "server")?.parse().context("the server's address")?),
        elapsed: started.elapsed(),
    };
    ensure!(response.server == server, "sent to {server}, but the backend saw {}", response.server);
    ensure!(response.client == client, "sent from {client}, but the backend saw {}", response.client);
    Ok(response)
}

/// GETs a path that fills a whole packet in both directions, and returns the backend's name. It works through NAT.
pub fn fetch_large(server: SocketAddr, source: Option<IpAddr>, timeout: Duration) -> Result<String> {
    let stream = connect(server, source, timeout)?;
    let path = format!("/{:/<1500}", stream.local_addr()?.to_string());
    request(&stream, server, &path, "Connection: close")?;
    let (_, body) = receive(&stream)?;
    ensure!(field(&body, "path")? == path, Failure::Astray);
    Ok(field(&body, "backend")?.to_owned())
}

/// POSTs a body, verifies that a backend received it unchanged, and returns the backend's name.
pub fn upload(server: SocketAddr, body: &str, timeout: Duration) -> Result<String> {
    let mut stream = connect(server, None, timeout)?;
    let head = format!("POST / HTTP/1.1\r\nHost: {server}\r\nContent-Length: {}\r\n\r\n", body.len());
    stream.write_all(head.as_bytes()).and_then(|()| stream.write_all(body.as_bytes())).context("sending the body")?;
    let (head, response_body) = receive(&stream)?;
    ensure!(status(&head)? == 200, "{server} responded {}", head.first);
    let (backend, received) = response_body.trim().split_once(' ').context("no backend in the response")?;
    ensure!(received == digest(body).to_string(), "{server} received another body");
    Ok(backend.to_owned())
}

/// Returns the source and the target of the flow with this number. The source changes only after all targets had their
/// turn, so that every pair occurs.
pub(super) fn nth_flow(targets: &[SocketAddr], number: usize) -> (IpAddr, SocketAddr) {
    let target = targets[number % targets.len()];
    let sources = client_addresses(target.ip());
    (sources[number / targets.len() % sources.len()], target)
}

/// Connects, from `source` if given.
pub(super) fn connect(server: SocketAddr, source: Option<IpAddr>, timeout: Duration) -> Result<TcpStream> {
    let socket = Socket::new(Domain::for_address(server), Type::STREAM, None)?;
    if let Some(source) = source {
        // Without it, bind() chooses a port that is free for all destinations, and soon finds none.
        enable(&socket, libc::IPPROTO_IP, libc::IP_BIND_ADDRESS_NO_PORT)?;
        socket
            .bind(&SocketAddr::from((source, 0)).into())
            .with_context(|| format!("cannot use the source {source}"))?;
    }
    socket.connect_timeout(&server.into(), timeout).with_context(|| format!("connecting to {server}"))?;
    let stream = TcpStream::from(socket);
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.set_write_timeout(Some(timeout))?;
    Ok(stream)
}

pub(super) fn request(mut stream: &TcpStream, server: SocketAddr, path: &str, fields: &str) -> Result<()> {
    let text = format!("GET {path} HTTP/1.1\r\nHost: {server}\r\n{fields}\r\n\r\n");
    stream.write_all(text.as_bytes()).with_context(|| format!("sending a request to {server}"))
}

/// Reads the head and the body of a response.
pub(super) fn receive(stream: &TcpStream) -> Result<(Head, String)> {
    let mut input = BufReader::new(stream);
    let head = Head::read(&mut input)?.context("the server closed the connection")?;
    let body = head.read_body(&mut input)?;
    Ok((head, body))
}

/// Returns the value of the line `KEY: VALUE` in a body.
pub(super) fn field<'a>(body: &'a str, key: &str) -> Result<&'a str> {
    let value = body.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(": "));
    value.with_context(|| format!("no {key} in the response {body:?}"))
}

pub(super) fn status(head: &Head) -> Result<u16> {
    let status = head.first.strip_prefix("HTTP/1.1 ").and_then(|rest| rest.split(' ').next()?.parse().ok());
    status.with_context(|| format!("no HTTP status line: {:?}", head.first))
}

/// Returns the wildcard address of the server's family, with port 0.
pub(super) fn any_port(server: SocketAddr) -> SocketAddr {
    match server {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    }
}

/// Converts an IPv4-mapped IPv6 address, which a server with a dual-stack socket sees.
pub(super) fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}
