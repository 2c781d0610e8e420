//! Sends heartbeats to the backends at the ends of paths. It runs in the heartbeat sender's thread.
//! A *path monitor* is the heartbeat stream over one interface, VLAN, next hop and tunnel. Each has its own interval.

use std::collections::{BTreeMap, HashSet};

use redirector_base::net::packet_socket::PacketSocket;
use redirector_dataplane::maps::Table;
use redirector_dataplane::maps::paths::PathMaps;
use redirector_node::path_health::monitor_plan::{MonitorTarget, PathMonitorPlan};
use redirector_tables::paths::PathTables as _;

use super::stats::{PathMonitorStats, new_replies};
use crate::path_frame;
use crate::path_frame::{FrameAddresses, next_hop_mac};

/// Sockets by interface, each with the frames to send next.
pub(super) type Sockets = BTreeMap<u32, (PacketSocket, Vec<Vec<u8>>)>;

/// A path monitor and the state of its requests.
struct MonitoredTarget {
    end: MonitorTarget,
    addresses: FrameAddresses,
    target_mac: Option<[u8; 6]>,
    due: u64,
    /// Requests that are not in the statistics yet.
    sent: u64,
    /// Number and time of the last reply in the statistics.
    recorded: u64,
    replied_at: u64,
}

/// All path monitors.
pub(super) struct PathMonitors {
    maps: PathMaps,
    plan: PathMonitorPlan,
    targets: Vec<MonitoredTarget>,
    nonce_base: u64,
    due: u64,
}

/// The due time if there are no path monitors.
const NEVER: u64 = u64::MAX;

impl PathMonitors {
    pub(super) fn new(maps: PathMaps, nonce_base: u64) -> Self {
        let plan = PathMonitorPlan::default();
        Self { maps, plan, targets: Vec::new(), nonce_base, due: NEVER }
    }

    /// Replaces the plan. Monitors start at different times within their interval, so that requests do not leave all at
    /// once.
    pub(super) fn set_plan(&mut self, plan: PathMonitorPlan, now: u64) {
        let count = plan.ends.len().max(1) as u64;
        self.targets.clear();
        for (at, end) in plan.ends.iter().enumerate() {
            let tx = self.maps.monitor_tx(end.number);
            let rx = self.maps.monitor_rx(end.number);
            // Replies to requests under the previous plan no longer count.
            tx.nonce_base.store(self.nonce_base);
            let due = now + end.interval * at as u64 / count;
            let recorded = rx.answered.load();
            self.targets.push(MonitoredTarget {
                end: end.clone(),
                addresses: FrameAddresses::over(&end.monitor.path, end.mac, end.monitor.source, end.monitor.target),
                target_mac: None,
                due,
                sent: 0,
                recorded,
                replied_at: 0,
            });
        }
        self.due = if self.targets.is_empty() { NEVER } else { now };
        self.plan = plan;
    }

    /// Returns when the next request is due, in nanoseconds of the monotonic clock.
    pub(super) fn due(&self) -> u64 {
        self.due
    }

    pub(super) fn read_next_hops(&mut self, neighbours: &Table<u64>) {
        for target in &mut self.targets {
            target.target_mac = next_hop_mac(neighbours, target.end.monitor.path.neighbour);
        }
    }

    /// Writes the requests that are due. Missed rounds are skipped: a stall of this thread must not look like an
    /// unreachable path.
    pub(super) fn send_requests(&mut self, time: u64, sockets: &mut Sockets) {
        self.due = NEVER;
        for target in &mut self.targets {
            if time >= target.due {
                let missed = (time - target.due) / target.end.interval;
                target.due += (missed + 1) * target.end.interval;
                let number = target.end.number;
                let heartbeat = self.plan.next_request(number, self.maps.monitor_tx(number), self.nonce_base, time);
                if let (Some(target_mac), Some((_, frames))) =
                    (target.target_mac, sockets.get_mut(&target.end.interface))
                {
                    let mut bytes = Vec::with_capacity(256);
                    if path_frame::write(&mut bytes, &FrameAddresses { target_mac, ..target.addresses }, &heartbeat) {
                        frames.push(bytes);
                        target.sent += 1;
                    }
                }
            }
            self.due = self.due.min(target.due);
        }
    }

    /// Removes the statistics of monitors that the plan does not have.
    pub(super) fn prune_stats(&self, stats: &mut BTreeMap<u16, PathMonitorStats>) {
        let planned: HashSet<u16> = self.targets.iter().map(|target| target.end.number).collect();
        stats.retain(|number, _| planned.contains(number));
    }

    /// Adds new requests and replies to the statistics.
    pub(super) fn record(&mut self, stats: &mut BTreeMap<u16, PathMonitorStats>) {
        for target in &mut self.targets {
            let number = target.end.number;
            let tx = self.maps.monitor_tx(number);
            let rx = self.maps.monitor_rx(number);
            let answered = rx.answered.load();
            if answered <= target.recorded && target.sent == 0 {
                continue;
            }
            let stats = stats.entry(number).or_default();
            stats.sent += std::mem::take(&mut target.sent);
            for (sent_at, replied_at) in new_replies(target.recorded, answered, |number| tx.time(number), &rx.times) {
                let round_trip = (replied_at - sent_at) / 1000;
                // The gain of TCP's smoothed round trip (RFC 6298, section 2).
                let gain = if stats.answered == 0 { 1.0 } else { 0.125 };
                stats.answered += 1;
                stats.round_trip_us += (round_trip as f64 - stats.round_trip_us) * gain;
                stats.round_trip_max_us = stats.round_trip_max_us.max(round_trip);
                if target.replied_at != 0 {
                    stats.gap_max_us = stats.gap_max_us.max(replied_at.saturating_sub(target.replied_at) / 1000);
                }
                target.replied_at = replied_at;
            }
            target.recorded = answered.max(target.recorded);
        }
    }
}
