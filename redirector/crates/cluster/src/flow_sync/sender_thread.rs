//! Thread that sends flows: it feeds [`FlowSender`] and passes its batches to the transport.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use crossbeam::channel::{Receiver, bounded};
use redirector_base::clock::TimeExt as _;
use redirector_base::waker::WakingSender;
use redirector_health::shedding::work;
use redirector_health::shedding::work::Work;
use redirector_transport::quic::{Channel, Transport};
use redirector_types::node::{NodeId, name};
use redirector_types::time::Time;

use super::events::FlowChange;
use super::receiver::ResolvedConflict;
use super::sender::{FlowSender, Outgoing, SendLimits};
use super::shared::{FLUSH_INTERVAL, RESYNC_RATE, Shared, TICK};
use super::wire::Response;

/// Most flows that may wait for one peer.
const PENDING_MAX: usize = 1 << 17;
/// Largest batch, in bytes: about 3,000 flows.
const BATCH_BYTES: usize = 64 << 10;
/// How long a peer may take to respond to a batch.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Capacity of the response queue. Each peer sends at most one response.
const RESPONSES: usize = 256;
/// Interval for checking connections and publishing counters.
const SLOW_TICK: Duration = Duration::from_millis(50);
/// Tick interval while no flow waits to be sent.
const IDLE_TICK: Duration = Duration::from_millis(25);
/// The thread becomes dormant once it has been idle for this long. It has published its counters by then.
const DORMANT_AFTER: Duration = Duration::from_millis(100);
/// Longest tick interval of a dormant thread. Any change wakes it earlier.
const DORMANT_TICK: Duration = Duration::from_secs(1);

/// A dormant thread adds a tick per this many flows. Otherwise one tick would scan so many that new flows are delayed.
const FLOWS_PER_DORMANT_TICK: usize = 20_000;

/// Most events to handle before other work.
const EVENTS_AT_ONCE: usize = 4_096;
/// Interval for reading the connections again without a change: a peer's last batch may arrive after its connection has
/// ended.
const CONNECTIONS_INTERVAL: Duration = Duration::from_secs(1);
/// Interval for reading names and idle timeouts again without a notice of change.
const SETTINGS_INTERVAL: Duration = Duration::from_secs(10);

/// A full sync is this many times slower while the node is overloaded (shed level 3).
const SHED_SLOWDOWN: u32 = 8;

/// Shortest interval between two equal warnings.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Result of a batch; no response means that it failed.
struct BatchResult {
    from: NodeId,
    sequence: u64,
    response: Option<Response>,
}

pub(super) struct SenderThread {
    shared: Arc<Shared>,
    sender: FlowSender,
    changed: Receiver<FlowChange>,
    conflicts: Receiver<ResolvedConflict>,
    result_sender: WakingSender<BatchResult>,
    results: Receiver<BatchResult>,
    /// The connected peers, and how many connections each had made.
    connections: Vec<(NodeId, u64)>,
    /// The transport's change counter when `connections` was read, and the time of that read.
    connections_read: Option<(u64, Time)>,
    last_slow_tick: Time,
    names_read: Time,
    last_warning: Option<Time>,
}

impl SenderThread {
    pub(super) fn new(
        shared: Arc<Shared>,
        changed: Receiver<FlowChange>,
        conflicts: Receiver<ResolvedConflict>,
    ) -> Self {
        let (result_sender, results) = bounded(RESPONSES);
        let result_sender = WakingSender::new(result_sender, shared.waker.clone());
        let limits = SendLimits {
            flush_interval: FLUSH_INTERVAL,
            flows_per_second: RESYNC_RATE,
            pending: PENDING_MAX,
            batch_bytes: BATCH_BYTES,
        };
        let sender = FlowSender::new(shared.own, limits, shared.replicas.clone());
        let now = Time::now();
        Self {
            shared,
            sender,
            changed,
            conflicts,
            result_sender,
            results,
            connections: Vec::new(),
            connections_read: None,
            last_slow_tick: now,
            names_read: now,
            last_warning: None,
        }
    }

    pub(super) fn run(mut self) {
        let mut next_tick = Time::now();
        let mut active_at = next_tick;
        self.shared.waker.register();
        while !self.shared.is_stopping() {
            let has_events = !self.changed.is_empty();
            if has_events {
                self.handle_events();
                active_at = Time::now();
            }
            let result = self.results.try_recv();
            let has_input = has_events || result.is_ok();
            if let Ok(BatchResult { from, sequence, response }) = result {
                self.sender.handle_response(from, sequence, response, Time::now());
            }
            if has_input {
                self.send();
                // Flows may wait now, or the response may have started a full sync.
                next_tick = next_tick.min(Time::now() + self.tick_interval(active_at));
            } else {
                self.shared.waker.wait(next_tick);
            }
            if self.shared.has_work.swap(false, Relaxed) {
                active_at = Time::now();
                next_tick = next_tick.min(active_at + TICK);
            }
            if Time::now() >= next_tick {
                self.tick();
                if !self.sender.is_idle() || self.sender.has_undelivered_flows() {
                    active_at = Time::now();
                }
                next_tick = Time::now() + self.tick_interval(active_at);
            }
        }
    }

