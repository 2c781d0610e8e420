//! Runs consensus on one node, without I/O, threads or clocks: drives the Raft node, sends this node's report to the
//! leader, and returns each result to its proposer. On the leader, it also runs the [`Planner`], which turns the
//! reports of all nodes into proposals.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use redirector_config::ConfigVersion;
use redirector_policy::access::KeyHash;
use redirector_policy::codec;
use redirector_policy::codec::Kind;
use redirector_policy::planner::{NodeReport, Planner, PlannerInput, PlannerTimeouts, PoolTimers, ProposalKind};
use redirector_policy::raft_status::{RaftStatus, Role};
use redirector_policy::state::{ClusterState, Command, LogIndex};
use redirector_policy::vip_plan::DesiredHolders;
use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::{CommitResult, ConsensusOverview, ProposeError, TICK};
use crate::raft::log::disk::Disk;
use crate::raft::node::{Action, Event, ProposalId, RaftConfig, RaftNode};

/// An output of the coordinator. `A` identifies the proposer that waits for a response.
pub enum Effect<A> {
    /// Send a message to a node, if it is reachable.
    Send {
        to: NodeId,
        bytes: Vec<u8>,
    },
    Response(A, Result<CommitResult, ProposeError>),
    LogEvent(Event),
    /// Publish state and status, since they may have changed.
    Publish,
}

/// Time between a witness's attempts to pass leadership to a node.
const YIELD_INTERVAL: Duration = Duration::from_secs(10);

/// Time between equal reports to the same leader. It is well below the time for which reports are valid.
const REPORT_INTERVAL: Duration = Duration::from_millis(200);

/// What the planner takes from the configuration.
#[derive(Clone, Debug, Default)]
pub struct PlannerConfig {
    /// Version of the configuration; 0 if it was not committed.
    pub version: ConfigVersion,
    /// Revision of the managed objects that the configuration includes.
    pub managed_revision: u64,
    /// Nodes that may become members.
    pub allowed_members: BTreeSet<NodeId>,
    /// Whether the version still awaits confirmation. Until then, no node joins or leaves.
    pub awaits_confirmation: bool,
    /// Desired holders of each VIP, in order of rank.
    pub vips: DesiredHolders,
    /// The pool of each service.
    pub service_pools: BTreeMap<String, String>,
    /// Times for slow start and drains.
    pub times: PoolTimers,
    /// How long the planner waits for nodes.
    pub timeouts: PlannerTimeouts,
}

enum Waiting<A> {
    Proposer(A),
    Planner(ProposalKind),
    /// The change of a standby group, and the Raft term in which it was proposed.
    Group {
        name: String,
        term: u64,
    },
}

/// The Raft node and the planner of this node, with their inputs and outputs.
pub struct Coordinator<D: Disk, A> {
    raft: RaftNode<D>,
    planner: Planner,
    waiting: BTreeMap<ProposalId, Waiting<A>>,
    /// Used while this node leads.
    pub config: PlannerConfig,
    report: NodeReport,
    /// The leader that got the current report last, and when.
    reported: Option<(NodeId, Time)>,
    node: NodeId,
    cluster: u32,
    /// When this node, as a leading witness, last tried to pass leadership on.
    yielded_at: Option<Time>,
    outputs: VecDeque<Effect<A>>,
}

impl<D: Disk, A> Coordinator<D, A> {
    /// Creates a coordinator. The times passed to it must come from one monotonic clock.
    pub fn new(raft: RaftNode<D>, config: PlannerConfig) -> Self {
        let RaftConfig { node, cluster, incarnation, name, versions, .. } = raft.config().clone();
        let report = NodeReport { incarnation, name, versions, ..NodeReport::default() };
        let mut coordinator = Self {
            raft,
            planner: Planner::new(config.timeouts),
            waiting: BTreeMap::new(),
            config,
            report,
            reported: None,
            node,
            cluster,
            yielded_at: None,
            outputs: VecDeque::new(),
        };
        coordinator.collect_outputs();
        coordinator
    }

    /// Handles a message from another node's coordinator.
    pub fn handle_message(&mut self, from: NodeId, payload: &[u8], now: Time) {
        if codec::has_kind(payload, Kind::Report) {
            match NodeReport::open(self.cluster, payload) {
                Ok(mut report) => {
                    if self.state().members.get(&from).is_some_and(|member| member.is_witness()) {
                        report = report.of_witness();
                    }
                    if self.raft.admit(from, report.versions) {
                        self.planner.handle_report(from, report, now);
                    }
                }
                Err(error) => self.raft.reject(from, error),
            }
            self.collect_outputs();
            return self.plan_early(now);
        }
        if codec::has_kind(payload, Kind::Ask) {
            self.propose_forwarded(from, payload);
        } else {
            self.raft.handle_message(from, payload);
        }
        self.collect_outputs();
        if self.raft.rests_with(from) {
            self.send_report(&self.raft.status(), now);
        }
    }

