//! The transport's socket. It loses all datagrams while a drill keeps the node unreachable.

use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use redirector_base::clock::now;

#[derive(Debug)]
pub(super) struct SilenceableSocket {
    inner: Arc<dyn AsyncUdpSocket>,
    /// Monotonic nanoseconds; 0: no drill.
    silent_until: AtomicU64,
}

impl SilenceableSocket {
    pub(super) fn new(inner: Arc<dyn AsyncUdpSocket>) -> Self {
        Self { inner, silent_until: AtomicU64::new(0) }
    }

    pub(super) fn set_silent_until(&self, time_ns: u64) {
        self.silent_until.store(time_ns, Relaxed);
    }

    fn is_silent(&self) -> bool {
        let until = self.silent_until.load(Relaxed);
        until != 0 && now() < until
    }
}

impl AsyncUdpSocket for SilenceableSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.inner.clone().create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        if self.is_silent() { Ok(()) } else { self.inner.try_send(transmit) }
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        self.inner.poll_recv(context, buffers, meta).map_ok(|count| if self.is_silent() { 0 } else { count })
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.inner.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.inner.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.inner.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.inner.may_fragment()
    }
}
