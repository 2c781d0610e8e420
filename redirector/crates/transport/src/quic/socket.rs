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
pub(super) struct DrillSocket {
    inner: Arc<dyn AsyncUdpSocket>,
    /// End of the drill, in monotonic ns; 0 without a drill.
    drill_until: AtomicU64,
}

impl DrillSocket {
    pub(super) fn new(inner: Arc<dyn AsyncUdpSocket>) -> Self {
        Self { inner, drill_until: AtomicU64::new(0) }
    }

    pub(super) fn set_drill_until(&self, time_ns: u64) {
        self.drill_until.store(time_ns, Relaxed);
    }

    fn is_in_drill(&self) -> bool {
        let until = self.drill_until.load(Relaxed);
        until != 0 && now() < until
    }
}

impl AsyncUdpSocket for DrillSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.inner.clone().create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        if self.is_in_drill() { Ok(()) } else { self.inner.try_send(transmit) }
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        self.inner.poll_recv(context, buffers, meta).map_ok(|count| if self.is_in_drill() { 0 } else { count })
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
