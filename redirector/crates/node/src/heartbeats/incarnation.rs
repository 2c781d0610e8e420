//! Numbers the incarnations of a host. A new one begins whenever the host has lost its BPF maps, as in a reboot.
//!
//! The number also selects the *boot range*: the source NAT ports that the node starts with. The ranges rotate.
//!
//! Peers drop the heartbeats of a repeated number as replays, and the leader marks a node up only with a greater one.

use std::fmt;
use std::num::ParseIntError;
use std::str::FromStr;
use std::time::Duration;

use redirector_ebpf::tables::snat::{BOOT_RANGES, PortRange};

/// How far a number may leap if neither the disk nor the clock tells two starts apart.
const RANDOM_LEAP_MAX: u32 = 1 << 16;

/// The incarnation of new maps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Incarnation {
    /// Greater than all earlier ones of this host.
    pub number: u32,
    /// Whether the disk knows no earlier one.
    pub is_first: bool,
    /// How long ago an earlier incarnation last used the same boot range, at least. `None` if none did.
    pub boot_range_rested_for: Option<Duration>,
}

/// The last incarnations of a host, newest first; 0 for none. The host keeps them on disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IncarnationHistory([u32; BOOT_RANGES as usize]);

impl IncarnationHistory {
    /// Adds the next incarnation. Its number is `clock_s`, the seconds since 1970, or more if the clock was set back.
    pub fn advance(&mut self, clock_s: u32) -> Incarnation {
        let [last, .., successor, same_range] = self.0;
        // The disk may have been lost, so the first number must also exceed those that were rounded up to their boot range.
        // With an equal number, peers would drop this host's heartbeats as replays.
        let number =
            if last == 0 { clock_s.saturating_add(BOOT_RANGES) } else { PortRange::next_incarnation(last, clock_s) };
        self.0.rotate_right(1);
        self.0[0] = number;

        // Numbers are start times. The last user of this boot range had ended by the time that its successor started.
        let rested_for = Duration::from_secs(clock_s.saturating_sub(successor).into());
        Incarnation { number, is_first: last == 0, boot_range_rested_for: (same_range != 0).then_some(rested_for) }
    }

    /// Returns the next incarnation of a host that cannot write this history. Later starts may never learn of it.
    ///
    /// So it takes the last boot range again, and waits until that has rested. The next range stays unused, and no number
    /// of [`Self::advance`] repeats this one.
    pub fn unstored(&self, clock_s: u32, random: u32) -> Incarnation {
        let [last, ..] = self.0;
        let leap = if clock_s > last { clock_s - last } else { 1 + random % RANDOM_LEAP_MAX };
        let number = last.saturating_add(leap.checked_next_multiple_of(BOOT_RANGES).unwrap_or(leap));
        Incarnation { number, is_first: false, boot_range_rested_for: Some(Duration::ZERO) }
    }

    /// Adds a number of [`Self::unstored`], in the place of the last user of its boot range. Returns whether it is new.
    pub fn include(&mut self, number: u32) -> bool {
        let is_new = number > self.0[0];
        self.0[0] = self.0[0].max(number);
        is_new
    }
}

impl fmt::Display for IncarnationHistory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.map(|number| number.to_string()).join(" "))
    }
}

impl FromStr for IncarnationHistory {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut history = Self::default();
        for (number, word) in history.0.iter_mut().zip(text.split_whitespace()) {
            *number = word.parse()?;
        }
        Ok(history)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn number_grows_although_the_disk_was_lost_a_second_later() {
        for (clock_s, history) in (1000..1008).flat_map(|clock_s| [(clock_s, ""), (clock_s, "501")]) {
            let before = history.parse::<IncarnationHistory>().unwrap().advance(clock_s);
            let after = IncarnationHistory::default().advance(clock_s + 1);
            assert!(after.number > before.number, "at {clock_s}, after `{history}`");
        }
    }

    #[test]
    fn unstored_numbers_differ_and_leave_the_next_boot_range_unused() {
        let stored: IncarnationHistory = "1001".parse().unwrap();
        // The second clock starts at the same time with each boot.
        for clock_s in [[2000, 2010, 2020], [5; 3]] {
            let first = stored.unstored(clock_s[0], 70);
            let second = stored.unstored(clock_s[1], 900);
            assert!(1001 < first.number && first.number < second.number, "{first:?}, {second:?}");
            assert_eq!([first, second].map(|it| it.boot_range_rested_for), [Some(Duration::ZERO); 2]);

            let mut history = stored;
            let repaired = history.advance(clock_s[2]);
            assert_eq!([first, second, repaired].map(|it| it.number % BOOT_RANGES), [1, 1, 2]);

            let mut history = stored;
            assert!(history.include(second.number) && !history.include(second.number));
            let next = history.advance(clock_s[2]).number;
            assert!(next > second.number && next % BOOT_RANGES == 2, "{next}");
        }
    }

    #[test]
    fn boot_range_has_rested_since_the_start_after_its_last_use() {
        let mut history = IncarnationHistory::default();
        let mut ranges = Vec::new();
        for (clock_s, rested_s) in [
            (1001, None),
            (2002, None),
            (2103, None),
            (2112, None),
            (2122, Some(120)),
            (9000, Some(6897)),
            // The clock was set back, so the time is unknown.
            (5, Some(0)),
        ] {
            history = history.to_string().parse().unwrap();
            let incarnation = history.advance(clock_s);
            assert_eq!(incarnation.boot_range_rested_for, rested_s.map(Duration::from_secs), "at {clock_s}");
            assert_eq!(incarnation.is_first, ranges.is_empty());
            ranges.push(incarnation.number % BOOT_RANGES);
        }
        assert_eq!(ranges, [1, 2, 3, 0, 1, 2, 3]);
    }
}
