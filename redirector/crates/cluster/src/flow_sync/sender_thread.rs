//! Thread that sends flows: it feeds [`FlowSender`] and passes its batches to the transport.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use crossbeam::channel::{Receiver, bounded};
use redirector_base::clock::TimeExt as _;
use redirector_base::waker::{ThreadWaker, WakingSender};
use redirector_health::shedding::work;
use redirector_health::shedding::work::Work;
use redirector_transport::quic::Channel;
use redirector_types::node::{NodeId, name};
use redirector_types::time::Time;
use tokio::runtime::Handle;

use super::events::Changed;
use super::receiver::ResolvedConflict;
use super::sender::{FlowSender, Outgoing, SendLimits};
use super::shared::{RESYNC_RATE, Shared, TICK};
use super::wire::Response;

/// How long a peer may take to respond to a batch.
const TIMEOUT: Duration = Duration::from_secs(1);
/// Capacity of the response queue. Each peer sends at most one response.
const RESPONSES: usize = 256;
/// Interval for checking connections and publishing counters.
const SLOW_TICK: Duration = Duration::from_millis(50);
/// Tick interval while no flow waits.
const IDLE_TICK: Duration = Duration::from_millis(25);
/// Tick interval after this long without any work. Whatever changes then wakes the thread.
const RESTING_TICK: Duration = Duration::from_millis(500);

/// With more flows, the thread keeps its full tick rate: its part of the refresh round would delay new flows.
const RESTING_FLOWS_MAX: usize = 10_000;

/// Most events to handle before other work.
const EVENTS_AT_ONCE: usize = 255;
/// Interval for reading the connections again without a change: a peer's last batch may arrive after its connection has
/// ended.
const CONNECTIONS: Duration = Duration::from_secs(1);
/// Interval for reading names and idle timeouts again without a notice of change.
const NAMES: Duration = Duration::from_secs(10);

/// At shed level 3, a full sync is this many times slower.
const SHED_PACE: u32 = 8;

/// Shortest interval between two equal warnings.
const WARNING: Duration = Duration::from_secs(10);

/// Result of a batch; no response means that it failed.
struct Answered {
    from: NodeId,
    sequence: u64,
    response: Option<Response>,
}

pub(super) struct Worker {
    shared: Arc<Shared>,
    machine: FlowSender,
    runtime: Handle,
    changed: Receiver<Changed>,
    decided: Receiver<ResolvedConflict>,
    responses: WakingSender<Answered>,
    answered: Receiver<Answered>,
    waker: ThreadWaker,
    /// The connected peers, and how many connections each had made.
    connections: Vec<(NodeId, u64)>,
    /// The transport's number of changes when they were read, and the time.
    connections_read: Option<(u64, Time)>,
    last_slow_tick: Time,
    names_read: Time,
    last_warning: Option<Time>,
}

impl Worker {
    pub(super) fn new(
        shared: Arc<Shared>,
        pace: SendLimits,
        runtime: Handle,
        changed: Receiver<Changed>,
        decided: Receiver<ResolvedConflict>,
        waker: ThreadWaker,
    ) -> Self {
        let (responses, answered) = bounded(RESPONSES);
        let machine = FlowSender::new(shared.own, pace, shared.live.clone());
        let now = Time::now();
        Self {
            shared,
            machine,
            runtime,
            changed,
            decided,
            responses: WakingSender::new(responses, waker.clone()),
            answered,
            waker,
            connections: Vec::new(),
            connections_read: None,
            last_slow_tick: now,
            names_read: now,
            last_warning: None,
        }
    }

    pub(super) fn run(mut self) {
        let mut next = Time::now();
        let mut active_at = next;
        self.waker.register();
        while !self.shared.is_stopping() {
            let event = self.changed.try_recv();
            let answered = self.answered.try_recv();
            let is_idle = event.is_err() && answered.is_err();
            if let Ok(event) = event {
                self.handle(event);
                next = next.min(Time::now() + TICK);
            }
            if let Ok(Answered { from, sequence, response }) = answered {
                self.machine.handle_response(from, sequence, response, Time::now());
                self.send();
                // The response may have started a full sync.
                if !self.machine.is_idle() {
                    next = next.min(Time::now() + TICK);
                }
            }
            if is_idle {
                self.waker.wait(next);
            }
            if self.shared.has_work.swap(false, Relaxed) {
                active_at = Time::now();
                next = next.min(active_at + TICK);
            }
            if Time::now() >= next {
                self.tick();
                if !self.machine.is_idle() {
                    active_at = Time::now();
                }
                next = Time::now() + self.tick_interval(active_at);
            }
        }
    }

