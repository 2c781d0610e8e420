//! A netlink socket that handles one request at a time.

use std::io;

use netlink_packet_core::{NLM_F_ACK_TLVS, NLM_F_CAPPED, NLM_F_DUMP_INTR, NLMSG_DONE, NLMSG_ERROR};
use netlink_sys::protocols::{NETLINK_NETFILTER, NETLINK_ROUTE};
use netlink_sys::{Socket, SocketAddr};
use rustix::net::sockopt::set_socket_send_buffer_size_force;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::Error;
use super::wire::{self, Message, Request};
use crate::net::socket::register;

/// Attempts to read a table that changes during the dump.
const DUMPS_MAX: usize = 8;

pub(super) struct Connection {
    socket: AsyncFd<Socket>,
    sequence: u32,
}

impl Connection {
    /// Opens a socket in the network namespace of this thread.
    pub(super) fn open(protocol: isize, groups: &[u32]) -> Result<Self, Error> {
        let socket = open_async_socket(protocol, groups).map_err(socket_error("open a socket"))?;
        Ok(Self { socket, sequence: 0 })
    }

    /// Opens a socket for requests about links, addresses, neighbours and routes.
    pub(super) fn rtnetlink() -> Result<Self, Error> {
        Self::open(NETLINK_ROUTE, &[])
    }

