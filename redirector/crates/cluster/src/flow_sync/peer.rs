//! The sender's state for one peer: its queue of flows, the one batch in flight, and its sync state.
//!
//! ```text
//!                connected            scan done, all delivered
//!  disconnected ───────────► syncing ─────────────────────────► in sync
//!       ▲                     │   ▲                              │   │
//!       │                     │   └── flows lost, more slots ────┘   │
//!       └── connection lost ──┴──────────────────────────────────────┘
//! ```

use std::collections::VecDeque;
use std::time::Duration;

use hdrhistogram::Histogram;
use redirector_types::time::Time;

use super::counters::{Lag, PeerCounters, SyncState};
use super::key::FlowKey;
use super::placement::SlotSet;
use super::replicated_flows::PeerCopy;

/// Shortest interval of empty batches to a peer, when no flows are waiting.
const KEEPALIVE: Duration = Duration::from_secs(3);
/// With many peers, the interval is this long per peer, so that an agent's keepalive rate does not grow with the
/// cluster.
const KEEPALIVE_PER_PEER: Duration = Duration::from_millis(750);
/// Longest wait after failures.
const BACKOFF_MAX: Duration = Duration::from_secs(2);
/// Wait after the second failure in a row. The first retry is immediate.
const BACKOFF: Duration = Duration::from_millis(50);
/// Wait after the peer rejected a batch. An earlier retry would not help.
const PAUSE_AFTER_REJECTION: Duration = Duration::from_secs(5);
/// Time for a peer that has returned to install the committed configuration. That may take an election.
const CATCH_UP_TIME: Duration = Duration::from_secs(10);
/// Time for a peer that has applied the committed state to add the removed backends that still have flows.
const RESTORE_TIME: Duration = Duration::from_secs(2);
/// Interval between retries of a *missed* flow: one that could not be sent, or that the peer could not store.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Retries of a missed flow: enough to outlast a conflicting handshake on the peer. Then the refresh rounds resend it.
const RETRIES: u8 = 16;
/// Most flows that wait for a retry. A peer with a full table misses all flows, and must not get each of them many times.
const MISSED_MAX: usize = 1024;
/// An empty queue keeps the memory for this many flows. After a burst it would otherwise keep megabytes.
const PENDING_KEPT: usize = 1024;
/// Most credit that a full sync can save up while it cannot continue.
const CREDIT_MAX: Duration = Duration::from_millis(100);
/// Longest lag that the histogram records, in µs.
const LAG_MAX_US: u64 = 3_600_000_000;

/// Returns the interval of empty batches to each of `peers` connected peers.
pub(super) fn keepalive_interval(peers: usize) -> Duration {
    KEEPALIVE.max(KEEPALIVE_PER_PEER * peers as u32)
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Pending {
    pub(super) key: FlowKey,
    /// Time of the change, if an event reported it.
    pub(super) changed: Option<Time>,
    pub(super) queued: Time,
    /// Send the flow although the peer needs no copy: the peer had chosen another backend.
    pub(super) is_correction: bool,
    /// How often the peer has missed it.
    pub(super) misses: u8,
}

impl Pending {
    /// Creates the queue entry of a flow that no event has reported.
    pub(super) fn new(key: FlowKey, now: Time) -> Self {
        Self { key, changed: None, queued: now, is_correction: false, misses: 0 }
    }

    /// Returns when the peer should have learned about the flow.
    fn since(&self) -> Time {
        self.changed.map_or(self.queued, |changed| changed.min(self.queued))
    }
}

/// What a batch header reports to the peer.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct SyncStatus {
    pub(super) is_in_sync: bool,
    pub(super) slot_table_version: u64,
}

/// A sent batch without a response yet.
pub(super) struct InFlightBatch {
    pub(super) sequence: u64,
    pub(super) flows: Vec<(Pending, PeerCopy)>,
    pub(super) sync_status: SyncStatus,
}

