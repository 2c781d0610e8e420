//! Starts and stops the threads of flow replication: one reads XDP's events, one sends batches, one receives them.

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::thread::{self, JoinHandle};

use crossbeam::channel::{self, Sender, bounded};
use parking_lot::{Mutex, RwLock};
use redirector_base::clock::TimeExt as _;
use redirector_base::waker::ThreadWaker;
use redirector_base::worker;
use redirector_dataplane::maps::Maps;
use redirector_tables::error::MapsError;
use redirector_transport::quic::{Incoming, Transport};
use redirector_types::node::{NodeId, name};
use redirector_types::time::Time;
use rustix::event::{EventfdFlags, eventfd};
use tokio::sync::{mpsc, oneshot};

use super::counters::{Counters, FlowBytes, PeerCounters, Received, outdate};
use super::events::{EVENTS_MAX, EventCounts, FlowChange, Ring};
use super::identity::Identity;
use super::pace::Pace;
use super::placement::View;
use super::receiver::{FlowReceiver, ReceiverStatus, ResolvedConflict};
use super::replicated_flows::ReplicatedFlows;
use super::sender_thread::SenderThread;
use super::shared::{Shared, read_settings};

/// Most resolved conflicts that wait for the sender. An overflow starts a full sync.
const CONFLICTS_MAX: usize = 1 << 12;