    /// Sends a request, and collects the results of `parse` for each message of the reply.
    pub(super) async fn query<T>(
        &mut self,
        request: Request,
        parse: impl Fn(Message<'_>) -> Option<T>,
    ) -> Result<Vec<T>, Error> {
        set_filter(self.socket.get_ref(), &request)?;
        for _ in 0..DUMPS_MAX {
            if let Some(reply) = self.query_once(&request, &parse).await? {
                return Ok(reply);
            }
        }
        Err(Error::Inconsistent(request.what))
    }

    /// Returns `None` if the table changed during the dump.
    async fn query_once<T>(
        &mut self,
        request: &Request,
        parse: impl Fn(Message<'_>) -> Option<T>,
    ) -> Result<Option<Vec<T>>, Error> {
        self.sequence += 1;
        let bytes = request.encode(self.sequence);
        self.socket
            .async_io(Interest::WRITABLE, |socket| socket.send_to(&bytes, &SocketAddr::new(0, 0), 0))
            .await
            .map_err(socket_error("send a request"))?;
        let mut reply = Reply::new(request, self.sequence);
        loop {
            let datagram = self.receive().await.map_err(socket_error("receive a reply"))?;
            if reply.read(&datagram, &parse)? {
                return Ok(reply.is_consistent.then_some(reply.results));
            }
        }
    }

    /// Discards all waiting datagrams. After an overflow, the kernel drops further datagrams until the socket is empty,
    /// without reporting it again.
    pub(super) fn drain(&self) {
        loop {
            match self.socket.get_ref().recv_from_full() {
                Err(error) if error.raw_os_error() != Some(libc::ENOBUFS) => return,
                _ => {}
            }
        }
    }

    /// Receives the next datagram.
    pub(super) async fn receive(&self) -> io::Result<Vec<u8>> {
        let (datagram, _) = self.socket.async_io(Interest::READABLE, Socket::recv_from_full).await?;
        Ok(datagram)
    }
}

pub(super) fn open_socket(protocol: isize) -> io::Result<Socket> {
    let mut socket = Socket::new(protocol)?;
    socket.bind_auto()?;
    // Request error texts, and error replies without a copy of the request. Both exist since Linux 4.12.
    socket.set_ext_ack(true)?;
    socket.set_cap_ack(true)?;
    Ok(socket)
}

fn open_async_socket(protocol: isize, groups: &[u32]) -> io::Result<AsyncFd<Socket>> {
    let socket = open_socket(protocol)?;
    socket.set_non_blocking(true)?;
    for &group in groups {
        socket.add_membership(group)?;
    }
    register(socket)
}

/// For `map_err`: names the step at which a socket has failed.
pub(super) fn socket_error(doing: &'static str) -> impl Fn(io::Error) -> Error {
    move |source| Error::Socket { doing, source }
}

fn set_filter(socket: &Socket, request: &Request) -> Result<(), Error> {
    socket.set_netlink_get_strict_chk(request.is_filtered).map_err(socket_error("set the filter of a request"))
}

fn send_blocking(socket: &Socket, datagram: &[u8]) -> Result<usize, Error> {
    socket.send_to(datagram, &SocketAddr::new(0, 0), 0).map_err(socket_error("send a request"))
}

fn receive_blocking(socket: &Socket) -> Result<Vec<u8>, Error> {
    let (datagram, _) = socket.recv_from_full().map_err(socket_error("receive a reply"))?;
    Ok(datagram)
}

/// The part of a reply that has arrived.
struct Reply<T> {
    what: &'static str,
    sequence: u32,
    results: Vec<T>,
    /// False if the table changed during the dump.
    is_consistent: bool,
}

impl<T> Reply<T> {
    fn new(request: &Request, sequence: u32) -> Self {
        Self { what: request.what, sequence, results: Vec::new(), is_consistent: true }
    }

    /// Adds the messages of a datagram. Returns whether the reply is complete.
    fn read(&mut self, datagram: &[u8], parse: impl Fn(Message<'_>) -> Option<T>) -> Result<bool, Error> {
        for message in wire::messages(datagram).filter(|message| message.sequence == self.sequence) {
            self.is_consistent &= message.flags & NLM_F_DUMP_INTR == 0;
            match message.kind {
                NLMSG_ERROR | NLMSG_DONE => return check_result(self.what, message).map(|()| true),
                _ => self.results.extend(parse(message)),
            }
        }
        Ok(false)
    }
}

/// As [`Connection::query`], for links, addresses or routes, and without a runtime.
pub(super) fn query_blocking<T>(request: &Request, parse: impl Fn(Message<'_>) -> Option<T>) -> Result<Vec<T>, Error> {
    query_blocking_in(NETLINK_ROUTE, request, parse)
}

/// As [`query_blocking`], for any protocol of netlink.
pub(super) fn query_blocking_in<T>(
    protocol: isize,
    request: &Request,
    parse: impl Fn(Message<'_>) -> Option<T>,
) -> Result<Vec<T>, Error> {
    let socket = open_socket(protocol).map_err(socket_error("open a socket"))?;
    set_filter(&socket, request)?;
    for sequence in 1..=DUMPS_MAX as u32 {
        send_blocking(&socket, &request.encode(sequence))?;
        let mut reply = Reply::new(request, sequence);
        while !reply.read(&receive_blocking(&socket)?, &parse)? {}
        if reply.is_consistent {
            return Ok(reply.results);
        }
    }
    Err(Error::Inconsistent(request.what))
}

/// As [`query_blocking`], but returns `None` as soon as there are more than `limit` results, or if the table has changed.
pub(super) fn query_at_most<T>(
    limit: usize,
    request: &Request,
    parse: impl Fn(Message<'_>) -> Option<T>,
) -> Result<Option<Vec<T>>, Error> {
    let socket = open_socket(NETLINK_ROUTE).map_err(socket_error("open a socket"))?;
    send_blocking(&socket, &request.encode(1))?;
    let mut reply = Reply::new(request, 1);
    while reply.results.len() <= limit {
        if reply.read(&receive_blocking(&socket)?, &parse)? {
            return Ok(reply.is_consistent.then_some(reply.results));
        }
    }
    Ok(None)
}

/// Sends requests to nftables as one transaction. Blocks.
pub(super) fn execute_batch(what: &'static str, requests: &[Request]) -> Result<(), Error> {
    let Some((last, others)) = requests.split_last() else { return Ok(()) };
    // Only the last request is acknowledged, so the first reply is the result of all.
    let mut bytes = batch_delimiter(libc::NFNL_MSG_BATCH_BEGIN);
    bytes.extend(others.iter().flat_map(|request| request.encode_unacknowledged(1)));
    bytes.extend(last.encode(1));
    bytes.extend(batch_delimiter(libc::NFNL_MSG_BATCH_END));

    let socket = open_socket(NETLINK_NETFILTER).map_err(socket_error("open a socket for nftables"))?;
    // After one error, thousands may follow. The first must still be read.
    socket.set_no_enobufs(true).map_err(socket_error("open a socket for nftables"))?;
    // The transaction is one datagram. If the buffer cannot grow and is too small, sending fails.
    let _ = set_socket_send_buffer_size_force(&socket, bytes.len());

    send_blocking(&socket, &bytes)?;
    wire::messages(&receive_blocking(&socket)?).try_for_each(|message| check_result(what, message))
}

/// Encodes the message that begins or ends a transaction of nftables.
fn batch_delimiter(kind: i32) -> Vec<u8> {
    Request::raw("use nftables", kind as u16, 0, vec![0, 0, 0, libc::NFNL_SUBSYS_NFTABLES as u8])
        .encode_unacknowledged(1)
}

/// As [`execute`], without a runtime.
pub(super) fn execute_blocking(request: &Request) -> Result<(), Error> {
    query_blocking(request, |_| None::<()>).map(drop)
}

/// Sends a request that deletes something. It is no error if another program has deleted it first. Blocks.
pub(super) fn delete_if_present(request: &Request) -> Result<(), Error> {
    ignore(&[libc::EADDRNOTAVAIL, libc::ESRCH, libc::ENODEV], execute_blocking(request))
}

/// Sends a request about links, addresses or routes that has no reply but its result.
pub(super) async fn execute(request: Request) -> Result<(), Error> {
    Connection::rtnetlink()?.query(request, |_| None::<()>).await.map(drop)
}

/// Treats a rejection with one of these error codes as an empty reply.
pub(super) fn ignore<T: Default>(codes: &[i32], reply: Result<T, Error>) -> Result<T, Error> {
    match reply {
        Err(error) if error.is_rejected_with(codes) => Ok(T::default()),
        reply => reply,
    }
}

/// Returns the error in the last message of a reply; code 0 means success.
fn check_result(request: &'static str, message: Message<'_>) -> Result<(), Error> {
    const NLMSGERR_ATTR_MSG: u16 = 1;
    let code = message.body.first_chunk().map_or(0, |bytes| i32::from_ne_bytes(*bytes));
    if code == 0 {
        return Ok(());
    }
    // The attributes follow the error code and, in a capped error, the header of the request.
    let is_capped = message.kind == NLMSG_ERROR && message.flags & NLM_F_CAPPED != 0;
    let attributes = message.body.get(if is_capped { 4 + wire::HEADER } else { 4 }..).unwrap_or_default();
    let has_text = message.flags & NLM_F_ACK_TLVS != 0;
    let text = wire::attribute(attributes, NLMSGERR_ATTR_MSG).filter(|_| has_text).map(|text| wire::text(&text));
    Err(Error::Rejected { request, message: text, source: io::Error::from_raw_os_error(-code) })
}
