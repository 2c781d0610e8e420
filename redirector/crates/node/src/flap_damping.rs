//! Flap damping for peers and paths: the hold-down doubles with each failure, and shrinks again after time without one.

use std::time::Duration;

use redirector_types::time::Time;

/// One failure is forgotten after this time without another.
pub(crate) const FORGIVEN: Duration = Duration::from_secs(60);

/// The recent failures of one peer or path, and the hold-down that follows from them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct FlapDamping {
    flaps: u32,
    not_before: Time,
    quiet_since: Time,
}

impl FlapDamping {
    /// Creates a state without failures.
    pub(crate) fn new(now: Time) -> Self {
        Self { flaps: 0, not_before: Time::ZERO, quiet_since: now }
    }

    /// Forgets one failure for each minute since the last change. Calls may be hours apart.
    pub(crate) fn decay(&mut self, now: Time) {
        let forgotten = ((now - self.quiet_since).as_secs() / FORGIVEN.as_secs()).min(self.flaps.into()) as u32;
        if forgotten > 0 {
            self.flaps -= forgotten;
            self.quiet_since = now;
        }
    }

    /// Records a failure. The hold-down is `min`, doubled for each earlier failure that still counts, up to `max`.
    pub(crate) fn record_failure(&mut self, now: Time, min: Duration, max: Duration) {
        let doubled = min.saturating_mul(2u32.saturating_pow(self.flaps));
        self.not_before = now + doubled.min(max);
        self.flaps += 1;
        self.quiet_since = now;
    }

    /// Forgets all failures, so that the next hold-down is the shortest. A running hold-down continues.
    pub(crate) fn forget_failures(&mut self) {
        self.flaps = 0;
    }

    /// Whether the last failure is at least `min` ago: the hold-down without its doubling.
    pub(crate) fn is_hold_down_over(&self, now: Time, min: Duration) -> bool {
        now - self.quiet_since >= min
    }

    /// Whether the hold-down is still running.
    pub(crate) fn holds(&self, now: Time) -> bool {
        now < self.not_before
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEAST: Duration = Duration::from_millis(250);
    const MOST: Duration = Duration::from_secs(30);

    /// Records a failure and returns its hold-down.
    fn hold_down(damping: &mut FlapDamping, now: Time) -> Duration {
        damping.record_failure(now, LEAST, MOST);
        let hold_down = damping.not_before - now;
        assert!(damping.holds(now + hold_down - Duration::from_nanos(1)) && !damping.holds(now + hold_down));
        hold_down
    }

    #[test]
    fn hold_down_doubles_up_to_the_maximum_and_shrinks_step_by_step() {
        let now = Time::from_secs(100);
        let mut damping = FlapDamping::new(now);
        let waits: Vec<Duration> = (0..40).map(|_| hold_down(&mut damping, now)).collect();
        for (falls, wait) in waits.iter().enumerate() {
            let doubled = LEAST.saturating_mul(1 << falls.min(20));
            assert_eq!(*wait, doubled.min(MOST), "after {falls} falls");
        }
        let mut then = now;
        for _ in 0..38 {
            then += FORGIVEN;
            damping.decay(then - Duration::from_nanos(1));
            damping.decay(then);
        }
        assert_eq!(hold_down(&mut damping, then), LEAST * 4, "two failures still count");

        then += 2 * FORGIVEN;
        damping.decay(then);
        assert_eq!(hold_down(&mut damping, then), LEAST * 2, "one call forgets two of the three failures");
    }
}
