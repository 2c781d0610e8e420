//! The active instance's end of the stream: it numbers changes, queues them for each standby, and counts acknowledgements.
//!
//! Its lock is never held during I/O, so a dead disk cannot stop the renewal of the lease.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use redirector_base::clock::TimeExt as _;
use redirector_policy::lease::{CopyId, Follower, Origin, Progress, Token};
use redirector_types::node::NodeId;
use redirector_types::time::Time;
use tokio::sync::{Notify, mpsc};

use super::acks::Acks;
use super::frame::Frame;
use super::operation::Operation;

/// Writers wait while a standby has not acknowledged this many bytes.
const BACKLOG_MAX: usize = 32 << 20;

/// A resync waits at this many bytes, so that it leaves room for the application.
const RESYNC_BACKLOG_MAX: usize = 8 << 20;

/// What a change costs in a queue besides its payload, in bytes.
const OVERHEAD: usize = 128;

/// A standby that holds up the application, and applies nothing for this long, is dropped.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// This instance has no lease, or has lost it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this instance is not active")]
pub(crate) struct NoLease;

/// The changes that wait for one standby, with their numbers.
pub(crate) type Queue = mpsc::UnboundedReceiver<(u64, Arc<Frame>)>;

/// The stream of one fencing token.
pub(crate) struct Source {
    pub(crate) token: Token,
    pub(crate) origin: Origin,
    state: Mutex<State>,
    /// Wakes the writers that wait.
    changed: Notify,
}

struct State {
    valid_until: Time,
    /// Sequence number of the last change.
    last: u64,
    last_link_id: u64,
    acks: Acks,
    links: BTreeMap<NodeId, LinkState>,
}

struct LinkState {
    id: u64,
    queue: mpsc::UnboundedSender<(u64, Arc<Frame>)>,
    /// Changes that the standby has not acknowledged, oldest first.
    pending: VecDeque<PendingChange>,
    pending_bytes: usize,
    /// The last sequence number that the standby has acknowledged.
    acknowledged: u64,
    acknowledged_at: Time,
    follower: Follower,
    /// The standby is in sync once it has acknowledged this sequence number.
    complete_at: Option<u64>,
    progress: Progress,
}

struct PendingChange {
    sequence: u64,
    bytes: usize,
    queued_at: Time,
}

impl LinkState {
    fn push(&mut self, sequence: u64, frame: &Arc<Frame>, now: Time) {
        debug_assert!(self.pending.back().is_none_or(|last| last.sequence < sequence), "changes are queued in order");
        let bytes = frame.size() + OVERHEAD;
        self.pending.push_back(PendingChange { sequence, bytes, queued_at: now });
        self.pending_bytes += bytes;
        // If its connection has ended, the link is about to be closed.
        let _ = self.queue.send((sequence, frame.clone()));
    }
}

impl Source {
    /// Begins a stream. `in_sync` are the other copies in the record.
    pub(crate) fn new(
        token: Token,
        origin: Origin,
        valid_until: Time,
        in_sync: impl IntoIterator<Item = NodeId>,
    ) -> Arc<Self> {
        let state = State { valid_until, last: 0, last_link_id: 0, acks: Acks::new(in_sync), links: BTreeMap::new() };
        Arc::new(Self { token, origin, state: Mutex::new(state), changed: Notify::new() })
    }

    pub(crate) fn check_lease(&self) -> Result<(), NoLease> {
        if Time::now() < self.state.lock().valid_until { Ok(()) } else { Err(NoLease) }
    }

    /// Extends the lease, and stops waiting for stale copies.
    pub(crate) fn renew(&self, valid_until: Time, may_be_in_sync: impl Fn(NodeId) -> bool) {
        let mut state = self.state.lock();
        // Writers may have seen the lease run out.
        let has_lapsed = Time::now() >= std::mem::replace(&mut state.valid_until, valid_until);
        if state.acks.drop_stale(may_be_in_sync) || has_lapsed {
            self.changed.notify_waiters();
        }
    }

