//! The thread that sends heartbeats. It has real-time priority, and never waits for a lock.
//!
//! It wakes at every interval, and when the kernel timer has changed the alive bits. It reports a change to
//! the agent and at once to all peers that reply. If it wakes more than an interval late, it skips the missed rounds:
//! its own stall must not look like unreachable peers.

use std::collections::BTreeMap;
use std::path::Path as FilePath;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use parking_lot::Mutex;
use redirector_base::clock::now;
use redirector_base::net;
use redirector_base::net::packet_socket::PacketSocket;
use redirector_base::real_time::be_real_time;
use redirector_base::worker::{StopFlag, Worker};
use redirector_dataplane::bpf::ring::Wakeups;
use redirector_dataplane::maps::paths::PathMaps;
use redirector_dataplane::maps::peers::LivenessMaps;
use redirector_dataplane::maps::{Globals, Table};
use redirector_ebpf::tables::liveness::{measures_round_trip, slot};
use redirector_node::heartbeats::schedule::{HeartbeatPlan, HeartbeatScheduler, LinkPlan};
use redirector_node::path_health::monitor_plan::PathMonitorPlan;
use redirector_tables::address::{ip, mac_bytes};
use redirector_tables::liveness::LivenessTables as _;
use redirector_types::node::NodeId;
use tokio::sync::watch;

use super::path_monitors::{PathMonitors, Sockets};
use super::stats::{HeartbeatStats, LinkStats, new_replies};
use crate::path_frame;
use crate::path_frame::{FrameAddresses, next_hop_mac};
use crate::shedding::work;

/// How often the next hops' MAC addresses are read again. For an unreachable peer, this happens in every round.
const NEXT_HOP_REFRESH_NS: u64 = 1_000_000_000;
/// The same for path monitors.
const MONITOR_NEXT_HOP_REFRESH_NS: u64 = 100_000_000;

/// The running heartbeat sender. Dropping it ends the thread.
pub struct HeartbeatSender {
    _worker: Worker,
    shared: Arc<Shared>,
    changes: watch::Receiver<u64>,
}

#[derive(Default)]
struct Shared {
    plan: Mutex<Option<HeartbeatPlan>>,
    path_plan: Mutex<Option<PathMonitorPlan>>,
    stats: Mutex<HeartbeatStats>,
    watcher: Mutex<Option<Watcher>>,
}

/// Called in the sender thread when alive bits change, or what peers report.
pub type Watcher = Box<dyn Fn(&LivenessMaps) + Send>;

impl HeartbeatSender {
    /// Starts the thread in the current network namespace. It sends nothing before it has a plan.
    pub fn start(directory: &FilePath) -> Result<Self> {
        let maps = LivenessMaps::open(directory)?;
        let neighbours = Globals::open(directory)?.neighbours();
        let seed = getrandom::u64().map_err(|error| anyhow!("cannot get a random nonce for heartbeats: {error}"))?;
        let shared = Arc::new(Shared::default());
        let (changed, changes) = watch::channel(0);
        let mut sender = SenderThread {
            peer_events: Wakeups::open(directory, "PEER_EVENTS")?,
            shared: shared.clone(),
            maps,
            neighbours,
            changed,
            scheduler: HeartbeatScheduler::new(seed, now()),
            monitors: PathMonitors::new(PathMaps::open(directory)?, seed >> 1),
            links: Vec::new(),
            sockets: BTreeMap::new(),
            skipped: 0,
            is_real_time: false,
            has_old_stats: false,
            next_hops_due: 0,
            monitor_next_hops_due: 0,
        };
        let worker = Worker::spawn("heartbeats", move |stop| sender.run(stop));
        Ok(Self { _worker: worker.context("cannot start the heartbeat thread")?, shared, changes })
    }

    /// Replaces the plan for peers.
    pub fn set_plan(&self, plan: HeartbeatPlan) {
        *self.shared.plan.lock() = Some(plan);
    }

    /// Replaces the plan for path monitors.
    pub fn set_path_plan(&self, plan: PathMonitorPlan) {
        *self.shared.path_plan.lock() = Some(plan);
    }

    /// A counter that changes when alive bits change, or what peers report.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changes.clone()
    }

    /// Sets the function to call at each such change. It runs with the sender's priority and must return quickly.
    pub fn set_watcher(&self, watcher: Watcher) {
        *self.shared.watcher.lock() = Some(watcher);
    }

    pub fn stats(&self) -> HeartbeatStats {
        self.shared.stats.lock().clone()
    }
}