    fn tick_interval(&self, active_at: Time) -> Duration {
        if !self.machine.is_idle() {
            TICK
        } else if active_at.elapsed() < RESTING_TICK || self.machine.refreshed_flows() > RESTING_FLOWS_MAX {
            IDLE_TICK
        } else {
            RESTING_TICK
        }
    }

    /// Handles an event and those that wait behind it. With many events, selecting between queues costs more than
    /// handling them.
    fn handle(&mut self, event: Changed) {
        let now = Time::now();
        let behind = self.changed.try_iter().take(EVENTS_AT_ONCE);
        for Changed { key, backend, time } in std::iter::once(event).chain(behind) {
            self.machine.handle_event(key, backend, Time::from_nanos(time), now);
        }
    }

    fn tick(&mut self) {
        if let Some(view) = self.shared.next_view.lock().take() {
            self.shared.receiver.lock().handle_view(view.clone());
            self.machine.handle_view(view);
        }
        if self.last_slow_tick.elapsed() >= SLOW_TICK {
            self.slow_tick();
        }
        self.decided.try_iter().for_each(|decided| self.machine.handle_decided(decided, Time::now()));
        if self.shared.event_counts.loss.swap(false, Relaxed) {
            if self.last_warning.is_none_or(|at| at.elapsed() > WARNING) {
                self.last_warning = Some(Time::now());
                tracing::warn!("flow events lost: starting a full sync");
            }
            self.machine.handle_loss();
        }
        let known = self.shared.known();
        self.machine.set_pace(if work::is_due(Work::Resynchronisation) {
            RESYNC_RATE
        } else {
            RESYNC_RATE / SHED_PACE
        });
        self.machine.handle_tick(&self.shared.flows(&known), Time::now());
        self.send();
    }

    /// Updates what changes slowly: connections, counters, names.
    fn slow_tick(&mut self) {
        self.last_slow_tick = Time::now();
        let changes = *self.shared.transport.connection_changes().borrow();
        let is_same = |(known, at): (u64, Time)| known == changes && at.elapsed() < CONNECTIONS;
        if !self.connections_read.is_some_and(is_same) {
            self.connections_read = Some((changes, Time::now()));
            self.update_connections();
        }
        // The counters do not match a slot table that is not applied yet.
        let next = self.shared.next_view.lock();
        if next.is_none() {
            self.shared.counters.lock().peers = self.machine.counters(Time::now());
        }
        drop(next);
        if self.names_read.elapsed() >= NAMES || self.shared.renamed.swap(false, Relaxed) {
            self.names_read = Time::now();
            self.shared.look_up();
        }
    }

    fn update_connections(&mut self) {
        // Without the lock, the list could be older than the last batch, and its peer would count as disconnected.
        let mut receiver = self.shared.receiver.lock();
        let connections = self.shared.transport.connections();
        let connected: Vec<NodeId> = connections.iter().map(|(id, _)| *id).collect();
        receiver.handle_connected(&connected);
        drop(receiver);
        self.machine.handle_connected(&connected);
        for connection in &connections {
            if !self.connections.contains(connection) {
                self.machine.handle_new_connection(connection.0);
            }
        }
        self.connections = connections;
    }

    fn send(&mut self) {
        let known = self.shared.known();
        let flows = self.shared.flows(&known);
        for Outgoing { to, sequence, bytes } in self.machine.poll_batches(&flows, &known.names, Time::now()) {
            let transport = self.shared.transport.clone();
            let cluster = self.shared.own.cluster;
            let responses = self.responses.clone();
            drop(self.runtime.spawn(async move {
                let response = match transport.request(to, Channel::Flows, bytes, TIMEOUT).await {
                    Ok(response) => match Response::read(&response, cluster) {
                        Ok(response) => Some(response),
                        Err(error) => {
                            tracing::warn!(to = name(to), %error, "cannot read a peer's response to a flow batch");
                            None
                        }
                    },
                    Err(error) => {
                        tracing::debug!(to = name(to), %error, "flow batch failed, will retry");
                        None
                    }
                };
                // The queue has room, because each peer sends at most one response.
                let _ = responses.try_send(Answered { from: to, sequence, response });
            }));
        }
    }
}