    /// Ends the lease and all links. Writers that wait get an error.
    pub(crate) fn end(&self) {
        let mut state = self.state.lock();
        state.valid_until = Time::ZERO;
        state.links.clear();
        self.changed.notify_waiters();
    }

    /// Queues a change that this host has made for all standbys, and returns its number.
    pub(crate) fn send(&self, operation: &Operation) -> u64 {
        let frame = Arc::new(Frame::encode(operation));
        let now = Time::now();
        let state = &mut *self.state.lock();
        state.last += 1;
        state.links.values_mut().for_each(|link| link.push(state.last, &frame, now));
        state.last
    }

    pub(crate) fn is_replicated(&self, sequence: u64) -> bool {
        self.state.lock().acks.is_replicated(sequence)
    }

    /// Waits until a change is replicated.
    pub(crate) async fn replicated(&self, sequence: u64) -> Result<(), NoLease> {
        self.wait(|state| state.acks.is_replicated(sequence)).await
    }

    /// Waits until no queue is full.
    pub(crate) async fn wait_for_capacity(&self) -> Result<(), NoLease> {
        self.wait(|state| state.links.values().all(|link| link.pending_bytes < BACKLOG_MAX)).await
    }

    /// Closes a node's link, and waits until the cluster has marked its copy as stale. Only then may it be resynced.
    pub(crate) async fn release(&self, node: NodeId) -> Result<(), NoLease> {
        self.close(node, |_| true);
        self.wait(|state| !state.acks.awaits(node)).await
    }

    async fn wait(&self, condition: impl Fn(&State) -> bool) -> Result<(), NoLease> {
        loop {
            // Subscribe before the check, or an acknowledgement in between would not wake this writer.
            let changed = self.changed.notified();
            let is_done = condition(&self.state.lock());
            self.check_lease()?;
            if is_done {
                return Ok(());
            }
            changed.await;
        }
    }

    /// Returns the standbys that have all changes.
    pub(crate) fn followers(&self) -> BTreeMap<NodeId, Follower> {
        let is_complete = |link: &LinkState| link.complete_at.is_some_and(|at| link.acknowledged >= at);
        let state = self.state.lock();
        state.links.iter().filter(|(_, link)| is_complete(link)).map(|(node, link)| (*node, link.follower)).collect()
    }

    /// Returns the lag and resync progress of each connected standby.
    pub(crate) fn progress(&self) -> BTreeMap<NodeId, Progress> {
        let progress = |link: &LinkState| Progress {
            lag_bytes: link.pending_bytes as u64,
            lag_ms: link.pending.front().map_or(0, |oldest| oldest.queued_at.elapsed().as_millis() as u64),
            ..link.progress
        };
        self.state.lock().links.iter().map(|(node, link)| (*node, progress(link))).collect()
    }

    fn close(&self, node: NodeId, should_close: impl Fn(&LinkState) -> bool) {
        let mut state = self.state.lock();
        if state.links.get(&node).is_some_and(should_close) {
            state.links.remove(&node);
            state.acks.disconnect(node);
            self.changed.notify_waiters();
        }
    }
}

/// The connection to one standby. All its methods fail after it is closed or replaced.
#[derive(Clone)]
pub(crate) struct Link {
    source: Arc<Source>,
    node: NodeId,
    id: u64,
}

impl Link {
    /// Sends all later changes to a standby. The caller keeps writers out until it has queued the present state.
    pub(crate) fn open(source: &Arc<Source>, node: NodeId, copy: CopyId) -> io::Result<(Self, Queue)> {
        source.check_lease().map_err(io::Error::other)?;
        let mut state = source.state.lock();
        if state.acks.awaits(node) || state.links.contains_key(&node) {
            return Err(io::Error::other("it has another connection"));
        }
        state.last_link_id += 1;
        let id = state.last_link_id;
        let (queue, waiting) = mpsc::unbounded_channel();
        let link = LinkState {
            id,
            queue,
            pending: VecDeque::new(),
            pending_bytes: 0,
            acknowledged: 0,
            acknowledged_at: Time::now(),
            follower: Follower { copy, is_eligible: false },
            complete_at: None,
            progress: Progress::default(),
        };
        state.links.insert(node, link);
        Ok((Self { source: source.clone(), node, id }, waiting))
    }

