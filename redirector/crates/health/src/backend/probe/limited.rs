//! Limits how much a probe reads, so that a server that never stops sending cannot keep the probes' thread busy.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

/// Bytes after which a probe stops reading from a socket. It has room for a TLS handshake, headers and 64 KiB of a body.
const MAX_READ_BYTES: usize = 256 << 10;

/// Number of wrong replies after which a probe without a connection fails.
pub(super) const MAX_DATAGRAMS: usize = 128;

/// The TCP connection of a probe. Reads fail after [`MAX_READ_BYTES`]. It lies below TLS and HTTP, whose libraries
/// skip some messages without telling their caller.
pub(super) struct LimitedStream {
    socket: TcpStream,
    read_bytes: usize,
}

impl LimitedStream {
    pub(super) fn new(socket: TcpStream) -> Self {
        Self { socket, read_bytes: 0 }
    }

    pub(super) fn socket(&self) -> &TcpStream {
        &self.socket
    }
}

impl AsyncRead for LimitedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.read_bytes >= MAX_READ_BYTES {
            let reason = format!("the server sent more than {} KiB", MAX_READ_BYTES >> 10);
            return Poll::Ready(Err(io::Error::other(reason)));
        }
        let filled = buffer.filled().len();
        ready!(Pin::new(&mut self.socket).poll_read(context, buffer))?;
        self.read_bytes += buffer.filled().len() - filled;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for LimitedStream {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}
