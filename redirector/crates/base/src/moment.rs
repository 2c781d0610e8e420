//! A point in time that another node, or this one after a reboot, can still place.

use std::sync::LazyLock;
use std::time::UNIX_EPOCH;

use serde::{Deserialize, Serialize};

use crate::boot::boot_id;
use crate::clock::now;

/// A point in time by both clocks of a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Moment {
    /// Wall clock in milliseconds since 1970. It may jump; use it for display only.
    pub at_ms: u64,
    /// Milliseconds since the host booted.
    pub uptime_ms: u64,
    /// Changes with each boot.
    pub boot: u32,
}

impl Moment {
    /// Returns the present moment.
    pub fn now() -> Self {
        static BOOT: LazyLock<u32> = LazyLock::new(|| boot_id() as u32);
        let at_ms = UNIX_EPOCH.elapsed().map_or(0, |time| time.as_millis() as u64);
        Self { at_ms, uptime_ms: now() / 1_000_000, boot: *BOOT }
    }

    /// Returns the moment of the same boot with this uptime.
    #[must_use]
    pub fn at_uptime(self, uptime_ms: u64) -> Self {
        Self { at_ms: (self.at_ms + uptime_ms).saturating_sub(self.uptime_ms), uptime_ms, ..self }
    }

    /// Returns this moment by the wall clock as it is `now`, which may have been set since. A moment of an earlier boot
    /// stays as it is.
    #[must_use]
    pub fn corrected(self, now: Self) -> Self {
        if self.boot == now.boot { now.at_uptime(self.uptime_ms) } else { self }
    }
}
