//! The agent's client for consensus: proposes changes, and waits until this node has applied them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use redirector_base::breaker::Breaker;
use redirector_cluster::groups::Groups;
use redirector_cluster::raft::driver::coordinator::PlannerConfig;
use redirector_cluster::raft::driver::{ConsensusOverview, ConsensusSettings, Handle, ProposeError};
use redirector_cluster::raft::{commands, driver, node};
use redirector_config::{Config, ConfigVersion};
use redirector_ebpf::tables::Slot;
use redirector_node::RaftView;
use redirector_node::configuration::confirm::limit_wait;
use redirector_node::ownership::reconciler::Reconciler;
use redirector_policy::change::SavedConfig;
use redirector_policy::raft_status::{RaftStatus, Role};
use redirector_policy::state::{ClusterState, Command, CommandError, Content, LogIndex, Origin};
use redirector_transport::quic::{Counters, PeerCounters, Transport};
use redirector_types::node::NodeId;
use tokio::sync::broadcast::error::TryRecvError;
use tokio::sync::{broadcast, watch};
use tokio::time::timeout;

use super::connections::PeerMessaging;
use crate::request::applied::Durability;

/// Time limit for this node to apply a committed change before the client gets its response.
const APPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// What the Raft log has lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LogLoss {
    /// Entries that need not be proposed again.
    Entries,
    /// The running configuration, which no peer has either.
    RunningVersion,
}

/// Consensus on this node, as the agent uses it.
pub(crate) struct ConsensusClient {
    handle: Handle,
    /// `None` on a node without peers.
    transport: Option<Transport>,
    pub(crate) groups: Option<Groups>,
    state: watch::Receiver<Arc<ClusterState>>,
    incarnation: u64,
    progress: watch::Sender<Progress>,
    /// Each configuration that this node is proposing holds a receiver.
    proposing: watch::Sender<()>,
    events: broadcast::Receiver<node::Event>,
}

/// How long a proposal waits until this node learns of its commit.
const STATE_TIMEOUT: Duration = Duration::from_secs(1);

/// How far this node has applied what the cluster has committed.
#[derive(Clone, Debug, Default)]
pub(crate) struct Progress {
    /// Version of the configuration that it has applied completely, including new backends. 0 if there is none.
    version: ConfigVersion,
    /// Version of the running configuration.
    running_version: ConfigVersion,
    /// Why it could not apply the next one.
    problem: Option<String>,
}

/// A proposed change, or a committed change that this node is still applying.
pub(crate) struct Proposal {
    handle: Handle,
    command: Option<Command>,
    version: ConfigVersion,
    progress: watch::Receiver<Progress>,
    /// How long to wait until this node has applied it.
    apply_timeout: Duration,
    order: Order,
}

/// Keeps a request that changes nothing from overtaking a change. An operator may have interrupted that change, and now
/// asks for the old value: "no changes" would then be false a moment later.
enum Order {
    /// The proposal is not about the configuration.
    Any,
    /// It is a new configuration, and holds a receiver of [`ConsensusClient::proposing`].
    Change { _proposing: watch::Receiver<()> },
    /// It changes nothing, and waits until all those receivers are gone.
    AfterChanges(watch::Sender<()>),
}

/// Returns the settings with which a node or a witness starts consensus.
pub(crate) fn settings(
    config: &Config,
    incarnation: u64,
    version: ConfigVersion,
    disk: Arc<Breaker>,
) -> Result<ConsensusSettings> {
    let mut seed = [0; 16];
    getrandom::fill(&mut seed).map_err(|error| anyhow::anyhow!("cannot get random bytes from the kernel: {error}"))?;
    let machine = commands::machine(config, incarnation, u128::from_le_bytes(seed));
    let planner = crate::speedup::planner(config, version);
    Ok(ConsensusSettings { machine, file: config.node.data_dir.join("raft.redb"), breaker: disk, planner })
}

impl ConsensusClient {
    /// Starts consensus on this node. `running_version` is the version of the running configuration; 0 if it was not
    /// committed.
    pub(crate) fn start(
        config: &Config,
        messaging: Option<&mut PeerMessaging>,
        incarnation: u64,
        running_version: ConfigVersion,
        disk: Arc<Breaker>,
    ) -> Result<Self> {
        let peers = messaging.and_then(PeerMessaging::take_consensus_inbox);
        let transport = peers.as_ref().map(|(transport, _)| transport.clone());
        let settings = settings(config, incarnation, running_version, disk)?;
        let handle = driver::start(settings, peers)?;
        let state = handle.state();
        let events = handle.events();
        let groups = transport.as_ref().map(|transport| Groups::start(transport, handle.clone()));
        let (progress, proposing) = Default::default();
        Ok(Self { handle, transport, groups, state, incarnation, progress, proposing, events })
    }

