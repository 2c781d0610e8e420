//! Runs the coordinator in a thread of its own, since disk writes may block, and gives the agent a handle to it.
//!
//! ```text
//! transport ─► inbox ─┐                          ┌─► transport
//! handle ─────────────┼─► thread ─► coordinator ─┼─► disk
//! 20 ms ticks ────────┘                          └─► state, status, events ─► handle
//! ```

pub mod coordinator;
mod thread;

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use coordinator::{Coordinator, PlannerConfig};
use crossbeam::atomic::AtomicCell;
use crossbeam::channel::{TrySendError, bounded};
use parking_lot::Mutex;
use redirector_base::breaker::Breaker;
use redirector_base::clock::TimeExt as _;
use redirector_base::waker::{ThreadWaker, WakingSender};
use redirector_base::worker;
use redirector_policy::access::{KeyHash, PeerRole, Permission, author};
use redirector_policy::codec;
use redirector_policy::codec::Kind;
use redirector_policy::planner::NodeReport;
use redirector_policy::raft_status::RaftStatus;
use redirector_policy::state::{ClusterState, Command, LogIndex};
use redirector_transport::quic;
use redirector_transport::quic::{Channel, Incoming, Transport};
use redirector_types::node::{NodeId, name};
use redirector_types::time::Time;
use thread::{Call, Thread};
use tokio::sync::{broadcast, mpsc, oneshot, watch};
use tokio::time::sleep;

use super::log::OpenError;
use super::log::disk::BreakerDisk;
use super::log::redb::File;
use super::node::{BootstrapError, Counters, Event, ProposalError, RaftConfig, RaftNode, RecoverError};
pub use super::node::{CommitResult, ProposeError};

/// Consensus has stalled after this time without progress. An isolated node has detected that by then.
const STALL_TIMEOUT: Duration = Duration::from_millis(750);

/// Length of a Raft tick.
pub const TICK: Duration = Duration::from_millis(20);

/// Time between two reports, and between two runs of the planner.
pub const ROUND: Duration = Duration::from_millis(100);

const QUEUE_LENGTH: usize = 1024;

/// How long a proposal waits for a leader before it fails.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);

/// How long the leader may take to respond to a proposal.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(8);

/// How long peers may take to report whether they are members of a cluster.
const HELLO_TIMEOUT: Duration = Duration::from_millis(300);

/// How long peers may take to accept a connection, or to refuse it, before a new cluster is created without their
/// response.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// How long members may take to respond before an unsafe recovery counts them as lost.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(1);

const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Creates the first state of a cluster, from the UUID of the first node's disk.
pub type Genesis = Box<dyn FnOnce(u128) -> ClusterState + Send>;

pub struct ConsensusSettings {
    /// Configuration of the Raft node.
    pub machine: RaftConfig,
    /// File of the Raft log.
    pub file: PathBuf,
    /// Circuit breaker for that file's disk.
    pub breaker: Arc<Breaker>,
    /// The planner's part of the configuration.
    pub planner: PlannerConfig,
}

/// Status of consensus on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsensusOverview {
    pub me: NodeId,
    pub status: RaftStatus,
    pub counters: Counters,
}

/// The agent's handle to the consensus thread. Cheap to clone.
#[derive(Clone)]
pub struct Handle {
    calls: WakingSender<Call>,
    /// `None` on a node without peers.
    transport: Option<Transport>,
    cluster: u32,
    state: watch::Receiver<Arc<ClusterState>>,
    overview: watch::Receiver<ConsensusOverview>,
    events: broadcast::Sender<Event>,
    last_progress: Arc<AtomicCell<Time>>,
    agent_activity: Arc<Mutex<Vec<(NodeId, Time)>>>,
    /// Events since the start, for the first caller of [`Handle::events`].
    early_events: Arc<Mutex<Option<broadcast::Receiver<Event>>>>,
}

