//! Decides how long flow events are coalesced in the ring buffer before the agent reads them. Without I/O.
//!
//! A connection without a copy may break with its node, so copies should leave at once. But a batch costs far more CPU
//! time than a flow in it, and a short connection that ends while its events gather needs fewer copies, or none.
//!
//! The copy of an open flow leaves within 5 ms under light load, and otherwise within 50 ms. The end of a flow may
//! always wait that long.

use std::time::Duration;

use redirector_types::time::Time;

use super::shared::FLUSH_INTERVAL;

/// Coalescing delay under light load. With two thread wake-ups, a copy then leaves within 5 ms.
const PROMPT: Duration = Duration::from_millis(3);
/// The load is light up to this rate of events, divided by the number of peers.
const PROMPT_EVENTS_PER_S: u32 = 4_000;
/// Burst tolerance: the load is still light if the events of this much time arrive at once.
const BURST: Duration = Duration::from_millis(250);
/// This many events fill a batch, so a longer wait saves nothing. The ring buffer holds eight times as many.
const GATHERED_MAX: u32 = 4_096;

/// The recent rate of flow events.
#[derive(Debug, Default)]
pub(super) struct Pace {
    /// The theoretical arrival time of GCRA, for the rate [`PROMPT_EVENTS_PER_S`].
    busy_until: Time,
    last_read: Time,
    /// Time in which [`GATHERED_MAX`] events arrive, at the rate of the last read.
    fill_time: Duration,
}

impl Pace {
    /// Records that the agent has read this many events.
    pub(super) fn record(&mut self, events: u32, peers: u32, now: Time) {
        let cost = Duration::from_secs(1) * events.saturating_mul(peers) / PROMPT_EVENTS_PER_S;
        self.busy_until = (self.busy_until.max(now) + cost).min(now + 2 * BURST);
        self.fill_time = (now - self.last_read) * GATHERED_MAX / events.max(1);
        self.last_read = now;
    }

    /// Returns how long an event that arrives now waits for others.
    pub(super) fn delay(&self, now: Time) -> Duration {
        let is_busy = self.busy_until > now + BURST;
        if is_busy { self.fill_time.clamp(PROMPT, FLUSH_INTERVAL) } else { PROMPT }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_wait_longer_only_while_there_are_many() {
        for (events_per_ms, peers, delay_ms) in [(1, 1, 3), (2, 2, 3), (5, 2, 50), (1, 15, 50), (512, 2, 8)] {
            let mut pace = Pace::default();
            let mut now = Time::from_secs(10);
            while now < Time::from_secs(12) {
                let delay = pace.delay(now);
                now += delay;
                pace.record(events_per_ms * delay.as_millis() as u32, peers, now);
            }
            assert_eq!(pace.delay(now).as_millis(), delay_ms, "{events_per_ms} events per ms, {peers} peers");
            assert_eq!(pace.delay(now + BURST), PROMPT);
        }
    }
}
