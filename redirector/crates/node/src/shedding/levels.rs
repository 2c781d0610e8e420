//! Converts the load into the shed level. The level rises at once. It falls one step at a time, after a dwell time and
//! with a hysteresis.

use std::time::Duration;

use redirector_types::time::Time;

/// The load in per cent at which levels 1, 2 and 3 begin. Queues grow well before 100, so the first one leaves room for
/// bursts.
pub const LEVELS: [u8; 3] = [70, 85, 95];

/// A level ends when the load is this many per cent below its beginning. Shedding itself lowers the load a little.
const HYSTERESIS: u8 = 5;

/// Shortest time in a level. Denied clients repeat their SYN after a second, and that load must be seen first.
const DWELL: Duration = Duration::from_secs(2);

/// The shed level, and when it began.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Levels {
    level: u8,
    since: Time,
}

impl Levels {
    /// The current shed level.
    pub fn level(&self) -> u8 {
        self.level
    }

    /// When this level began.
    pub fn since(&self) -> Time {
        self.since
    }

    /// Processes a new load in per cent. Returns whether the level changed.
    pub fn observe(&mut self, load: u8, now: Time) -> bool {
        let reached = LEVELS.iter().filter(|&&level| load >= level).count() as u8;
        let next = if reached > self.level {
            reached
        } else {
            let threshold = usize::from(self.level).checked_sub(1).and_then(|index| LEVELS.get(index));
            let is_below = threshold.is_some_and(|threshold| load < threshold - HYSTERESIS);
            let has_held = now - self.since >= DWELL;
            self.level - u8::from(is_below && has_held)
        };
        let has_changed = next != self.level;
        if has_changed {
            *self = Self { level: next, since: now };
        }
        has_changed
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    const T0: Time = Time::from_secs(100);

    /// The new level before and after the dwell time, for thresholds of 70, 85 and 95 and a hysteresis of 5.
    const TABLE: &[(u8, u8, u8, u8)] = &[
        // Level, load, new level before the dwell time is over, new level after it.
        (0, 0, 0, 0),
        (0, 69, 0, 0),
        (0, 70, 1, 1),
        (0, 84, 1, 1),
        (0, 85, 2, 2),
        (0, 94, 2, 2),
        (0, 95, 3, 3),
        (0, 100, 3, 3),
        (1, 0, 1, 0),
        (1, 64, 1, 0),
        (1, 65, 1, 1),
        (1, 84, 1, 1),
        (1, 85, 2, 2),
        (1, 95, 3, 3),
        (2, 0, 2, 1),
        (2, 79, 2, 1),
        (2, 80, 2, 2),
        (2, 94, 2, 2),
        (2, 95, 3, 3),
        (3, 0, 3, 2),
        (3, 89, 3, 2),
        (3, 90, 3, 3),
        (3, 100, 3, 3),
    ];

    #[test]
    fn every_level_with_every_load() {
        for &(level, load, early, late) in TABLE {
            for (now, expected) in [(T0 + DWELL - Duration::from_nanos(1), early), (T0 + DWELL, late)] {
                let mut levels = Levels { level, since: T0 };
                let changed = levels.observe(load, now);
                assert_eq!((levels.level(), changed), (expected, expected != level), "level {level}, load {load}");
                assert_eq!(levels.since(), if changed { now } else { T0 });
            }
        }
    }
}