/// Starts the consensus thread. It stops when all handles and the transport are dropped, or by [`Handle::end`]. `peers`
/// is `None` on a node without peers.
pub fn start(
    settings: ConsensusSettings,
    peers: Option<(Transport, mpsc::Receiver<Incoming>)>,
) -> Result<Handle, OpenError> {
    let ConsensusSettings { machine: config, file, breaker, planner } = settings;
    let me = config.node;
    let cluster = config.cluster;
    let file = if config.peers.is_empty() { File::of_only_member(file) } else { File::new(file) };
    let raft = RaftNode::new(config, BreakerDisk::new(file, breaker, peers.is_some()))?;
    let (transport, inbox) = peers.unzip();
    let (calls, waiting) = bounded(QUEUE_LENGTH);
    let waker = ThreadWaker::default();
    let (publish_state, state) = watch::channel(Arc::clone(raft.state()));
    let overview = ConsensusOverview { me, status: raft.status(), counters: raft.counters().clone() };
    let (publish_overview, overview) = watch::channel(overview);
    let (events, early_events) = broadcast::channel(64);
    let last_progress = Arc::new(AtomicCell::new(Time::now()));
    let thread = Thread {
        coordinator: Coordinator::new(raft, planner),
        transport: transport.clone(),
        state: publish_state,
        overview: publish_overview,
        events: events.clone(),
        last_progress: Arc::clone(&last_progress),
        agent_activity: Arc::default(),
        ended: None,
    };
    let agent_activity = Arc::clone(&thread.agent_activity);
    let calls = WakingSender::new(calls, waker.clone());
    worker::spawn("consensus", move || thread.run(&waiting, &waker))?;
    let early_events = Arc::new(Mutex::new(Some(early_events)));
    let handle =
        Handle { calls, transport, cluster, state, overview, events, last_progress, agent_activity, early_events };
    if let (Some(inbox), Some(transport)) = (inbox, &handle.transport) {
        transport.runtime().spawn(receive(inbox, handle.clone()));
    }
    Ok(handle)
}

/// Passes messages from the transport to the thread. If the queue is full, messages are dropped; Raft allows that.
async fn receive(mut inbox: mpsc::Receiver<Incoming>, handle: Handle) {
    while let Some(Incoming { from, role, payload, reply }) = inbox.recv().await {
        if let Some(reply) = reply {
            tokio::spawn(propose_for(handle.clone(), from, role, payload, reply));
            continue;
        }
        let call = move |thread: &mut Thread| {
            thread.coordinator.handle_message(from, &payload, Time::now());
        };
        match handle.calls.try_send(Box::new(call)) {
            Ok(()) => {}
            Err(TrySendError::Full(_)) => tracing::debug!(from = name(from), "consensus queue full: message dropped"),
            Err(TrySendError::Disconnected(_)) => return,
        }
    }
}

/// Proposes a command that another node has forwarded, and sends it the result.
async fn propose_for(handle: Handle, from: NodeId, role: PeerRole, payload: Vec<u8>, reply: oneshot::Sender<Vec<u8>>) {
    let cluster = handle.cluster.into();
    let result = match codec::open::<Command>(Kind::Ask, cluster, &payload) {
        Ok(mut command) if role.has(Permission::Propose) && command.is_operator_command() => {
            if let Command::Apply(change) = &mut command {
                change.origin.by = author(&change.origin.by, &handle.state.borrow().name(from));
            }
            handle.propose_here(command).await
        }
        Ok(_) => {
            // Fails if nobody records events.
            let _ = handle.events.send(Event::Refused(from));
            Err(ProposeError::NotAccepted(ProposalError::NotAllowed))
        }
        Err(error) => return tracing::warn!(from = name(from), %error, "cannot decode a forwarded proposal"),
    };
    // The requester may have gone.
    let _ = reply.send(codec::seal(Kind::Response, cluster, &result));
}

impl Handle {
    /// Returns whether consensus has made progress recently. That needs a quorum with working disks.
    pub fn can_commit(&self) -> bool {
        self.last_progress.load().elapsed() < STALL_TIMEOUT
    }

    /// Subscribes to the committed state.
    pub fn state(&self) -> watch::Receiver<Arc<ClusterState>> {
        self.state.clone()
    }

    /// Subscribes to the status of consensus on this node.
    pub fn overview(&self) -> watch::Receiver<ConsensusOverview> {
        self.overview.clone()
    }

    /// Returns the events. The first caller also gets those since the start.
    pub fn events(&self) -> broadcast::Receiver<Event> {
        let early_events = self.early_events.lock().take();
        early_events.unwrap_or_else(|| self.events.subscribe())
    }