    /// Passes the change of a standby group to the leader, which may be this node. There is no response.
    pub fn submit_group_change(&mut self, command: &Command) {
        if let Some(leader) = self.raft.status().leader.filter(|leader| *leader != self.node) {
            let bytes = codec::seal(Kind::Ask, self.cluster.into(), command);
            self.outputs.push_back(Effect::Send { to: leader, bytes });
        } else {
            self.propose_group_change(command);
            self.collect_outputs();
        }
    }

    /// Proposes at most one change for each revision of a group's record, since any further one would fail. All voters
    /// repeat a pending change, and a slow leader that logged each repetition would fall ever further behind.
    fn propose_group_change(&mut self, command: &Command) {
        let Command::ChangeGroup { group, change, .. } = command else { return };
        let term = self.raft.status().term;
        let is_outdated = self.state().groups.get(group).is_some_and(|record| change.revision < record.revision);
        let is_pending = self.waiting.values().any(|waiting| match waiting {
            Waiting::Group { name, term: proposed_in } => name == group && *proposed_in == term,
            Waiting::Proposer(_) | Waiting::Planner(_) => false,
        });
        if !is_outdated && !is_pending {
            let proposal = self.raft.propose(command);
            self.waiting.insert(proposal, Waiting::Group { name: group.clone(), term });
        }
    }

    /// Proposes the change of a standby group that a voter has forwarded. This grants the voter no new power: it
    /// could commit the same change as the leader.
    fn propose_forwarded(&mut self, from: NodeId, payload: &[u8]) {
        let is_voter = self.raft.state().voters().any(|voter| voter == from);
        match codec::open(Kind::Ask, self.cluster.into(), payload) {
            Ok(command @ Command::ChangeGroup { .. }) if is_voter => self.propose_group_change(&command),
            Ok(_) => self.outputs.push_back(Effect::LogEvent(Event::Refused(from))),
            Err(error) => self.raft.reject(from, error),
        }
    }

    /// Proposes a command. The proposer gets exactly one response.
    pub fn propose(&mut self, command: &Command, proposer: A) {
        let proposal = self.raft.propose(command);
        self.waiting.insert(proposal, Waiting::Proposer(proposer));
        self.collect_outputs();
    }

    /// Sets this node's report. It stays valid until the next call.
    pub fn handle_report(&mut self, report: NodeReport, now: Time) {
        let config = self.raft.config();
        let report = NodeReport {
            name: config.name.clone(),
            versions: config.versions,
            ca_step: self.report.ca_step,
            next_key: self.report.next_key,
            ..report
        };
        if report != self.report {
            self.report = report;
            self.reported = None;
            self.send_report(&self.raft.status(), now);
            self.plan_early(now);
        }
    }

    /// Sets the report's fields for CA rotation, which [`Self::handle_report`] leaves unchanged.
    pub(super) fn set_ca_step(&mut self, since: LogIndex, next_key: Option<KeyHash>) {
        self.report.ca_step = since;
        self.report.next_key = next_key;
    }

    /// Runs the planner before its next round if a report needs an urgent decision.
    fn plan_early(&mut self, now: Time) {
        if self.planner.take_news(self.raft.state()) {
            self.round(now);
        }
    }

    /// Calls the Raft node and handles its output.
    pub fn with_node<T>(&mut self, call: impl FnOnce(&mut RaftNode<D>) -> T) -> T {
        let result = call(&mut self.raft);
        self.collect_outputs();
        result
    }

    /// Sets when the peers' agents were last active, by their heartbeats. `ticked_at` is the time of the last tick.
    pub fn set_agent_activity(&mut self, activity: &[(NodeId, Time)], ticked_at: Time) {
        let ages = activity.iter().map(|&(peer, at)| (peer, (ticked_at - at).div_duration_f64(TICK).ceil() as u64));
        self.raft.set_agent_ages(ages);
    }

    /// Advances Raft by one tick.
    pub fn tick(&mut self) {
        self.with_node(RaftNode::tick);
    }

    /// Returns how many of the next ticks have no urgent effect, so that they can be deferred.
    pub fn idle_ticks(&self) -> u32 {
        self.raft.idle_ticks()
    }