/// A full sync: a scan of the flow table for one peer.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct FullSync {
    pub(super) scan_cursor: u64,
    /// Token bucket for pacing, in units of time: one flow costs a second divided by the rate.
    credit: Duration,
    credited_at: Option<Time>,
    /// Set at the end of the scan: the peer is in sync after this many of its flows are delivered.
    delivery_target: Option<u64>,
    /// Whether the missed flows have been queued again after the scan.
    has_retried: bool,
}

impl FullSync {
    pub(super) fn add_credit(&mut self, now: Time) {
        let passed = now - self.credited_at.replace(now).unwrap_or(now);
        self.credit = (self.credit + passed).min(CREDIT_MAX);
    }

    /// Takes the credit for one flow at this rate. Returns whether there was enough.
    pub(super) fn take_credit(&mut self, flows_per_second: u32) -> bool {
        let cost = Duration::from_secs(1) / flows_per_second.max(1);
        if self.credit < cost {
            return false;
        }
        self.credit -= cost;
        true
    }

    pub(super) fn is_scanning(&self) -> bool {
        self.delivery_target.is_none()
    }
}

pub(super) struct Peer {
    /// Slots whose flows the peer needs from this node.
    pub(super) wanted: SlotSet,
    connected: bool,
    /// Incarnation in the peer's last response; 0 before the first response.
    pub(super) incarnation: u64,
    /// When that incarnation first responded on this connection.
    returned_at: Time,
    /// Since when it has reported unknown names although it had the committed state.
    caught_up_at: Option<Time>,
    /// Value of `ReplicatedFlows::generation` when the full sync started.
    pub(super) generation: u16,
    pub(super) pending: VecDeque<Pending>,
    pending_max: usize,
    /// Whether the pending flows are sent at once, without waiting for a fuller batch.
    pub(super) is_urgent: bool,
    /// Flows queued so far. Those that are neither pending nor in flight count as delivered.
    queued: u64,
    /// Flows that wait for a retry, and when that is due.
    missed: Vec<Pending>,
    retry_at: Time,
    pub(super) flight: Option<InFlightBatch>,
    pub(super) sequence: u64,
    /// Last sync status that the peer received, and when.
    last_status: Option<(Time, SyncStatus)>,
    paused_until: Time,
    failures: u32,
    pub(super) full_sync: Option<FullSync>,
    sync_again: bool,
    lag: Histogram<u64>,
    /// Quantiles of `lag`, and for how many flows they hold. They are read more often than they change.
    lag_cache: (u64, Lag),
    pub(super) counters: PeerCounters,
}

impl Peer {
    pub(super) fn new(wanted: SlotSet, pending_max: usize) -> Self {
        Self {
            wanted,
            connected: false,
            incarnation: 0,
            returned_at: Time::ZERO,
            caught_up_at: None,
            generation: 0,
            pending: VecDeque::new(),
            pending_max,
            is_urgent: false,
            queued: 0,
            missed: Vec::new(),
            retry_at: Time::ZERO,
            flight: None,
            sequence: 0,
            last_status: None,
            paused_until: Time::ZERO,
            failures: 0,
            full_sync: None,
            sync_again: false,
            lag: Histogram::new_with_bounds(1, LAG_MAX_US, 2).expect("the bounds are constants that fit"),
            lag_cache: (0, Lag::default()),
            counters: PeerCounters::default(),
        }
    }

    pub(super) fn is_connected(&self) -> bool {
        self.connected
    }

    /// Marks the peer connected and starts a full sync.
    pub(super) fn connect(&mut self) {
        self.connected = true;
        self.incarnation = 0;
        self.last_status = None;
        self.paused_until = Time::ZERO;
        self.failures = 0;
        self.restart();
    }

    /// Marks the peer disconnected and clears its queue. The next full sync finds the flows again.
    pub(super) fn disconnect(&mut self) {
        self.connected = false;
        self.full_sync = None;
        self.sync_again = false;
        self.flight = None;
        self.queued -= self.pending.len() as u64;
        self.pending.clear();
        self.missed.clear();
    }

