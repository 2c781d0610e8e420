//! Reports the state of this process to systemd; see sd_notify(3). Without `NOTIFY_SOCKET`, nothing is sent.
//!
//! The variable stays in the environment, so a program that replaces this one by `exec` can report too.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sd_notify::NotifyState;

/// Minimum time between two keepalives. Each one wakes systemd.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// Reports that this process accepts requests. `systemctl start` returns then.
pub fn ready() {
    notify(NotifyState::Ready);
}

/// Sends a keepalive to systemd's watchdog, at most once a second. Call it from the loop that must not hang.
pub fn watchdog() {
    static LAST: Mutex<Option<Instant>> = Mutex::new(None);
    let mut last = LAST.lock();
    if last.is_none_or(|last| last.elapsed() >= KEEPALIVE_INTERVAL) {
        *last = Some(Instant::now());
        notify(NotifyState::Watchdog);
    }
}

/// Reports that this process is about to end. Do not call it before an `exec`: systemd would wait for the end.
pub fn stopping() {
    notify(NotifyState::Stopping);
}

fn notify(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(std::slice::from_ref(&state)) {
        tracing::warn!(%state, %error, "cannot notify systemd: check NOTIFY_SOCKET");
    }
}