    pub(crate) fn close(&self) {
        // The standby may have reconnected. The end of its old connection must not close the new link.
        self.source.close(self.node, |link| link.id == self.id);
    }

    /// Calls `work` under the lock, with this link's state, the last sequence number and the acknowledgements.
    fn with_state<T>(&self, work: impl FnOnce(&mut LinkState, &mut u64, &mut Acks) -> T) -> io::Result<T> {
        let State { links, last, acks, .. } = &mut *self.source.state.lock();
        let link = links.get_mut(&self.node).filter(|link| link.id == self.id);
        link.map(|link| work(link, last, acks)).ok_or_else(|| io::Error::other("the connection has ended"))
    }

    /// Queues a change for this standby only, and returns its number.
    pub(crate) fn send(&self, operation: &Operation) -> io::Result<u64> {
        let frame = Arc::new(Frame::encode(operation));
        self.with_state(|link, last, _| {
            *last += 1;
            link.push(*last, &frame, Time::now());
            *last
        })
    }

    /// Waits until this standby has acknowledged a change, or the link is closed.
    pub(crate) async fn acknowledged(&self, sequence: u64) -> io::Result<()> {
        let is_pending = |link: &LinkState| link.id == self.id && link.acknowledged < sequence;
        self.source.wait(|state| !state.links.get(&self.node).is_some_and(is_pending)).await.map_err(io::Error::other)
    }

    /// Waits until a resync may send more, or the link is closed.
    pub(crate) async fn wait_for_capacity(&self) -> io::Result<()> {
        let is_full = |link: &LinkState| link.id == self.id && link.pending_bytes >= RESYNC_BACKLOG_MAX;
        self.source.wait(|state| !state.links.get(&self.node).is_some_and(is_full)).await.map_err(io::Error::other)
    }

    /// Ends the resync: writers wait for this standby from now on. It is in sync once all earlier changes are on its
    /// disk.
    pub(crate) fn complete(&self) -> io::Result<()> {
        self.with_state(|link, _, acks| acks.add(self.node, link.acknowledged))?;
        let sequence = self.send(&Operation::SyncAll)?;
        self.with_state(|link, _, _| link.complete_at = Some(sequence))
    }

    pub(crate) fn update_progress(&self, update: impl FnOnce(&mut Progress)) -> io::Result<()> {
        self.with_state(|link, _, _| update(&mut link.progress))
    }

    /// Handles an acknowledgement. Returns whether the standby is newly in sync, or its eligibility has changed. Fails
    /// if the standby has stalled.
    pub(crate) fn acknowledge(&self, sequence: u64, is_eligible: bool) -> io::Result<bool> {
        let now = Time::now();
        let (has_changed, is_stalled) = self.with_state(|link, _, acks| {
            let is_complete = link.complete_at.is_some_and(|at| link.acknowledged < at && at <= sequence);
            while let Some(change) = link.pending.pop_front_if(|change| change.sequence <= sequence) {
                link.pending_bytes -= change.bytes;
                link.acknowledged = sequence;
                link.acknowledged_at = now;
            }
            debug_assert_eq!(link.pending_bytes == 0, link.pending.is_empty(), "the byte count follows the queue");
            acks.acknowledge(self.node, link.acknowledged);
            // A standby with a hung disk may keep its connection alive, and would then block writers forever.
            let blocks_writers = acks.awaits(self.node) || link.pending_bytes >= BACKLOG_MAX;
            let since = link.pending.front().map_or(now, |oldest| link.acknowledged_at.max(oldest.queued_at));
            let was_eligible = std::mem::replace(&mut link.follower.is_eligible, is_eligible);
            (is_complete || was_eligible != is_eligible, blocks_writers && now - since >= STALL_TIMEOUT)
        })?;
        self.source.changed.notify_waiters();
        if is_stalled {
            return Err(io::Error::other(format!("it has applied no change for {STALL_TIMEOUT:?}")));
        }
        Ok(has_changed)
    }
}