    /// Returns the events since the last call.
    pub(crate) fn events(&mut self) -> Vec<node::Event> {
        let mut events = Vec::new();
        loop {
            match self.events.try_recv() {
                Ok(event) => events.push(event),
                Err(TryRecvError::Lagged(_)) => {}
                Err(TryRecvError::Empty | TryRecvError::Closed) => return events,
            }
        }
    }

    /// Transfers leadership, if this node leads. Skips removed nodes that still vote: they would have to transfer it
    /// again.
    pub(crate) fn resign(&self) {
        let state = self.state.borrow().clone();
        let is_leaving = |id: &NodeId| !state.config.content.objects.lists_member(*id);
        self.handle.resign(state.voters().filter(is_leaving).collect());
    }

    /// Returns what the node needs to know about Raft.
    pub(crate) fn view(&self) -> RaftView {
        let RaftStatus { leader, has_quorum, .. } = self.handle.overview().borrow().status;
        RaftView { state: self.state(), leader, has_quorum, can_commit: self.handle.can_commit() }
    }

    /// Returns the state in the log, which may be empty. `None` while the log cannot be read.
    pub(crate) fn logged_state(&self) -> Option<Arc<ClusterState>> {
        let state = self.state.borrow().clone();
        (self.handle.overview().borrow().status.role != Role::Unread).then_some(state)
    }

    /// Returns whether the cluster rejects this node. With a quorum, a rejecting peer is usually just stale. It counts
    /// only if it has a newer version: after an unsafe recovery, the removed nodes may still have their own quorum.
    pub(crate) fn is_refused(&self) -> bool {
        let state = self.state.borrow().clone();
        let has_quorum = self.has_quorum();
        let is_newer =
            |id, peer: &PeerCounters| state.is_node(id) && peer.refused_at_version > Some(state.config.version);
        let peers = self.transport_counters().peers;
        peers.iter().any(|(id, peer)| peer.refuses_this_node && (!has_quorum || is_newer(*id, peer)))
    }

    /// Returns the Raft status and the counters.
    pub(crate) fn overview(&self) -> driver::ConsensusOverview {
        self.handle.overview().borrow().clone()
    }

    pub(crate) fn has_quorum(&self) -> bool {
        self.handle.overview().borrow().status.has_quorum
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.handle.overview().borrow().status.role == Role::Leader
    }

    /// Returns the committed state, or `None` if this node knows of none.
    pub(crate) fn state(&self) -> Option<Arc<ClusterState>> {
        let state = self.state.borrow().clone();
        (state.index > LogIndex::NONE).then_some(state)
    }

    /// Returns what the log lacks although this node has applied it.
    pub(crate) fn log_loss(&self, reconciler: &Reconciler) -> Option<LogLoss> {
        let overview = self.handle.overview();
        let ConsensusOverview { status, counters, .. } = &*overview.borrow();
        let Some(state) = self.state() else {
            return (reconciler.followed().is_some() || counters.removals > 0).then_some(LogLoss::Entries);
        };
        // While its disk fails, a node without peers commits changes that its next start does not find.
        let is_alone = self.transport.as_ref().is_none_or(|transport| !transport.has_peers());
        if !is_alone || status.role != Role::Leader || status.applied != status.last {
            None
        } else if state.config.version < reconciler.running_version() {
            Some(LogLoss::RunningVersion)
        } else {
            (status.applied < reconciler.installed()).then_some(LogLoss::Entries)
        }
    }

    /// Wakes the proposals that wait for this node to apply them. `problem` says why it could not apply a version.
    pub(crate) fn publish_progress(&self, reconciler: &Reconciler, problem: Option<String>) {
        let done = reconciler.done();
        let running_version = reconciler.running_version();
        self.progress.send_modify(|progress| {
            progress.version = done.unwrap_or(progress.version);
            progress.running_version = running_version;
            progress.problem = problem;
        });
    }

    pub(crate) fn propose(&self, content: &Content, origin: Origin, expect: Option<ConfigVersion>) -> Proposal {
        let apply_timeout = limit_wait(APPLY_TIMEOUT, origin.confirm_within);
        let state = self.state.borrow().clone();
        let proposal = self.proposal(Some(commands::apply(content, origin, expect, &state)));
        Proposal { apply_timeout, order: Order::Change { _proposing: self.proposing.subscribe() }, ..proposal }
    }

    /// Returns the handle of the consensus thread, for tasks that run beside the agent's loop.
    pub(crate) fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Proposes a command that its caller repeats until it is committed.
    pub(crate) fn propose_in_background(&self, command: Command, action: &'static str) {
        let handle = self.handle.clone();
        tokio::spawn(async move {
            if let Err(error) = handle.propose(command).await {
                tracing::warn!(%error, "cannot {action}, will retry");
            }
        });
    }

    /// Returns whether a configuration that this node has proposed is not applied or rejected yet.
    pub(crate) fn is_proposing(&self) -> bool {
        !self.proposing.is_closed()
    }

