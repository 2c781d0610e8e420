//! Timestamps of events, which stay meaningful on other nodes and after a reboot.

use serde::{Deserialize, Serialize};

/// A point in time by both clocks of a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Moment {
    /// Wall clock in milliseconds since 1970. It may jump, so it orders nothing.
    pub at_ms: u64,
    /// Milliseconds since the host booted.
    pub uptime_ms: u64,
    /// Changes with each boot.
    pub boot: u32,
}

impl Moment {
    /// Returns the moment of the same boot with this uptime.
    #[must_use]
    pub fn at_uptime(self, uptime_ms: u64) -> Self {
        Self { at_ms: (self.at_ms + uptime_ms).saturating_sub(self.uptime_ms), uptime_ms, ..self }
    }

    /// Recomputes the wall-clock time from `now`, since the clock may have been set in between. A moment of an earlier
    /// boot stays as it is.
    #[must_use]
    pub fn corrected(self, now: Self) -> Self {
        if self.boot == now.boot { now.at_uptime(self.uptime_ms) } else { self }
    }
}