    /// Proposes a change, on any node: the proposal is forwarded to the leader.
    ///
    /// # Errors
    /// - [`ProposeError::NotAccepted`] if no leader accepts the proposal, for example without a quorum. Transient causes
    ///   are retried first.
    /// - [`ProposeError::Rejected`] if the command is invalid for the committed state.
    /// - [`ProposeError::Unknown`] if no result arrives in time. The command may still be committed.
    /// - [`ProposeError::Ended`] if the consensus thread has stopped.
    pub async fn propose(&self, command: Command) -> Result<CommitResult, ProposeError> {
        let until = Time::now() + LEADER_TIMEOUT;
        loop {
            let mut response = self.propose_here(command.clone()).await;
            if let Err(ProposeError::NotAccepted(ProposalError::NotLeader(leader))) = response {
                response = self.propose_at(leader, &command).await;
            }
            let why = match response {
                Err(ProposeError::NotAccepted(why)) if why.is_transient() && Time::now() < until => why,
                Err(ProposeError::NotAccepted(ProposalError::NotLeader(_))) => {
                    return Err(ProposeError::NotAccepted(ProposalError::NoQuorum));
                }
                response => return response,
            };
            tracing::debug!(%why, "proposal failed, retrying");
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Proposes a change if this node leads.
    async fn propose_here(&self, command: Command) -> Result<CommitResult, ProposeError> {
        let (response, receiver) = oneshot::channel();
        match self.calls.try_send(Box::new(move |thread| thread.coordinator.propose(&command, response))) {
            Ok(()) => receiver.await.unwrap_or(Err(ProposeError::Unknown)),
            Err(TrySendError::Full(_)) => Err(ProposeError::NotAccepted(ProposalError::Busy)),
            Err(TrySendError::Disconnected(_)) => Err(ProposeError::Ended),
        }
    }

    async fn propose_at(&self, leader: NodeId, command: &Command) -> Result<CommitResult, ProposeError> {
        use redirector_transport::quic::RequestError::{Away, Busy, Oversized, Unknown};
        let Some(transport) = &self.transport else {
            return Err(ProposeError::NotAccepted(ProposalError::NotLeader(leader)));
        };
        let request = codec::seal(Kind::Ask, self.cluster.into(), command);
        match transport.request(leader, Channel::Consensus, request, RESPONSE_TIMEOUT).await {
            Ok(response) => {
                codec::open(Kind::Response, self.cluster.into(), &response).unwrap_or(Err(ProposeError::Unknown))
            }
            Err(Away(_) | Busy(_) | Unknown(_)) => Err(ProposeError::NotAccepted(ProposalError::NotLeader(leader))),
            Err(Oversized(_)) => Err(ProposeError::NotAccepted(ProposalError::TooLong)),
            Err(error) => {
                tracing::warn!(leader = name(leader), %error, "leader did not respond to a proposal");
                Err(ProposeError::Unknown)
            }
        }
    }

    /// Makes a call on the consensus thread. Returns `false` if its queue is full.
    fn call(&self, call: impl FnOnce(&mut Thread) + Send + 'static) -> bool {
        self.calls.try_send(Box::new(call)).is_ok()
    }

    /// Calls the Raft node, and returns the result after its effects are published.
    async fn call_node<T: Send + 'static>(
        &self,
        call: impl FnOnce(&mut RaftNode<BreakerDisk<File>>) -> T + Send + 'static,
    ) -> io::Result<T> {
        let (response, receiver) = oneshot::channel();
        self.call(|thread| {
            let result = thread.coordinator.with_node(call);
            thread.run_effects();
            // The caller may have gone.
            let _ = response.send(result);
        });
        receiver.await.map_err(|_| io::Error::other("consensus is not running on this node"))
    }

    /// Sets this node's report for the leader. It stays valid until the next one. Returns `false` if the queue is full:
    /// then the leader still has an older report, and the caller should try again soon.
    pub fn report(&self, report: NodeReport) -> bool {
        self.call(|thread| {
            thread.coordinator.handle_report(report, Time::now());
        })
    }

    /// Sets when the peers' agents were last active. It does not wake the thread, which reads them at its next tick.
    pub fn set_agent_activity(&self, activity: Vec<(NodeId, Time)>) {
        *self.agent_activity.lock() = activity;
    }

    /// Sets [`NodeReport::ca_step`] and [`NodeReport::next_key`] in all further reports. If the queue is full it does
    /// nothing, so repeat the call.
    pub fn report_ca_step(&self, since: LogIndex, next_key: Option<KeyHash>) {
        self.call(move |thread| thread.coordinator.set_ca_step(since, next_key));
    }

    /// Replaces the planner's part of the configuration.
    pub fn configure(&self, config: PlannerConfig) {
        if !self.call(|thread| thread.coordinator.config = config) {
            tracing::warn!("consensus queue full: the planner uses the previous configuration until the next update");
        }
    }

    /// Creates a cluster with this node as its only member, unless a peer is in a cluster already. `clustered_peers`
    /// report a cluster in their heartbeats. They do not count if they have lost their Raft logs and ask to join.
    pub async fn bootstrap(&self, genesis: Genesis, clustered_peers: Vec<NodeId>) -> Result<(), BootstrapError> {
        if let Some(transport) = &self.transport {
            wait_for_peers(transport).await?;
            self.call_node(RaftNode::send_hello).await?;
            sleep(HELLO_TIMEOUT).await;
        }
        self.call_node(move |node| {
            let asks_to_join = |id: &NodeId| node.join_candidates().any(|(candidate, _)| candidate == *id);
            match clustered_peers.into_iter().find(|id| node.state().index == LogIndex::NONE && !asks_to_join(id)) {
                Some(other) => Err(BootstrapError::Elsewhere(other)),
                None => node.bootstrap(genesis),
            }
        })
        .await?
    }

    /// Makes this node the only voter, and removes the nodes in `lost`. Their agents must not respond, and those of all
    /// other members must. With `only_check`, checks whether this is possible.
    ///
    /// # Errors
    /// Nothing has changed after an error. Fails if:
    /// - the cluster still has a quorum, or a node in `lost` responds;
    /// - another member is unreachable, has a newer log, or is a node with the same log and a lower id;
    /// - `lost` names this node or an unknown one;
    /// - this node is a witness, is in no cluster, or cannot use its log.
    pub async fn recover(&self, lost: BTreeSet<NodeId>, only_check: bool) -> Result<(), RecoverError> {
        self.call_node(RaftNode::query_members).await?;
        sleep(SURVEY_TIMEOUT).await;
        self.call_node(move |node| if only_check { node.check_recovery(&lost) } else { node.recover(&lost) }).await?
    }

    /// Replaces the committed state by that of another node, because the audit found a difference.
    pub fn refetch(&self, from: NodeId) {
        // If the queue is full, the audit repeats the request.
        self.call(move |thread| thread.coordinator.with_node(|node| node.refetch(from)));
    }

    /// If this node leads, transfers leadership to a node that is not `leaving`. Call it before a stop or an upgrade.
    pub fn resign(&self, leaving: BTreeSet<NodeId>) {
        // If the queue is full, the others elect a leader after their timeout.
        self.call(move |thread| thread.coordinator.with_node(|node| node.resign(&leaving)));
    }

    /// See [`Coordinator::submit_group_change`].
    pub(crate) fn submit_group_change(&self, command: Command) {
        // If the queue is full, the instance asks again.
        self.call(move |thread| thread.coordinator.submit_group_change(&command));
    }

    /// See [`RaftNode::replace_late_leader`].
    pub(crate) fn replace_late_leader(&self, ticks: usize) {
        // If the queue is full, the election timeout still runs.
        self.call(move |thread| thread.coordinator.with_node(|node| node.replace_late_leader(ticks)));
    }

    /// Stops the consensus thread and closes the log.
    pub async fn end(&self) {
        let (response, ended) = oneshot::channel();
        self.call(|thread| thread.ended = Some(response));
        // Fails if the thread has stopped already.
        let _ = ended.await;
    }
}

/// Waits until all peers are connected, or the connect timeout has passed.
///
/// # Errors
/// A peer rejects this node, or a node that is not configured here tries to connect. Either suggests that a cluster
/// exists already.
pub async fn wait_for_peers(transport: &Transport) -> Result<(), BootstrapError> {
    let deadline = Time::now() + CONNECT_TIMEOUT;
    loop {
        let quic::Counters { peers, unlisted, .. } = transport.counters();
        if let Some(&node) = unlisted.first() {
            return Err(BootstrapError::Unlisted(node));
        }
        if let Some((&peer, _)) = peers.iter().find(|(_, counters)| counters.refuses_this_node) {
            return Err(BootstrapError::Refused(peer));
        }
        if peers.values().all(|counters| counters.connected) || Time::now() > deadline {
            return Ok(());
        }
        sleep(RETRY_INTERVAL).await;
    }
}