    /// Waits for the running configuration, which this node may still be applying. Fails if a configuration that this
    /// node is proposing replaces it.
    pub(crate) fn running_version(&self, version: ConfigVersion) -> Proposal {
        Proposal { version, order: Order::AfterChanges(self.proposing.clone()), ..self.proposal(None) }
    }

    /// Proposes a command. Without one, it only waits for the running configuration.
    pub(crate) fn proposal(&self, command: Option<Command>) -> Proposal {
        let handle = self.handle.clone();
        let version = ConfigVersion::NONE;
        let progress = self.progress.subscribe();
        Proposal { handle, command, version, progress, apply_timeout: APPLY_TIMEOUT, order: Order::Any }
    }

    /// Creates a cluster with this node as its only voter. `sizes` are the sizes of the Maglev tables. Alive `peers`
    /// keep their slots and join by themselves. Until then, they use the same heartbeat key as this node.
    pub(crate) fn bootstrap(
        &self,
        config: &Config,
        saved: &SavedConfig,
        sizes: BTreeMap<String, u32>,
        peers: &[(NodeId, u64)],
        slots: &[Slot],
        clustered_peers: Vec<NodeId>,
    ) -> impl Future<Output = Result<(), node::BootstrapError>> + Send + use<> {
        let incarnation = self.incarnation;
        let genesis = commands::genesis(config, &saved.content.text, saved.version, sizes.clone(), incarnation);
        let genesis = commands::genesis_of(genesis, config, peers, slots);
        let heartbeat_keys = saved.heartbeat_keys.in_new_cluster();
        // A cluster that has lost all its Raft logs keeps the keys of its members, and its history.
        let member_keys = self.transport.as_ref().map(Transport::member_keys).unwrap_or_default();
        let mut history = saved.history.clone();
        if history.present.at_ms == 0 {
            history.present.at_ms = commands::unix_ms();
        }
        let resolved = saved.resolved.clone();
        let managed = saved.managed.clone();
        let genesis = Box::new(move |disk| {
            let mut state = ClusterState { member_keys, heartbeat_keys, history, ..genesis(disk) };
            state.adopt_resolved(&resolved);
            state.adopt_managed(&managed, &sizes);
            state
        });
        let handle = self.handle.clone();
        async move { handle.bootstrap(genesis, clustered_peers).await }
    }

    /// Applies the list of possible members and the planner's settings. The leader also corrects the members' weights.
    pub(crate) fn configure(&self, config: &Config, version: ConfigVersion, managed_revision: u64) {
        let planner = crate::speedup::planner(config, version);
        self.handle.configure(PlannerConfig { managed_revision, ..planner });
        let Some(state) = self.state().filter(|_| self.is_leader()) else {
            return;
        };
        if let Some(shares) = commands::shares(config, &state) {
            self.propose_in_background(shares, "change the nodes' weights");
        }
    }

    /// Returns the counters of the transport.
    pub(crate) fn transport_counters(&self) -> Counters {
        self.transport.as_ref().map(Transport::counters).unwrap_or_default()
    }

    /// Gives up leadership and stops consensus.
    pub(crate) async fn end(self) {
        self.resign();
        self.handle.end().await;
    }
}

impl Proposal {
    /// Proposes the change, and waits until it is committed and fully applied here. Returns the version, its
    /// durability, and why it is not applied, if so. Once `is_stuck` completes, it stops waiting for new backends to be
    /// put to use, since that needs the other nodes.
    pub(crate) async fn decide(
        mut self,
        is_stuck: impl Future<Output = ()>,
    ) -> Result<(ConfigVersion, Option<Durability>, Option<String>), ProposeError> {
        if let Order::AfterChanges(proposing) = &self.order {
            proposing.closed().await;
            let present = self.progress.borrow().running_version;
            if present > self.version {
                return Err(ProposeError::Rejected(CommandError::Version { present, expected: self.version }));
            }
        }
        let (version, durable) = match self.command {
            None => (self.version, None),
            Some(command) => {
                let done = self.handle.propose(command).await?;
                // The leader's reply may come first, and the client's next request must see the change.
                let mut state = self.handle.state();
                let _ = timeout(STATE_TIMEOUT, state.wait_for(|state| state.index >= done.index)).await;
                (done.version, Some(Durability { on: done.durable_on, of: done.of }))
            }
        };
        let applied = async {
            // An error means that the agent stops.
            tokio::select! {
                () = async { drop(self.progress.wait_for(|progress| progress.version >= version).await) } => return,
                () = is_stuck => {}
            }
            drop(self.progress.wait_for(|progress| progress.running_version >= version).await);
        };
        let is_late = timeout(self.apply_timeout, applied).await.is_err();
        let Progress { running_version, problem, .. } = self.progress.borrow().clone();
        // A timeout is no fault of this node if it runs the version, and only waits for peers to add new backends.
        let is_missing = is_late && (running_version < version || problem.is_some());
        let problem = is_missing.then(|| problem.unwrap_or_else(|| "it still applies the change".to_owned()));
        Ok((version, durable, problem))
    }
}