    pub(super) fn set_incarnation(&mut self, incarnation: u64, now: Time) {
        if self.incarnation != incarnation {
            self.incarnation = incarnation;
            self.returned_at = now;
            self.caught_up_at = None;
        }
    }

    /// Repeats the full sync of a peer that has returned with an old configuration. It would otherwise count as in sync,
    /// and serve without the flows of backends that have changed since. Later misses are left to the retries.
    pub(super) fn handle_unknown_names(&mut self, has_caught_up: bool, now: Time) {
        self.caught_up_at = has_caught_up.then(|| self.caught_up_at.unwrap_or(now));
        // The cluster may have forgotten a backend that idle flows still name. Waiting for it would only delay the peer.
        let may_learn_names = self.caught_up_at.is_none_or(|at| now - at < RESTORE_TIME);
        if may_learn_names && now - self.returned_at < CATCH_UP_TIME {
            self.resynchronise();
        }
    }

    /// Makes the next batch due at once. A peer with a new connection may have lost its sync status.
    pub(super) fn repeat_status(&mut self) {
        self.last_status = None;
    }

    /// Starts a full sync, or schedules another one if one is running.
    pub(super) fn resynchronise(&mut self) {
        match self.full_sync {
            Some(_) => self.sync_again = true,
            None if self.connected => self.restart(),
            None => {}
        }
    }

    /// Starts a full sync now, from the beginning of the flow table.
    pub(super) fn restart(&mut self) {
        debug_assert!(self.connected, "a full sync of a disconnected peer would never end");
        self.counters.full_syncs += 1;
        self.full_sync = Some(FullSync::default());
        // The scan finds the missed flows again.
        self.missed.clear();
        self.sync_again = false;
        self.last_status = None;
    }

    /// Queues a flow. If too many flows wait already, starts a full sync instead.
    pub(super) fn push(&mut self, flow: Pending) {
        if self.pending.len() >= self.pending_max {
            self.counters.overflows += 1;
            self.resynchronise();
        } else {
            self.queued += 1;
            self.pending.push_back(flow);
        }
    }

    /// Schedules a retry for a flow that could not be sent or stored. Most causes are brief, such as a race with a packet.
    pub(super) fn handle_miss(&mut self, flow: Pending, now: Time) {
        self.counters.missed += u64::from(flow.misses == 0);
        // Retries that overflow the queue would start one full sync after another.
        if flow.misses >= RETRIES || self.missed.len() >= MISSED_MAX.min(self.pending_max / 4) {
            return;
        }
        if self.missed.is_empty() {
            self.retry_at = now + RETRY_INTERVAL;
        }
        self.missed.push(Pending { misses: flow.misses + 1, ..flow });
    }

    /// Queues the missed flows again, if their retry is due.
    pub(super) fn retry_if_due(&mut self, now: Time) {
        if now >= self.retry_at {
            self.retry(now);
        }
    }

    /// Returns whether any flow waits for its acknowledgement or for a retry.
    pub(super) fn has_undelivered_flows(&self) -> bool {
        self.in_flight() > 0 || !self.missed.is_empty()
    }

    fn retry(&mut self, now: Time) {
        for flow in std::mem::take(&mut self.missed) {
            // The wait for a retry must not count as a backlog.
            self.push(Pending { changed: None, queued: now, ..flow });
        }
    }

    fn in_flight(&self) -> usize {
        self.flight.as_ref().map_or(0, |flight| flight.flows.len())
    }

    pub(super) fn end_scan(&mut self, now: Time) {
        if let Some(full_sync) = &mut self.full_sync {
            full_sync.delivery_target = Some(self.queued);
        }
        self.finish_sync_if_delivered(now);
    }

    /// Marks the peer in sync after all flows found by the scan are delivered, and the missed ones were sent again.
    pub(super) fn finish_sync_if_delivered(&mut self, now: Time) {
        let delivered = self.queued - (self.pending.len() + self.in_flight()) as u64;
        let Some(full_sync) = self.full_sync else { return };
        if full_sync.delivery_target.is_none_or(|target| delivered < target) {
            return;
        }
        // A peer that counts as in sync resets the connections that it has no flow for. So it gets the missed flows
        // once more first.
        if !self.missed.is_empty() && !full_sync.has_retried {
            self.retry(now);
            self.full_sync = Some(FullSync { delivery_target: Some(self.queued), has_retried: true, ..full_sync });
            return;
        }
        self.full_sync = None;
        if self.sync_again {
            self.restart();
        }
    }

