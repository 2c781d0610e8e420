//! Points in time. `redirector_base::clock` reads the clock.

use std::ops::{Add, AddAssign, Sub};
use std::time::Duration;

/// A point in time by the monotonic clock. A span of time is a [`Duration`].
///
/// Unlike [`std::time::Instant`], it can be compared with times in BPF maps, and a simulation can make one up. All
/// arithmetic saturates: an earlier time minus a later one is zero.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Time(Duration);

impl Time {
    /// When the host booted.
    pub const ZERO: Self = Self(Duration::ZERO);

    /// Converts a timestamp from a BPF map: nanoseconds since the boot.
    pub const fn from_nanos(nanos: u64) -> Self {
        Self(Duration::from_nanos(nanos))
    }

    /// Returns the time this many milliseconds after the boot.
    pub const fn from_millis(millis: u64) -> Self {
        Self(Duration::from_millis(millis))
    }

    /// Returns the time this many seconds after the boot.
    pub const fn from_secs(seconds: u64) -> Self {
        Self(Duration::from_secs(seconds))
    }

    /// Returns the nanoseconds since the boot, as BPF maps store them.
    pub const fn as_nanos(self) -> u64 {
        self.0.as_nanos() as u64
    }

    /// Returns the milliseconds since the boot.
    pub const fn as_millis(self) -> u64 {
        self.0.as_millis() as u64
    }

    /// Returns the whole seconds since the boot.
    pub const fn as_secs(self) -> u64 {
        self.0.as_secs()
    }
}

impl Add<Duration> for Time {
    type Output = Self;

    fn add(self, span: Duration) -> Self {
        Self(self.0.saturating_add(span))
    }
}

impl AddAssign<Duration> for Time {
    fn add_assign(&mut self, span: Duration) {
        *self = *self + span;
    }
}

impl Sub<Duration> for Time {
    type Output = Self;

    fn sub(self, span: Duration) -> Self {
        Self(self.0.saturating_sub(span))
    }
}

impl Sub for Time {
    type Output = Duration;

    fn sub(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arithmetic_saturates() {
        let early = Time::from_secs(1);
        let late = Time::from_millis(3500);
        assert_eq!((late - early, early - late), (Duration::from_millis(2500), Duration::ZERO));
        assert_eq!(early - Duration::from_secs(2), Time::ZERO);
        assert_eq!((early + Duration::from_nanos(7)).as_nanos(), 1_000_000_007);
    }
}