/// A link and the state of its requests.
struct Link {
    plan: LinkPlan,
    target_mac: Option<[u8; 6]>,
    /// Requests that measure the round trip, and are not in the statistics yet.
    sent: u64,
    /// Number and time of the last response in the statistics.
    recorded: u64,
    answered_at: u64,
    /// The last round trip in the statistics.
    round_trip: u64,
}

struct SenderThread {
    peer_events: Wakeups,
    shared: Arc<Shared>,
    maps: LivenessMaps,
    neighbours: Table<u64>,
    changed: watch::Sender<u64>,
    scheduler: HeartbeatScheduler,
    links: Vec<Link>,
    monitors: PathMonitors,
    sockets: Sockets,
    skipped: u64,
    is_real_time: bool,
    /// Whether the statistics may have links and monitors of an earlier plan.
    has_old_stats: bool,
    next_hops_due: u64,
    monitor_next_hops_due: u64,
}

impl SenderThread {
    fn run(&mut self, stop: &StopFlag) {
        match be_real_time() {
            Ok(()) => self.is_real_time = true,
            Err(error) => {
                tracing::warn!(%error, "heartbeat sender has no real-time priority: failures may be detected late")
            }
        }
        let mut due = now();
        while !stop.is_set() {
            self.peer_events.wait(Duration::from_nanos(due.saturating_sub(now())));
            let time = now();
            let lateness = (time.saturating_sub(due) / 1000).max(1);
            let missed = self.scheduler.round(time);
            let monitors_due = time >= self.monitors.due();
            if let Some(missed) = missed {
                self.take_plan();
                self.take_path_plan();
                self.read_next_hops(time);
                self.send_requests(time, false);
                self.skipped += missed;
            }
            if monitors_due {
                self.send_path_requests(time);
            }
            if self.report_changes() {
                self.send_requests(now(), true);
            }
            if missed.is_some() || monitors_due {
                self.record(lateness);
            }
            due = self.scheduler.due().min(self.monitors.due());
        }
    }

    fn take_plan(&mut self) {
        let Some(plan) = self.shared.plan.try_lock().and_then(|mut pending| pending.take()) else { return };

        self.links = plan.links.iter().map(|link| Link::new(link, &self.maps)).collect();
        self.open_sockets(plan.links.iter().map(|link| link.interface));
        self.has_old_stats = true;
        self.scheduler.set_plan(&self.maps, plan, now());
        self.next_hops_due = 0;
    }

    fn take_path_plan(&mut self) {
        let Some(plan) = self.shared.path_plan.try_lock().and_then(|mut pending| pending.take()) else { return };
        self.open_sockets(plan.ends.iter().map(|end| end.interface));
        self.monitors.set_plan(plan, now());
        self.has_old_stats = true;
        self.monitor_next_hops_due = 0;
    }

    /// Opens missing sockets. They are never closed, since the interfaces are fixed at start and few.
    fn open_sockets(&mut self, interfaces: impl Iterator<Item = u32>) {
        for interface in interfaces {
            if self.sockets.contains_key(&interface) {
                continue;
            }
            match PacketSocket::open(interface) {
                Ok(socket) => drop(self.sockets.insert(interface, (socket, Vec::new()))),
                Err(error) => {
                    let interface = net::interface::name(interface).unwrap_or_else(|| interface.to_string());
                    tracing::error!(interface, %error, "cannot open a socket for heartbeats");
                }
            }
        }
    }

    fn send_path_requests(&mut self, time: u64) {
        self.clear_frames();
        self.monitors.send_requests(time, &mut self.sockets);
        self.send_frames();
        self.maps.local_status().sender.store(time);
    }

    fn clear_frames(&mut self) {
        self.sockets.values_mut().for_each(|(_, frames)| frames.clear());
    }

    fn send_frames(&mut self) {
        for (socket, frames) in self.sockets.values_mut() {
            socket.send(frames);
        }
    }

    /// Reads the MAC addresses of next hops, if it is time. A peer may be unreachable because its address has changed.
    fn read_next_hops(&mut self, time: u64) {
        let is_due = time >= self.next_hops_due;
        if is_due {
            self.next_hops_due = time + NEXT_HOP_REFRESH_NS;
        }
        for link in &mut self.links {
            let node = link.plan.node;
            let interface = link.plan.path.interface;
            let last_request = self.maps.link_tx(node, interface).sequence.load();
            if is_due || self.maps.link_rx(node, interface).last_reply.load() < last_request {
                link.target_mac = next_hop_mac(&self.neighbours, link.plan.path.neighbour);
            }
        }
        if time >= self.monitor_next_hops_due {
            self.monitor_next_hops_due = time + MONITOR_NEXT_HOP_REFRESH_NS;
            self.monitors.read_next_hops(&self.neighbours);
        }
    }

