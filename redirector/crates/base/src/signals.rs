//! Signals to this process.
//!
//! A signal without a handler kills the process at once. So every long-running command calls [`ProcessSignals::listen`]
//! first, since loading the BPF programs alone takes seconds. A signal then stays pending until the command asks for
//! it, and nothing is left half done.

use std::io;

use tokio::signal::unix::{Signal, SignalKind, signal};

/// What a signal asks this process to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProcessSignal {
    /// `SIGTERM` or `SIGINT`: end in an orderly way.
    Stop,
    /// `SIGHUP`: read files again.
    Reload,
}

/// Receives the signals that a long-running command handles.
#[derive(Debug)]
pub struct ProcessSignals {
    terminate: Signal,
    interrupt: Signal,
    hangup: Signal,
}

impl ProcessSignals {
    /// Handles signals from now on.
    pub fn listen() -> io::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hangup: signal(SignalKind::hangup())?,
        })
    }

    /// Waits for the next signal, and logs it. Nothing is lost if the caller stops waiting.
    pub async fn next(&mut self) -> ProcessSignal {
        let (name, request) = tokio::select! {
            _ = self.terminate.recv() => ("SIGTERM", ProcessSignal::Stop),
            _ = self.interrupt.recv() => ("SIGINT", ProcessSignal::Stop),
            _ = self.hangup.recv() => ("SIGHUP", ProcessSignal::Reload),
        };
        tracing::info!(signal = name, "signal received");
        request
    }

    /// Waits until this process is asked to stop, for commands that do not read their files again.
    pub async fn stop(&mut self) {
        while self.next().await == ProcessSignal::Reload {
            tracing::warn!("SIGHUP ignored: restart this command to apply a changed configuration");
        }
    }
}
