//! Converts the health score into the share of slots that this node takes. The share falls step by step, drops to zero
//! if the health is critical, and rises more slowly than it fell.

use std::time::Duration;

use redirector_policy::slots::FULL_SHARE;
use redirector_types::time::Time;

/// Below this score, the share shrinks step by step. One area at its worst leaves 75 points.
const DEGRADED_BELOW: u8 = 80;

/// Below this score, the node gives up all slots and VIPs. That takes more than two areas at their worst.
const CRITICAL_BELOW: u8 = 50;

/// How long a score must last before the share falls, so that a short stall moves no slot.
const DWELL: Duration = Duration::from_secs(3);

/// How long a healthy score must last before the share rises by a quarter.
pub const RECOVERY_STEP: Duration = Duration::from_secs(6);

/// The share rises only if the score is this many points above [`DEGRADED_BELOW`].
const HYSTERESIS: u8 = 5;

/// The range that the score is in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Range {
    Healthy,
    /// The share neither falls nor rises.
    Between,
    Degraded,
    Critical,
}

/// This node's share of the slots, as its health score allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotShare {
    share: u8,
    range: Range,
    /// When the score entered its range, or the share last changed.
    since: Time,
    recovery_step: Duration,
}

impl SlotShare {
    /// Returns the share of a healthy node. `recovery_step` is [`RECOVERY_STEP`], except in tests.
    pub fn full(recovery_step: Duration) -> Self {
        Self { share: FULL_SHARE, range: Range::Healthy, since: Time::ZERO, recovery_step }
    }

    /// The share in quarters: 4 for a healthy node, 3 to 1 for a degraded one, 0 if it must give up all slots.
    pub fn share(&self) -> u8 {
        self.share
    }

    /// Processes a new score, and whether a vital metric is bad. Returns whether the share changed.
    pub fn observe(&mut self, score: u8, has_failed: bool, now: Time) -> bool {
        let range = match score {
            _ if has_failed => Range::Critical,
            score if score < CRITICAL_BELOW => Range::Critical,
            score if score < DEGRADED_BELOW => Range::Degraded,
            score if score >= DEGRADED_BELOW + HYSTERESIS => Range::Healthy,
            _ => Range::Between,
        };
        if range != self.range {
            self.range = range;
            self.since = now;
        }
        let held = now - self.since;
        let next = match (range, self.share) {
            (Range::Critical, _) if held >= DWELL => 0,
            // From a share of 0, the node must become healthy before it takes slots again.
            (Range::Degraded, 2..) if held >= DWELL => self.share - 1,
            (Range::Healthy, 0..FULL_SHARE) if held >= self.recovery_step => self.share + 1,
            (_, share) => share,
        };
        let has_changed = next != self.share;
        if has_changed {
            self.share = next;
            self.since = now;
        }
        has_changed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const T0: Time = Time::from_secs(100);
    const MS: Duration = Duration::from_millis(1);

    /// Score and failure; then, for each share, the new share after less than a dwell time, after one, and after two.
    const TABLE: &[(u8, bool, [[u8; 3]; 5])] = &[
        (100, false, [[0, 0, 1], [1, 1, 2], [2, 2, 3], [3, 3, 4], [4, 4, 4]]),
        (85, false, [[0, 0, 1], [1, 1, 2], [2, 2, 3], [3, 3, 4], [4, 4, 4]]),
        (84, false, [[0, 0, 0], [1, 1, 1], [2, 2, 2], [3, 3, 3], [4, 4, 4]]),
        (80, false, [[0, 0, 0], [1, 1, 1], [2, 2, 2], [3, 3, 3], [4, 4, 4]]),
        (79, false, [[0, 0, 0], [1, 1, 1], [2, 1, 1], [3, 2, 2], [4, 3, 3]]),
        (75, false, [[0, 0, 0], [1, 1, 1], [2, 1, 1], [3, 2, 2], [4, 3, 3]]),
        (50, false, [[0, 0, 0], [1, 1, 1], [2, 1, 1], [3, 2, 2], [4, 3, 3]]),
        (49, false, [[0, 0, 0], [1, 0, 0], [2, 0, 0], [3, 0, 0], [4, 0, 0]]),
        (0, false, [[0, 0, 0], [1, 0, 0], [2, 0, 0], [3, 0, 0], [4, 0, 0]]),
        (100, true, [[0, 0, 0], [1, 0, 0], [2, 0, 0], [3, 0, 0], [4, 0, 0]]),
    ];

    #[test]
    fn every_share_with_every_score() {
        for &(score, has_failed, by_share) in TABLE {
            for (share, expected) in (0..).zip(by_share) {
                for (held, expected) in [DWELL - MS, DWELL, 2 * DWELL].into_iter().zip(expected) {
                    let mut slot_share = SlotShare { share, range: Range::Between, ..SlotShare::full(RECOVERY_STEP) };
                    slot_share.observe(score, has_failed, T0);
                    let before = slot_share.share();
                    assert!(before == share || score == 84 || score == 80, "the share does not change at once");
                    slot_share.observe(score, has_failed, T0 + held);
                    let label = format!("{share} quarters, {score} points, failed: {has_failed}, held {held:?}");
                    assert_eq!(slot_share.share(), expected, "{label}");
                }
            }
        }
    }

    #[test]
    fn share_falls_step_by_step_and_rises_more_slowly() {
        let mut slot_share = SlotShare::full(RECOVERY_STEP);
        let mut now = T0;
        let mut shares = |score: u8, steps: u32| {
            let mut seen = vec![slot_share.share()];
            for _ in 0..steps {
                now += DWELL / 10;
                if slot_share.observe(score, false, now) {
                    seen.push(slot_share.share());
                }
            }
            seen
        };
        assert_eq!(shares(60, 35), [4, 3, 2, 1]);
        assert_eq!(shares(60, 100), [1], "a degraded node keeps a quarter");
        assert_eq!(shares(10, 15), [1, 0]);
        assert_eq!(shares(83, 100), [0], "not healthy enough");
        assert_eq!(shares(90, 45), [0, 1, 2]);
        // A score that jumps back and forth changes nothing.
        let mut seen = Vec::new();
        (0..50).for_each(|_| {
            seen.extend(shares(60, 5));
            seen.extend(shares(90, 5));
        });
        assert!(seen.iter().all(|share| *share == 2), "{seen:?}");
    }
}