    fn tick_interval(&self, active_at: Time) -> Duration {
        if !self.sender.is_idle() {
            TICK
        } else if active_at.elapsed() < DORMANT_AFTER {
            IDLE_TICK
        } else {
            let ticks = 1 + self.sender.refreshed_flows() / FLOWS_PER_DORMANT_TICK;
            (DORMANT_TICK / ticks as u32).max(IDLE_TICK)
        }
    }

    fn handle_events(&mut self) {
        let now = Time::now();
        let settings = self.shared.settings();
        let flows = self.shared.flows(&settings);
        let mut has_open_flow = false;
        for FlowChange { key, entry, time } in self.changed.try_iter().take(EVENTS_AT_ONCE) {
            if entry.is_closed() && self.sender.needs_no_copy(&key, &flows, &settings.names, now) {
                continue;
            }
            self.sender.handle_event(key, Time::from_nanos(time), now);
            has_open_flow |= entry.is_open();
        }
        if has_open_flow {
            self.sender.flush();
        }
    }

    fn tick(&mut self) {
        if let Some(view) = self.shared.next_view.lock().take() {
            self.shared.receiver.lock().handle_view(view.clone());
            self.sender.handle_view(view);
        }
        if self.last_slow_tick.elapsed() >= SLOW_TICK {
            self.slow_tick();
        }
        self.conflicts.try_iter().for_each(|conflict| self.sender.handle_decided(conflict, Time::now()));
        if self.shared.event_counts.loss.swap(false, Relaxed) {
            if self.last_warning.is_none_or(|at| at.elapsed() > WARNING_INTERVAL) {
                self.last_warning = Some(Time::now());
                tracing::warn!("flow events lost: starting a full sync");
            }
            self.sender.handle_loss();
        }
        let settings = self.shared.settings();
        self.sender.set_full_sync_rate(if work::is_allowed(Work::Resynchronisation) {
            RESYNC_RATE
        } else {
            RESYNC_RATE / SHED_SLOWDOWN
        });
        self.sender.handle_pool_changes(self.shared.pool_changes.load(Relaxed));
        self.sender.handle_tick(&self.shared.flows(&settings), Time::now());
        self.send();
    }

    /// Updates what changes slowly: connections, counters, names.
    fn slow_tick(&mut self) {
        self.last_slow_tick = Time::now();
        let changes = *self.shared.transport.connection_changes().borrow();
        let is_same = |(seen, at): (u64, Time)| seen == changes && at.elapsed() < CONNECTIONS_INTERVAL;
        if !self.connections_read.is_some_and(is_same) {
            self.connections_read = Some((changes, Time::now()));
            self.update_connections();
        }
        // The counters do not match a slot table that is not applied yet.
        let next_view = self.shared.next_view.lock();
        if next_view.is_none() {
            *self.shared.peers.lock() = self.sender.counters(Time::now());
        }
        drop(next_view);
        if self.names_read.elapsed() >= SETTINGS_INTERVAL || self.shared.has_new_names.swap(false, Relaxed) {
            self.names_read = Time::now();
            self.shared.reload_settings();
        }
    }

    fn update_connections(&mut self) {
        // Without the lock, the list could be older than the last batch, and its peer would count as disconnected.
        let mut receiver = self.shared.receiver.lock();
        let connections = self.shared.transport.connections();
        let connected: Vec<NodeId> = connections.iter().map(|(id, _)| *id).collect();
        receiver.handle_connected(&connected);
        drop(receiver);
        self.sender.handle_connected(&connected);
        for connection in &connections {
            if !self.connections.contains(connection) {
                self.sender.handle_new_connection(connection.0);
            }
        }
        self.connections = connections;
    }

    fn send(&mut self) {
        let settings = self.shared.settings();
        let flows = self.shared.flows(&settings);
        for Outgoing { to, sequence, bytes } in self.sender.poll_batches(&flows, &settings.names, Time::now()) {
            let transport = self.shared.transport.clone();
            let cluster = self.shared.own.cluster;
            let result_sender = self.result_sender.clone();
            drop(self.shared.transport.runtime().spawn(async move {
                let response = request(&transport, to, bytes, cluster).await;
                // The queue has room, because each peer sends at most one response.
                let _ = result_sender.try_send(BatchResult { from: to, sequence, response });
            }));
        }
    }
}

/// Sends a batch and waits for the response. `None` if no valid response arrives.
async fn request(transport: &Transport, to: NodeId, batch: Vec<u8>, cluster: u32) -> Option<Response> {
    let bytes = transport
        .request(to, Channel::Flows, batch, RESPONSE_TIMEOUT)
        .await
        .inspect_err(|error| tracing::debug!(to = name(to), %error, "flow batch failed, will retry"))
        .ok()?;
    Response::read(&bytes, cluster)
        .inspect_err(|error| tracing::warn!(to = name(to), %error, "cannot read a peer's response to a flow batch"))
        .ok()
}