#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Maps(#[from] MapsError),
    #[error("cannot start a thread for replication")]
    Thread(#[source] std::io::Error),
    #[error("cannot get a random number from the kernel")]
    Random(#[from] getrandom::Error),
}

/// Running replication. Dropping it stops the threads. Flows and their copies stay.
pub struct Replication {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
    stop_inbox: Option<oneshot::Sender<()>>,
    /// Wakes the reader of the ring buffer at the end.
    stop: Arc<OwnedFd>,
    /// The sender's event queue. It is here only to read its length.
    waiting: channel::Receiver<FlowChange>,
}

/// Starts replication. `directory` has the pinned maps. `inbox` is the transport's inbox for flows.
pub fn start(
    directory: &Path,
    transport: Transport,
    inbox: mpsc::Receiver<Incoming>,
) -> Result<Replication, StartError> {
    let maps = Maps::open(directory)?;
    let (settings, node) = read_settings(&maps)?;
    // Zero means that the incarnation is unknown.
    let incarnation = getrandom::u64()? | 1;
    let own = Identity { node: NodeId(node.id), cluster: node.cluster, incarnation, hash_key: node.hash_key };
    let replicas = Arc::new(ReplicatedFlows::new(incarnation));
    let ring = Ring::open(directory)?;
    let shared = Arc::new(Shared {
        own,
        transport,
        replicas: replicas.clone(),
        event_counts: EventCounts::default(),
        receiver: Mutex::new(FlowReceiver::new(own, replicas)),
        next_view: Mutex::default(),
        view_version: Mutex::default(),
        peers: Mutex::default(),
        pool_changes: AtomicU64::new(0),
        has_new_names: AtomicBool::new(false),
        settings: RwLock::new(Arc::new(settings)),
        maps,
        stopping: AtomicBool::new(false),
        has_work: AtomicBool::new(false),
        waker: ThreadWaker::default(),
    });
    // A bounded channel would allocate all its memory now. So `Ring::drain` enforces the limit instead.
    let (events, changed) = channel::unbounded();
    let (conflicts, decided) = bounded(CONFLICTS_MAX);
    let (stop_inbox, stopped) = oneshot::channel();
    let waiting = changed.clone();
    let stop = Arc::new(eventfd(0, EventfdFlags::CLOEXEC).map_err(|errno| StartError::Thread(errno.into()))?);
    let sender = SenderThread::new(shared.clone(), changed, decided);
    // If a thread cannot start, dropping this stops the earlier ones.
    let mut replication = Replication {
        shared: shared.clone(),
        threads: Vec::new(),
        stop_inbox: Some(stop_inbox),
        stop: stop.clone(),
        waiting,
    };
    let ring_shared = shared.clone();
    let drain_ring = move || read_events(&ring_shared, ring, &events, &stop);
    let receive = move || receive_batches(&shared, inbox, stopped, &conflicts);
    replication.threads.push(worker::spawn("flow-events", drain_ring).map_err(StartError::Thread)?);
    replication.threads.push(worker::spawn("flow-copies", move || sender.run()).map_err(StartError::Thread)?);
    replication.threads.push(worker::spawn("flow-inbox", receive).map_err(StartError::Thread)?);
    Ok(replication)
}

/// Moves flow events from the ring buffer to the sender's queue, until replication stops.
fn read_events(shared: &Shared, mut ring: Ring, events: &Sender<FlowChange>, stop: &OwnedFd) {
    let mut pace = Pace::default();
    while !shared.is_stopping() {
        if ring.wait(stop) {
            thread::sleep(pace.delay(Time::now()));
        }
        let count = ring.drain(events, &shared.waker, &shared.event_counts, &shared.maps.flows, &shared.own.hash_key);
        pace.record(count, shared.peers.lock().len() as u32, Time::now());
    }
}

/// Receives batches until replication or the transport stops.
fn receive_batches(
    shared: &Shared,
    mut inbox: mpsc::Receiver<Incoming>,
    mut stopped: oneshot::Receiver<()>,
    conflicts: &Sender<ResolvedConflict>,
) {
    let mut connections = shared.transport.connection_changes();
    let mut next = || {
        shared.transport.runtime().block_on(async {
            loop {
                tokio::select! {
                    _ = &mut stopped => return None,
                    incoming = inbox.recv() => return incoming,
                    Ok(()) = connections.changed() => shared.wake_sender(),
                }
            }
        })
    };
    while let Some(Incoming { from, payload, reply, .. }) = next() {
        let settings = shared.settings();
        let flows = shared.flows(&settings);
        let outcome = shared.receiver.lock().handle_batch(from, &payload, &flows, &settings.names, Time::now());
        if let Some(error) = outcome.rejected {
            tracing::warn!(from = name(from), %error, "flow batch rejected");
        }
        for decided in outcome.decided {
            if conflicts.try_send(decided).is_err() {
                // A full sync sends these flows too.
                shared.event_counts.loss.store(true, Relaxed);
            }
            shared.wake_sender();
        }
        if let Some(reply) = reply {
            // The peer may have disconnected. It then sends the batch again.
            let _ = reply.send(outcome.response);
        }
    }
}

impl Replication {
    /// Applies a slot table and the alive nodes. Peers that need more slots get a full sync.
    pub fn set_view(&self, view: View) {
        *self.shared.view_version.lock() = view.version();
        let mut next = self.shared.next_view.lock();
        outdate(&mut self.shared.peers.lock());
        *next = Some(view);
        self.shared.wake_sender();
    }

    /// Reports the current value of [`pool_changes`](redirector_node::flow_sync::pool_changes).
    pub fn set_pool_changes(&self, changes: u64) {
        if self.shared.pool_changes.swap(changes, Relaxed) != changes {
            self.shared.wake_sender();
        }
    }

    /// Reports that names of services or backends may have changed.
    pub fn names_changed(&self) {
        self.shared.has_new_names.store(true, Relaxed);
        self.shared.wake_sender();
    }

    /// Returns which flows of the connected peers this node has, for the current slot table.
    pub fn receiver_status(&self) -> ReceiverStatus {
        let version = *self.shared.view_version.lock();
        self.shared.receiver.lock().status(version)
    }

    /// Calls `read` with the counters of each peer, without copying them.
    pub fn read_peers<T>(&self, read: impl FnOnce(&BTreeMap<NodeId, PeerCounters>) -> T) -> T {
        read(&self.shared.peers.lock())
    }

    /// Returns the counters of received flows.
    pub fn received(&self) -> Received {
        self.shared.receiver.lock().counters
    }

    /// Returns all counters. Those of peers are up to 100 ms old.
    pub fn counters(&self) -> Counters {
        let event_counts = &self.shared.event_counts;
        Counters {
            events: event_counts.events.load(Relaxed),
            events_lost: event_counts.lost.load(Relaxed),
            flows: self.shared.replicas.len() as u64,
            flow_bytes: FlowBytes::default(),
            received: self.received(),
            peers: self.shared.peers.lock().clone(),
        }
    }

    /// Returns how many flow events wait for the sender, and the queue's capacity.
    pub fn queue(&self) -> (u64, u64) {
        (self.waiting.len() as u64, EVENTS_MAX as u64)
    }
}

impl Drop for Replication {
    fn drop(&mut self) {
        self.shared.stopping.store(true, Relaxed);
        self.shared.wake_sender();
        let _ = rustix::io::write(&*self.stop, &1u64.to_ne_bytes());
        // The inbox thread waits for this signal.
        drop(self.stop_inbox.take());
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}