    /// Sends a round of requests, or requests between two rounds.
    fn send_requests(&mut self, time: u64, is_between_rounds: bool) {
        self.clear_frames();
        let Self { scheduler, maps, links, sockets, .. } = self;
        scheduler.send_requests(maps, time, is_between_rounds, |at, plan, heartbeat| {
            let LinkPlan { path, interface, mac, .. } = plan;
            let v6 = path.outer_v6 != 0;
            let (Some(link), Some((_, frames))) = (links.get_mut(at), sockets.get_mut(interface)) else { return };
            let Some(target_mac) = link.target_mac else { return };
            let addresses = FrameAddresses {
                source_mac: mac_bytes(*mac),
                target_mac,
                vlan: path.vlan,
                source: ip(&path.local, v6),
                target: ip(&path.remote, v6),
                tunnel: None,
                is_for_node: false,
            };
            let mut bytes = Vec::with_capacity(192);
            if path_frame::write(&mut bytes, &addresses, heartbeat) {
                frames.push(bytes);
                link.sent += u64::from(measures_round_trip(heartbeat.sequence()));
            }
        });
        // A failover drill simulates a dead node: the requests are not sent, so this node sees itself as isolated.
        if !self.maps.local_status().is_in_drill(time) {
            self.send_frames();
        }
    }

    /// Returns whether alive bits changed. Calls the watcher and wakes the agent also if only a peer's report changed.
    fn report_changes(&mut self) -> bool {
        let changes = self.scheduler.poll_changes(&self.maps);
        if changes.any {
            if let Some(watcher) = self.shared.watcher.try_lock()
                && let Some(watcher) = &*watcher
            {
                watcher(&self.maps);
            }
            self.changed.send_modify(|changes| *changes += 1);
        }
        changes.alive
    }

    /// Updates the statistics. `lateness` is how late the thread woke, in µs. Does nothing while the agent reads them,
    /// since this thread never waits. The next call then adds the responses.
    fn record(&mut self, lateness: u64) {
        let Some(mut stats) = self.shared.stats.try_lock() else { return };
        if std::mem::take(&mut self.has_old_stats) {
            let is_planned = |key: &(NodeId, u8)| self.links.iter().any(|link| link.key() == *key);
            stats.links.retain(|key, _| is_planned(key));
            self.monitors.prune_stats(&mut stats.monitors);
        }
        stats.lateness.saturating_record(lateness);
        stats.skipped = self.skipped;
        stats.real_time = self.is_real_time;
        self.monitors.record(&mut stats.monitors);
        for link in &mut self.links {
            if work::is_allowed(work::Work::Statistics) {
                link.record(&self.maps, &mut stats.links)
            } else {
                // Responses are skipped, so the next gap is unknown.
                link.answered_at = 0
            }
        }
    }
}

impl Link {
    fn new(plan: &LinkPlan, maps: &LivenessMaps) -> Self {
        let rx = maps.link_rx(plan.node, plan.path.interface);
        let recorded = rx.last_reply.load();
        let round_trip = rx.round_trip.load();
        Self { plan: plan.clone(), target_mac: None, sent: 0, recorded, answered_at: 0, round_trip }
    }

    /// Returns the peer and the interface.
    fn key(&self) -> (NodeId, u8) {
        (self.plan.node, self.plan.path.interface)
    }

    /// Adds new responses to the statistics.
    fn record(&mut self, maps: &LivenessMaps, stats: &mut BTreeMap<(NodeId, u8), LinkStats>) {
        let (node, interface) = self.key();
        let tx = maps.link_tx(node, interface);
        let rx = maps.link_rx(node, interface);
        let answered = rx.last_reply.load();
        if slot(&rx.times, answered).load() == self.answered_at && self.sent == 0 {
            return;
        }
        let stats = stats.entry((node, interface)).or_default();
        stats.sent += std::mem::take(&mut self.sent);
        // The last recorded request may have got another response.
        let last = self.recorded.saturating_sub(1);
        for (_, answered_at) in new_replies(last, answered, |number| tx.time(number), &rx.times) {
            if self.answered_at != 0 && answered_at > self.answered_at {
                stats.record_gap(answered_at - self.answered_at);
            }
            self.answered_at = answered_at.max(self.answered_at);
        }
        self.recorded = answered.max(self.recorded);
        let round_trip = rx.round_trip.load();
        if round_trip != self.round_trip {
            // The lower half has the nanoseconds, and the upper half the request's number.
            stats.record_round_trip(u64::from(round_trip as u32));
            self.round_trip = round_trip;
        }
    }
}
