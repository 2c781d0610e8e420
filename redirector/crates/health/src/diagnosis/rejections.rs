//! Turns a cumulative XDP counter of rejected flows into the number of recent rejections.

use std::time::Duration;

use redirector_types::time::Time;

/// How long rejections are reported after the last one, since an operator looks only after a request has failed.
const LIFETIME: Duration = Duration::from_secs(60);

/// The flows that were rejected for one reason.
#[derive(Debug, Default)]
pub(super) struct Rejections {
    /// The counter at the last sample.
    total: Option<u64>,
    /// Its growth since the last pause of [`LIFETIME`].
    pub(super) recent: u64,
    began_at: Time,
    grown_at: Time,
}

impl Rejections {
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
        } else if now - self.grown_at >= LIFETIME {
            self.recent = 0;
        }
    }
}
