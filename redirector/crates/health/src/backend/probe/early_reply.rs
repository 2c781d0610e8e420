//! Lets hyper read the reply of a server that does not wait for the request.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::connect::Stream;

/// Maximum number of bytes of a reply that a reason shows.
const MAX_SHOWN_BYTES: usize = 40;

/// Wraps a connection so that reads wait until the request is written, and write errors are ignored. Without it, hyper
/// treats a reply before the request or a failed write as an error, and does not read the reply.
pub(super) struct EarlyReply<'a> {
    stream: &'a mut dyn Stream,
    has_written: bool,
    /// Wakes the reader once the request is written.
    reader: Option<Waker>,
    /// The first bytes of the reply.
    beginning: Vec<u8>,
}

impl<'a> EarlyReply<'a> {
    pub(crate) fn new(stream: &'a mut dyn Stream) -> Self {
        Self { stream, has_written: false, reader: None, beginning: Vec::new() }
    }

    /// Returns whether the reply begins with the preface of HTTP/2: a SETTINGS frame on stream 0 (RFC 9113, section 3.4).
    pub(super) fn is_http2(&self) -> bool {
        const SETTINGS: u8 = 4;
        matches!(self.beginning[..], [_, _, _, SETTINGS, 0, 0, 0, 0, 0, ..])
    }

    /// Returns the beginning of a reply that is not HTTP/1.
    pub(super) fn foreign_protocol(&self) -> Option<String> {
        let is_http = self.beginning.iter().zip(b"HTTP/1").all(|(found, expected)| found == expected);
        (!is_http).then(|| String::from_utf8_lossy(&self.beginning).into_owned())
    }
}

impl AsyncRead for EarlyReply<'_> {
    /// Reads nothing before the request is written.
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.has_written {
            self.reader = Some(context.waker().clone());
            return Poll::Pending;
        }
        let filled = buffer.filled().len();
        let result = Pin::new(&mut *self.stream).poll_read(context, buffer);
        let missing = MAX_SHOWN_BYTES - self.beginning.len();
        self.beginning.extend(buffer.filled()[filled..].iter().take(missing));
        result
    }
}

impl AsyncWrite for EarlyReply<'_> {
    /// Reports success if the server has closed the connection: it may have replied before.
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let result = std::task::ready!(Pin::new(&mut *self.stream).poll_write(context, bytes));
        self.has_written = true;
        self.reader.take().into_iter().for_each(Waker::wake);
        Poll::Ready(Ok(result.unwrap_or(bytes.len())))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.stream).poll_flush(context).map(|_| Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.stream).poll_shutdown(context)
    }
}
