//! Queue of one-way messages for one peer and channel.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use tokio::sync::{Semaphore, mpsc};

use super::frame::PAYLOAD_MAX;

/// Most frames that may wait for a peer on one channel.
pub(super) const FRAMES_MAX: usize = 1024;

/// Most bytes that may wait for a peer on one channel: two payloads of maximum length.
const BYTES_MAX: usize = 2 * PAYLOAD_MAX;

/// Most unanswered requests to a peer on one channel.
pub(super) const REQUESTS_MAX: usize = 32;

#[derive(Debug)]
pub(super) struct SendQueue {
    queue: mpsc::Sender<Vec<u8>>,
    pub(super) bytes: AtomicUsize,
    pub(super) requests: Semaphore,
}

impl SendQueue {
    pub(super) fn new() -> (Self, mpsc::Receiver<Vec<u8>>) {
        let (queue, waiting) = mpsc::channel(FRAMES_MAX);
        (Self { queue, bytes: AtomicUsize::new(0), requests: Semaphore::new(REQUESTS_MAX) }, waiting)
    }

    /// Queues a message. Returns false if the queue is full.
    pub(super) fn put(&self, payload: Vec<u8>) -> bool {
        let size = payload.len();
        let room = |bytes: usize| bytes.checked_add(size).filter(|&bytes| bytes <= BYTES_MAX);
        if self.bytes.fetch_update(Relaxed, Relaxed, room).is_err() {
            return false;
        }
        let queued = self.queue.try_send(payload).is_ok();
        if !queued {
            self.bytes.fetch_sub(size, Relaxed);
        }
        queued
    }
}