    pub(super) fn state(&self) -> SyncState {
        match (self.connected, &self.full_sync) {
            (false, _) => SyncState::Disconnected,
            (true, Some(_)) => SyncState::Syncing,
            (true, None) => SyncState::InSync,
        }
    }

    pub(super) fn can_send(&self, now: Time) -> bool {
        self.connected && self.flight.is_none() && now >= self.paused_until
    }

    /// Returns whether the peer needs a batch even without flows: the sync status has changed, or the keepalive is due.
    pub(super) fn needs_status(&self, sync_status: SyncStatus, keepalive: Duration, now: Time) -> bool {
        self.last_status.is_none_or(|(at, last_status)| last_status != sync_status || now >= at + keepalive)
    }

    /// Returns whether a batch is due: it is urgent, the first flow has waited long enough, or there are enough flows
    /// to fill a batch.
    pub(super) fn is_batch_due(&self, now: Time, flush: Duration, flows_per_batch: usize) -> bool {
        let is_due = |first: &Pending| self.is_urgent || self.full_sync.is_some() || now >= first.since() + flush;
        self.pending.len() >= flows_per_batch || self.pending.front().is_some_and(is_due)
    }

    pub(super) fn finish_batch(&mut self, sequence: u64) -> Option<InFlightBatch> {
        self.flight.take_if(|flight| flight.sequence == sequence)
    }

    /// Records that the batch reached the peer.
    pub(super) fn batch_delivered(&mut self, sync_status: SyncStatus, now: Time) {
        if self.pending.is_empty() {
            self.pending.shrink_to(PENDING_KEPT);
        }
        self.last_status = Some((now, sync_status));
        self.failures = 0;
        self.paused_until = Time::ZERO;
    }

    /// Records that the peer has stored a flow.
    pub(super) fn acknowledge(&mut self, flow: &Pending, now: Time) {
        self.counters.acknowledged += 1;
        if let Some(changed) = flow.changed {
            self.lag.saturating_record((now - changed).as_micros() as u64);
        }
    }

    /// Puts the flows of a failed batch back to the front of the queue.
    pub(super) fn put_back(&mut self, flight: InFlightBatch) {
        self.counters.failed += 1;
        flight.flows.into_iter().rev().for_each(|(flow, _)| self.pending.push_front(flow));
    }

    /// Waits longer after each failure in a row.
    pub(super) fn back_off(&mut self, now: Time) {
        if self.failures > 0 {
            let wait = BACKOFF.saturating_mul(1 << (self.failures - 1).min(10)).min(BACKOFF_MAX);
            self.paused_until = now + wait;
        }
        self.failures += 1;
    }

    /// Pauses for a long time, because the peer rejects the batches.
    pub(super) fn pause(&mut self, now: Time) {
        self.paused_until = now + PAUSE_AFTER_REJECTION;
    }

    pub(super) fn snapshot(&mut self, now: Time) -> PeerCounters {
        if self.lag_cache.0 != self.lag.len() {
            self.lag_cache = (self.lag.len(), Lag::of(&self.lag));
        }
        let backlog = (self.pending.len() + self.in_flight()) as u64;
        let first_in_flight = self.flight.as_ref().and_then(|flight| flight.flows.first()).map(|(flow, _)| flow.queued);
        let oldest = first_in_flight.into_iter().chain(self.pending.front().map(|flow| flow.queued)).min();
        let waiting_ms = oldest.map_or(0, |oldest| (now - oldest).as_millis() as u64);
        PeerCounters { state: self.state(), backlog, waiting_ms, lag: self.lag_cache.1, ..self.counters.clone() }
    }
}