    /// Sends the report to the leader. If this node leads, also proposes the planner's steps. Call it periodically.
    pub fn round(&mut self, now: Time) {
        let status = self.raft.status();
        // While Raft rests (see `node::rest`), reports go with the Raft heartbeat responses, so both ends wake once.
        let is_resting = self.reported.is_some_and(|(to, _)| Some(to) == status.leader && self.raft.rests_with(to));
        if !is_resting {
            self.send_report(&status, now);
        }
        self.yield_leadership(&status, now);

        let state = self.raft.state();
        let config = &self.config;
        self.planner.timeouts = config.timeouts;
        // Remove members only by the committed configuration: another version may list more of them.
        let is_current = config.version == state.config.version;
        let may_leave = is_current && !config.awaits_confirmation;
        let is_removed = |id: &&NodeId| may_leave && **id != self.node && !config.allowed_members.contains(id);
        let has_all_services = is_current && config.managed_revision == state.managed.revision;
        let input = PlannerInput {
            state,
            removed_members: state.members.keys().filter(is_removed).copied().collect(),
            status: &status,
            strangers: self.raft.join_candidates().collect(),
            allowed_members: if config.awaits_confirmation { &BTreeSet::new() } else { &config.allowed_members },
            vips: &config.vips,
            service_pools: has_all_services.then_some(&config.service_pools),
            times: &config.times,
        };
        for (concern, command) in self.planner.plan(&input, now) {
            let proposal = self.raft.propose(&command);
            self.waiting.insert(proposal, Waiting::Planner(concern));
        }
        self.collect_outputs();
        self.outputs.push_back(Effect::Publish);
    }

    /// Returns the next output, if there is one.
    pub fn poll(&mut self) -> Option<Effect<A>> {
        self.outputs.pop_front()
    }

    /// Returns the committed state, as far as this node knows it.
    pub fn state(&self) -> &Arc<ClusterState> {
        self.raft.state()
    }

    /// Returns the status of consensus on this node.
    pub fn overview(&self) -> ConsensusOverview {
        ConsensusOverview { me: self.node, status: self.raft.status(), counters: self.raft.counters().clone() }
    }

    fn collect_outputs(&mut self) {
        let actions = self.raft.poll();
        // Publish first, so that a proposer sees the effect of its command when it gets the response.
        if actions.iter().any(|action| matches!(action, Action::StateChanged)) {
            self.outputs.push_back(Effect::Publish);
        }
        for action in actions {
            match action {
                Action::Send { to, bytes } => self.outputs.push_back(Effect::Send { to, bytes }),
                Action::Applied { index, outcome, .. } => tracing::debug!(%index, ?outcome, "committed"),
                Action::Done { proposal, result } => self.respond(proposal, result),
                Action::StateChanged => {}
                Action::Event(event) => self.outputs.push_back(Effect::LogEvent(event)),
            }
        }
    }

    fn respond(&mut self, proposal: ProposalId, response: Result<CommitResult, ProposeError>) {
        match self.waiting.remove(&proposal) {
            Some(Waiting::Proposer(proposer)) => self.outputs.push_back(Effect::Response(proposer, response)),
            Some(Waiting::Planner(concern)) => {
                if let Err(error) = response {
                    tracing::debug!(?concern, %error, "planned step failed");
                }
                self.planner.finished(concern);
            }
            Some(Waiting::Group { .. }) | None => {}
        }
    }

    /// A witness passes leadership to a node as soon as it can, since it has no data plane to report for the planner.
    /// It first applies its whole log: the records of standby groups decide which node gets the lead.
    fn yield_leadership(&mut self, status: &RaftStatus, now: Time) {
        if !self.raft.config().witness || status.role != Role::Leader {
            self.yielded_at = None;
        } else if status.applied >= status.last && self.yielded_at.is_none_or(|at| now - at >= YIELD_INTERVAL) {
            self.yielded_at = Some(now);
            self.raft.resign(&BTreeSet::new());
        }
    }

    /// Sends the report to the leader, which may be this node. An unchanged report waits for [`REPORT_INTERVAL`].
    fn send_report(&mut self, status: &RaftStatus, now: Time) {
        if self.reported.is_some_and(|(to, at)| Some(to) == status.leader && now - at < REPORT_INTERVAL) {
            return;
        }
        self.reported = status.leader.map(|leader| (leader, now));
        match status.leader {
            Some(leader) if leader == self.node && status.role == Role::Leader => {
                self.planner.handle_report(self.node, self.report.clone(), now);
            }
            Some(leader) => {
                let bytes = self.report.seal(self.cluster);
                self.outputs.push_back(Effect::Send { to: leader, bytes });
            }
            None => {}
        }
    }
}
