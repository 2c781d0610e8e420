//! Turns a cumulative XDP counter of rejected flows or packets into the number of recent rejections.

use std::time::Duration;

use redirector_types::time::Time;

/// The flows or packets that were rejected for one reason. They are reported for `LIFETIME_S` seconds after the last
/// one, since an operator looks only after a request has failed.
#[derive(Debug, Default)]
pub(super) struct Rejections<const LIFETIME_S: u64 = 60> {
    /// The counter at the last sample.
    total: Option<u64>,
    /// Its growth since the last pause of `LIFETIME_S`.
    pub(super) recent: u64,
    began_at: Time,
    grown_at: Time,
}

impl<const LIFETIME_S: u64> Rejections<LIFETIME_S> {
    /// Returns whether the recent rejections are spread over at least this time.
    pub(super) fn have_lasted(&self, time: Duration) -> bool {
        self.recent > 0 && self.grown_at - self.began_at >= time
    }

    pub(super) fn update(&mut self, total: u64, now: Time) {
        let before = self.total.replace(total).unwrap_or(total);
        if total > before {
            if self.recent == 0 {
                self.began_at = now;
            }
            self.recent += total - before;
            self.grown_at = now;
        } else if now - self.grown_at >= Duration::from_secs(LIFETIME_S) {
            self.recent = 0;
        }
    }
}
