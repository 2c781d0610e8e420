//! Starts threads and single-threaded runtimes.
//!
//! | function | the thread ends |
//! |---|---|
//! | [`Worker::spawn`] | when its owner drops the [`Worker`], which waits for it |
//! | [`spawn`], [`spawn_async`] | by itself. Nobody has to wait for it, so it may block on a stalled disk |
//! | [`in_new_thread`] | before the call returns |
//!
//! A new thread is in the network namespace of the thread that starts it. `top -H` shows the first 15 bytes of its name.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::{io, panic, process};

use tokio::runtime::{Builder, Runtime};

/// The same as after a panic of the main thread.
const PANIC_EXIT_STATUS: i32 = 101;

/// A thread that runs as long as its owner. Dropping it asks the thread to stop, and waits until the thread has ended.
#[must_use = "dropping a worker stops its thread"]
pub struct Worker {
    stop: Arc<StopFlag>,
    thread: Option<JoinHandle<()>>,
}

/// Tells the thread of a [`Worker`] to return.
pub struct StopFlag(AtomicBool);

impl Worker {
    /// Starts a thread. `work` must check the flag often, because the owner blocks until `work` returns.
    pub fn spawn(name: &str, work: impl FnOnce(&StopFlag) + Send + 'static) -> io::Result<Self> {
        let stop = Arc::new(StopFlag(AtomicBool::new(false)));
        let flag = Arc::clone(&stop);
        let thread = spawn(name, move || work(&flag))?;
        Ok(Self { stop, thread: Some(thread) })
    }

    /// Ends the thread's current or next [`thread::park_timeout`]. Dropping the worker does so too.
    pub fn wake(&self) {
        if let Some(thread) = &self.thread {
            thread.thread().unpark();
        }
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.stop.0.store(true, Ordering::Relaxed);
        self.wake();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

impl StopFlag {
    /// Returns whether the [`Worker`] is being dropped.
    pub fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// Starts a thread. It keeps running if the handle is dropped.
///
/// A panic of the thread ends the process, so that systemd restarts it while XDP keeps forwarding. Otherwise peers would
/// count on an agent that sends heartbeats, but has lost its consensus, its replication or its VIP failover.
pub fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<JoinHandle<()>> {
    thread::Builder::new().name(name.to_owned()).spawn(|| {
        if panic::catch_unwind(AssertUnwindSafe(work)).is_err() {
            process::exit(PANIC_EXIT_STATUS);
        }
    })
}

/// Starts a thread that runs `work` in a runtime of its own, so that other tasks cannot delay it.
pub fn spawn_async(name: &str, work: impl AsyncFnOnce() + Send + 'static) -> io::Result<JoinHandle<()>> {
    let runtime = runtime()?;
    spawn(name, move || runtime.block_on(work()))
}

/// Creates a runtime with I/O and timers. Its tasks run in the thread that calls [`Runtime::block_on`].
pub fn runtime() -> io::Result<Runtime> {
    Builder::new_current_thread().enable_all().build()
}

/// Runs `work` in a new thread, and waits for its result. There it may change the namespace, or block on a runtime
/// although the caller is inside another. A panic continues in the caller.
pub fn in_new_thread<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    thread::scope(|scope| scope.spawn(work).join()).unwrap_or_else(|payload| panic::resume_unwind(payload))
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use super::*;

    #[test]
    fn panic_of_a_thread_ends_the_process() {
        const IS_CHILD: &str = "WORKER_TEST_CHILD";
        if std::env::var_os(IS_CHILD).is_some() {
            let _ = spawn("example", || panic!("an invariant is violated")).unwrap().join();
            return;
        }
        let mut child = process::Command::new(std::env::current_exe().unwrap());
        let output = child.args(["panic_of_a_thread", "--nocapture"]).env(IS_CHILD, "1").output().unwrap();
        assert_eq!(output.status.code(), Some(PANIC_EXIT_STATUS));
        assert!(String::from_utf8_lossy(&output.stderr).contains("an invariant is violated"));
    }

    #[test]
    fn dropped_worker_has_ended() {
        let (sender, names) = mpsc::channel();
        let worker = Worker::spawn("example", move |stop| {
            while !stop.is_set() {
                thread::sleep(Duration::from_millis(1));
            }
            sender.send(thread::current().name().map(str::to_owned)).unwrap();
        });
        assert!(names.try_recv().is_err());

        drop(worker.unwrap());
        assert_eq!(names.try_recv().unwrap().as_deref(), Some("example"));
    }
}
