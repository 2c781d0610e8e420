//! A netlink socket that handles one request at a time.

use std::io;
use std::os::fd::AsRawFd as _;

use netlink_packet_core::{NLM_F_ACK_TLVS, NLM_F_CAPPED, NLM_F_DUMP_INTR, NLMSG_DONE, NLMSG_ERROR};
use netlink_sys::protocols::{NETLINK_NETFILTER, NETLINK_ROUTE};
use netlink_sys::{Socket, SocketAddr};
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
        let open = || {
            let socket = open_socket(protocol)?;
            socket.set_non_blocking(true)?;
            for &group in groups {
                socket.add_membership(group)?;
            }
            register(socket)
        };
        let socket = open().map_err(|source| Error::Socket { doing: "open a socket", source })?;
        Ok(Self { socket, sequence: 0 })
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
            .map_err(|source| Error::Socket { doing: "send a request", source })?;
        let mut reply = Reply::new(request, self.sequence);
        loop {
            let datagram = self.receive().await.map_err(|source| Error::Socket { doing: "receive a reply", source })?;
            if reply.read(&datagram, &parse)? {
                return Ok(reply.is_consistent.then_some(reply.results));
            }
        }
    }

    /// Discards all waiting datagrams. After an overflow, the kernel drops further datagrams until the socket is empty,
    /// without reporting it again.
    pub(super) fn drain(&self) {
        let full = |error: &io::Error| error.raw_os_error() == Some(libc::ENOBUFS);
        while self.socket.get_ref().recv_from_full().map_or_else(|error| full(&error), |_| true) {}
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

fn set_filter(socket: &Socket, request: &Request) -> Result<(), Error> {
    let set = socket.set_netlink_get_strict_chk(request.is_filtered);
    set.map_err(|source| Error::Socket { doing: "set the filter of a request", source })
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
    let failed = |doing| move |source| Error::Socket { doing, source };
    let socket = open_socket(protocol).map_err(failed("open a socket"))?;
    set_filter(&socket, request)?;
    for sequence in 1..=DUMPS_MAX as u32 {
        socket.send_to(&request.encode(sequence), &SocketAddr::new(0, 0), 0).map_err(failed("send a request"))?;
        let mut reply = Reply::new(request, sequence);
        while !reply.read(&socket.recv_from_full().map_err(failed("receive a reply"))?.0, &parse)? {}
        if reply.is_consistent {
            return Ok(reply.results);
        }
    }
    Err(Error::Inconsistent(request.what))
}

/// As [`query_blocking`], but returns `None` as soon as there are more than `most` results, or if the table has changed.
pub(super) fn query_at_most<T>(
    most: usize,
    request: &Request,
    parse: impl Fn(Message<'_>) -> Option<T>,
) -> Result<Option<Vec<T>>, Error> {
    let failed = |doing| move |source| Error::Socket { doing, source };
    let socket = open_socket(NETLINK_ROUTE).map_err(failed("open a socket"))?;
    socket.send_to(&request.encode(1), &SocketAddr::new(0, 0), 0).map_err(failed("send a request"))?;
    let mut reply = Reply::new(request, 1);
    while reply.results.len() <= most {
        if reply.read(&socket.recv_from_full().map_err(failed("receive a reply"))?.0, &parse)? {
            return Ok(reply.is_consistent.then_some(reply.results));
        }
    }
    Ok(None)
}

/// Sends requests to nftables as one transaction. Blocks.
pub(super) fn execute_batch(what: &'static str, requests: &[Request]) -> Result<(), Error> {
    let Some((last, others)) = requests.split_last() else { return Ok(()) };
    let delimiter = |kind: i32| Request::raw(what, kind as u16, 0, vec![0, 0, 0, libc::NFNL_SUBSYS_NFTABLES as u8]);
    // Only the last request is acknowledged, so the first reply is the result of all.
    let mut bytes = delimiter(libc::NFNL_MSG_BATCH_BEGIN).encode_unacknowledged(1);
    bytes.extend(others.iter().flat_map(|request| request.encode_unacknowledged(1)));
    bytes.extend(last.encode(1));
    bytes.extend(delimiter(libc::NFNL_MSG_BATCH_END).encode_unacknowledged(1));

    let failed = |doing| move |source| Error::Socket { doing, source };
    let socket = open_socket(NETLINK_NETFILTER).map_err(failed("open a socket for nftables"))?;
    // After one error, thousands may follow. The first must still be read.
    socket.set_no_enobufs(true).map_err(failed("open a socket for nftables"))?;
    // The transaction is one datagram. If the buffer cannot grow and is too small, sending fails.
    let size = libc::c_int::try_from(bytes.len()).unwrap_or(libc::c_int::MAX);
    let length = size_of_val(&size) as libc::socklen_t;
    // SAFETY: the value outlives the call, and its size is given.
    unsafe {
        libc::setsockopt(socket.as_raw_fd(), libc::SOL_SOCKET, libc::SO_SNDBUFFORCE, (&raw const size).cast(), length)
    };

    socket.send_to(&bytes, &SocketAddr::new(0, 0), 0).map_err(failed("send a request"))?;
    let (reply, _) = socket.recv_from_full().map_err(failed("receive a reply"))?;
    wire::messages(&reply).try_for_each(|message| check_result(what, message))
}

/// Sends a request about links, addresses or routes that has no reply but its result.
pub(super) async fn execute(request: Request) -> Result<(), Error> {
    Connection::open(NETLINK_ROUTE, &[])?.query(request, |_| None::<()>).await.map(drop)
}

/// Returns the error in the last message of a reply; code 0 means success.
fn check_result(request: &'static str, message: Message<'_>) -> Result<(), Error> {
    const NLMSGERR_ATTR_MSG: u16 = 1;
    let number = message.body.first_chunk().map_or(0, |bytes| i32::from_ne_bytes(*bytes));
    if number == 0 {
        return Ok(());
    }
    let capped = message.kind == NLMSG_ERROR && message.flags & NLM_F_CAPPED != 0;
    let words = message.body.get(if capped { 4 + wire::HEADER } else { 4 }..).unwrap_or_default();
    let has_text = message.flags & NLM_F_ACK_TLVS != 0;
    let text = wire::attribute(words, NLMSGERR_ATTR_MSG).filter(|_| has_text).map(|text| wire::text(&text));
    Err(Error::Rejected { request, message: text, source: io::Error::from_raw_os_error(-number) })
}
