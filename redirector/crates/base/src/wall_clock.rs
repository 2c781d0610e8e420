//! The wall clock. No decision may depend on it, except for the dates of certificates.

use std::time::UNIX_EPOCH;

/// Returns the wall clock in milliseconds since 1970. It may jump.
pub fn wall_clock_ms() -> u64 {
    UNIX_EPOCH.elapsed().map_or(0, |time| time.as_millis() as u64)
}
