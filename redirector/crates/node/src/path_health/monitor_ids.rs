//! Assigns ids to path monitors, and sets their heartbeat interval and timeout.

use std::collections::HashMap;

use redirector_config::HeartbeatTiming;
use redirector_ebpf::tables::path_monitor::MONITORS;
use redirector_tables::desired::{PathChecks, PathMonitor};

/// The result of [`numbers`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MonitorIds {
    /// The id of each path monitor.
    pub of: HashMap<PathMonitor, u16>,
    /// Ids that were newly assigned.
    pub new: Vec<u16>,
    /// Number of path monitors without an id, since all ids are in use.
    pub without: usize,
}

/// Assigns ids to the path monitors in `used`, in this order. Monitors in `known` keep their id.
///
/// Ids that were just freed are assigned last: replies to the old monitor can still arrive until the sender gets its
/// next plan.
pub fn numbers<'a>(
    known: &HashMap<PathMonitor, u16>,
    used: impl Iterator<Item = &'a PathMonitor> + Clone,
) -> MonitorIds {
    let mut numbers = MonitorIds::default();
    let mut taken = vec![false; MONITORS];
    let mut before = vec![false; MONITORS];
    known.values().for_each(|number| before[usize::from(*number)] = true);
    for monitor in used.clone() {
        if let Some(number) = known.get(monitor) {
            taken[usize::from(*number)] = true;
            numbers.of.insert(monitor.clone(), *number);
        }
    }
    let mut free: Vec<usize> = (0..MONITORS).filter(|number| !taken[*number]).collect();
    free.sort_by_key(|number| before[*number]);
    let mut free = free.into_iter();
    let mut without: Vec<&PathMonitor> = Vec::new();
    for monitor in used {
        if numbers.of.contains_key(monitor) || without.last() == Some(&monitor) {
            continue;
        }
        match free.next() {
            Some(number) => {
                numbers.new.push(number as u16);
                numbers.of.insert(monitor.clone(), number as u16);
            }
            None => without.push(monitor),
        }
    }
    without.sort_unstable_by_key(|monitor| format!("{monitor:?}"));
    without.dedup();
    numbers.without = without.len();
    numbers
}

/// Returns the heartbeat timing of each path monitor. If pools share one, the timing with the shortest timeout applies.
pub fn timings<'a>(watched: impl Iterator<Item = &'a PathChecks>) -> HashMap<&'a PathMonitor, HeartbeatTiming> {
    let mut timings: HashMap<&PathMonitor, HeartbeatTiming> = HashMap::new();
    for (monitor, heartbeats) in watched.filter_map(|watched| Some((watched.monitor.as_ref()?, watched.heartbeats))) {
        let timing = timings.entry(monitor).or_insert(heartbeats);
        if (heartbeats.timeout(), heartbeats.interval) < (timing.timeout(), timing.interval) {
            *timing = heartbeats;
        }
    }
    timings
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr};
    use std::time::Duration;

    use redirector_config::PassiveCheckMode;
    use redirector_ebpf::tables::Path;

    use super::*;

    fn monitor(number: u32) -> PathMonitor {
        let target = IpAddr::from(Ipv4Addr::from_bits(0x0a00_0000 | number));
        PathMonitor { path: Path::default(), source: Ipv4Addr::LOCALHOST.into(), target }
    }

    fn monitors(numbers: std::ops::Range<u32>) -> Vec<PathMonitor> {
        numbers.map(monitor).collect()
    }

    #[test]
    fn monitors_keep_their_id_and_freed_ids_are_reused_later() {
        let first = numbers(&HashMap::new(), monitors(0..3).iter());
        assert_eq!((first.of.len(), &first.new[..], first.without), (3, &[0, 1, 2][..], 0));
        let used = monitors(1..5);
        let second = numbers(&first.of, used.iter().chain(&used));
        assert!((1..3).all(|kept| second.of[&monitor(kept)] == first.of[&monitor(kept)]));
        let freed = first.of[&monitor(0)];
        assert!((3..5).all(|new| second.of[&monitor(new)] != freed && second.new.contains(&second.of[&monitor(new)])));
        let third = numbers(&second.of, monitors(1..6).iter());
        assert_eq!(
            (third.of[&monitor(5)], &third.new[..]),
            (freed, &[freed][..]),
            "the next change may use the freed id"
        );
    }

    #[test]
    fn monitors_beyond_the_limit_get_no_id() {
        const ALL: u32 = MONITORS as u32;
        let first = numbers(&HashMap::new(), monitors(0..ALL).iter());
        assert_eq!((first.of.len(), first.without), (MONITORS, 0));
        let more = numbers(&first.of, monitors(0..ALL + 7).iter());
        assert_eq!((more.of, more.new, more.without), (first.of.clone(), Vec::new(), 7));
        let others = numbers(&first.of, monitors(ALL..2 * ALL).iter());
        assert_eq!(
            (others.of.len(), others.new.len(), others.without),
            (MONITORS, MONITORS, 0),
            "freed ids are reused if no others are left"
        );
    }

    #[test]
    fn shared_monitor_uses_the_shortest_timeout() {
        let heartbeats = |ms, multiplier| HeartbeatTiming { interval: Duration::from_millis(ms), multiplier };
        let watched = |heartbeats| PathChecks {
            monitor: Some(monitor(1)),
            heartbeats,
            services: None,
            probe: None,
            passive: PassiveCheckMode::Off,
        };
        for (one, other, right) in [
            (heartbeats(10, 3), heartbeats(100, 2), heartbeats(10, 3)),
            (heartbeats(10, 50), heartbeats(100, 3), heartbeats(100, 3)),
            (heartbeats(10, 6), heartbeats(20, 3), heartbeats(10, 6)),
        ] {
            for order in [[one, other], [other, one]] {
                let pools = order.map(watched);
                assert_eq!(timings(pools.iter())[&monitor(1)], right, "{order:?}");
            }
        }
    }
}
