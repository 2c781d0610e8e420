//! Rate limits for refused joins. A join token is too long to guess, so the limits mainly protect the event log.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use redirector_types::time::Time;

/// Length of the fixed window in which refusals are counted. It starts with the first refusal.
const WINDOW: Duration = Duration::from_secs(60);

/// Refusals after which a source is blocked for the rest of the window. Other sources can still join.
const PER_SOURCE_MAX: u32 = 10;

/// Most events in a window, for all sources together.
const EVENTS_MAX: u32 = 30;

/// The refusals of the present window. The rate of new connections limits its size.
#[derive(Debug, Default)]
pub(super) struct Refusals {
    /// End of the window.
    until: Time,
    by_source: BTreeMap<IpAddr, u32>,
    /// Refusals that were written to the event log.
    events: u32,
}

impl Refusals {
    /// Returns whether a source is refused without a check of its join token.
    pub(super) fn is_blocked(&self, source: IpAddr, now: Time) -> bool {
        now < self.until && self.by_source.get(&source).is_some_and(|count| *count >= PER_SOURCE_MAX)
    }

    /// Counts a refusal. Returns whether the caller should write it to the event log.
    pub(super) fn record(&mut self, source: IpAddr, now: Time) -> bool {
        if now >= self.until {
            *self = Self { until: now + WINDOW, ..Self::default() };
        }
        let has_event = !self.is_blocked(source, now) && self.events < EVENTS_MAX;
        *self.by_source.entry(source).or_default() += 1;
        self.events += u32::from(has_event);
        has_event
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_blocks_only_its_sources_and_only_for_a_window() {
        let mut refusals = Refusals::default();
        let now = Time::from_secs(1);
        let source = |last| IpAddr::from([192, 0, 2, last]);
        let mut flood = |last, now| (0..100).filter(|_| refusals.record(source(last), now)).count();
        assert_eq!([1, 2, 3, 4].map(|last| flood(last, now)), [10, 10, 10, 0]);
        assert!(refusals.is_blocked(source(4), now) && !refusals.is_blocked(source(5), now));
        assert!(!refusals.is_blocked(source(1), now + WINDOW));
        assert!(refusals.record(source(1), now + WINDOW));
    }
}
