//! Wakes a thread when other threads put something into its queues.
//!
//! A crossbeam receiver spins and yields before it sleeps. That is fast under load, but in an idle agent, which wakes
//! dozens of times a second, it took half of the threads' CPU time.

use std::sync::{Arc, OnceLock};
use std::thread::{self, Thread};

use crossbeam::channel::{Sender, TrySendError};
use redirector_types::time::Time;

use crate::clock::TimeExt as _;

/// Wakes one thread. Clones wake the same thread.
#[derive(Clone, Debug, Default)]
pub struct ThreadWaker(Arc<OnceLock<Thread>>);

impl ThreadWaker {
    /// Makes the current thread the one to wake. It must call this before it reads its queues for the first time.
    pub fn register(&self) {
        self.0.get_or_init(thread::current);
    }

    /// Wakes the thread, or makes its next sleep return at once. Call it after the message is in the queue.
    pub fn wake(&self) {
        if let Some(thread) = self.0.get() {
            thread.unpark();
        }
    }

    /// Sleeps until [`ThreadWaker::wake`] or `until`. Returns at once if `wake` was called since the last sleep. May
    /// also return early without a reason.
    pub fn wait(&self, until: Time) {
        thread::park_timeout(until - Time::now());
    }
}

/// The sending end of a bounded queue, which also wakes the receiving thread.
#[derive(Debug)]
pub struct WakingSender<T> {
    queue: Sender<T>,
    waker: ThreadWaker,
}

impl<T> WakingSender<T> {
    /// Combines a queue with the thread that reads it.
    pub fn new(queue: Sender<T>, waker: ThreadWaker) -> Self {
        Self { queue, waker }
    }

    /// Sends a message and wakes the thread.
    pub fn try_send(&self, message: T) -> Result<(), TrySendError<T>> {
        self.queue.try_send(message)?;
        self.waker.wake();
        Ok(())
    }
}

impl<T> Clone for WakingSender<T> {
    fn clone(&self) -> Self {
        Self { queue: self.queue.clone(), waker: self.waker.clone() }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use crossbeam::channel::bounded;

    use super::*;

    #[test]
    fn receiver_never_sleeps_through_a_message() {
        const SENT: u32 = 10_000;
        let waker = ThreadWaker::default();
        let (queue_sender, queue) = bounded(SENT as usize);
        let sender = WakingSender::new(queue_sender, waker.clone());
        let receiver_waker = waker;
        let receiver = thread::spawn(move || {
            receiver_waker.register();
            let far = Time::now() + Duration::from_secs(600);
            let mut got = 0;
            while got < SENT {
                match queue.try_recv() {
                    Ok(()) => got += 1,
                    Err(_) => receiver_waker.wait(far),
                }
            }
        });
        for number in 0..SENT {
            sender.try_send(()).expect("the queue has room for all");
            if number % 100 == 0 {
                thread::yield_now();
            }
        }
        receiver.join().expect("the receiver got all messages");
    }
}
