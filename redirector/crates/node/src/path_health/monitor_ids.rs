//! Assigns ids to path monitors, and sets their heartbeat interval and timeout. A *path monitor* sends heartbeats over
//! one combination of interface, VLAN, next hop and tunnel. All paths with that combination share it.

use std::collections::{HashMap, HashSet};

use redirector_config::HeartbeatTiming;
use redirector_ebpf::tables::path_monitor::MONITORS;
use redirector_tables::desired::{PathChecks, PathMonitor};

/// The result of [`assign`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MonitorIds {
    /// The id of each path monitor.
    pub by_monitor: HashMap<PathMonitor, u16>,
    /// Ids that were newly assigned.
    pub new: Vec<u16>,
    /// Number of path monitors without an id, since all ids are in use.
    pub unassigned: usize,
}

/// Assigns ids to the path monitors in `used`, in this order. Monitors in `known` keep their id.
///
/// Ids that were just freed are assigned last: replies to the old monitor can still arrive until the sender gets its
/// next plan.
pub fn assign<'a>(
    known: &HashMap<PathMonitor, u16>,
    used: impl Iterator<Item = &'a PathMonitor> + Clone,
) -> MonitorIds {
    let mut ids = MonitorIds::default();
    let mut taken = vec![false; MONITORS];
    let mut was_used = vec![false; MONITORS];
    known.values().for_each(|id| was_used[usize::from(*id)] = true);
    for monitor in used.clone() {
        if let Some(id) = known.get(monitor) {
            taken[usize::from(*id)] = true;
            ids.by_monitor.insert(monitor.clone(), *id);
        }
    }
    let mut free: Vec<usize> = (0..MONITORS).filter(|id| !taken[*id]).collect();
    free.sort_by_key(|id| was_used[*id]);
    let mut free = free.into_iter();
    let mut unassigned = HashSet::new();
    for monitor in used {
        if ids.by_monitor.contains_key(monitor) {
            continue;
        }
        match free.next() {
            Some(id) => {
                ids.new.push(id as u16);
                ids.by_monitor.insert(monitor.clone(), id as u16);
            }
            None => _ = unassigned.insert(monitor),
        }
    }
    ids.unassigned = unassigned.len();
    ids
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

    fn monitor(id: u32) -> PathMonitor {
        let target = IpAddr::from(Ipv4Addr::from_bits(0x0a00_0000 | id));
        PathMonitor { path: Path::default(), source: Ipv4Addr::LOCALHOST.into(), target }
    }

    fn monitors(ids: std::ops::Range<u32>) -> Vec<PathMonitor> {
        ids.map(monitor).collect()
    }

    #[test]
    fn monitors_keep_their_id_and_freed_ids_are_reused_later() {
        let first = assign(&HashMap::new(), monitors(0..3).iter());
        assert_eq!((first.by_monitor.len(), &first.new[..], first.unassigned), (3, &[0, 1, 2][..], 0));
        let used = monitors(1..5);
        let second = assign(&first.by_monitor, used.iter().chain(&used));
        assert!((1..3).all(|kept| second.by_monitor[&monitor(kept)] == first.by_monitor[&monitor(kept)]));
        let freed = first.by_monitor[&monitor(0)];
        assert!(
            (3..5).all(|new| second.by_monitor[&monitor(new)] != freed
                && second.new.contains(&second.by_monitor[&monitor(new)]))
        );
        let third = assign(&second.by_monitor, monitors(1..6).iter());
        assert_eq!(
            (third.by_monitor[&monitor(5)], &third.new[..]),
            (freed, &[freed][..]),
            "the next change may use the freed id"
        );
    }

    #[test]
    fn monitors_beyond_the_limit_get_no_id() {
        const ALL: u32 = MONITORS as u32;
        let first = assign(&HashMap::new(), monitors(0..ALL).iter());
        assert_eq!((first.by_monitor.len(), first.unassigned), (MONITORS, 0));
        let more = assign(&first.by_monitor, monitors(0..ALL + 7).iter());
        assert_eq!((more.by_monitor, more.new, more.unassigned), (first.by_monitor.clone(), Vec::new(), 7));
        let others = assign(&first.by_monitor, monitors(ALL..2 * ALL).iter());
        assert_eq!(
            (others.by_monitor.len(), others.new.len(), others.unassigned),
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
            unchecked: None,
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
