//! The Raft leader's control loop. It decides what to propose, from the committed state and the reports of all nodes.
//!
//! | condition | proposal |
//! |---|---|
//! | a majority of the others suspects a node for long | mark it down; if two suspect each other, the less healthy |
//! | a node that is down reports again and no node suspects it; or it has new maps | mark it syncing |
//! | a syncing node has the flows of all slots that list it, and the pool overrides of the others | mark it up |
//! | a majority of the other nodes has found a node's agent unreachable for a while | move its slots away |
//! | the same, and its tables may still use a failed backend | move its slots away soon |
//! | a slot's ranks differ from the target | add the new owners as further ranks; reorder when they have the flows |
//! | packets have been forwarded to a slot's previous owner for long enough | clear it, unless it has no agent |
//! | a draining node has owned nothing for long enough, and holds no VIP and no lease | mark it drained |
//! | a drained node holds a VIP again | mark it draining |
//! | a majority has found a backend down for a while, or no longer does | take it out of the pool, or put it back |
//! | half of the nodes have found an added backend healthy | give it its share |
//! | the active backend of a pool is down on a majority; no node uses it any more | stop the pool; start the next backend |
//! | a node overrides a service's pool, or no node needs to any more | override it on all nodes, or end that |
//! | too few healthy backends would remain in a pool, or no longer | start panic mode, or end it |
//! | a backend in slow start is out, or had its present weight for long enough | set the first step, or the next one |
//! | another part of a backend's drain time has passed | count it |
//! | every node has installed a step of a pool's migration | take the next step |
//! | some nodes have not installed the first step after some seconds | take the second step without them |
//! | the VIP plan differs from the configuration, and all its nodes are members | set the plan |
//! | the configuration has not listed a member for a while | remove it |
//! | a member or configured node has a new disk | remove the old disk, add the new one as learner |
//! | there are fewer than seven voters, or more | make a learner a voter, or a voter a learner |
//! | a voter has failed for a while, and a learner can replace it | make it a learner |
//! | the members have taken a step of a rotation of keys | take the next step |
//! | a node reports another name, or supports other cluster versions | set them |
//! | a member has done a step of a rolling upgrade, or has failed in it | take the next step, or stop |
//!
//! Witnesses do not report on other nodes, and no node reports on them. So they do not count as "other nodes" here.
//! They only add a vote: if one of two nodes fails, the other node and the witness are a quorum and can commit that
//! it is down. If two nodes cannot reach each other, only one of them is marked down.
//!
//! At most one proposal of each kind is in progress. The caller passes the time. A new
//! leader needs nothing from the planner of the old one: it gets the same reports and reaches the same decisions.

mod backend_timers;
mod backends;
mod members;
mod nodes;
mod one_active;
mod pools;
mod previous_pools;
mod report;
mod rollout;
mod slots;
#[cfg(test)]
mod tests;
mod vote_cache;
mod voters;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use redirector_config::{ConfigVersion, ManagedObjects, ResolvedBackends};
use redirector_types::node::NodeId;
use redirector_types::time::Time;
pub use report::{BackendReport, BackendReports, NodeReport, TurnOutcome, TurnReport};

use super::state::{ClusterState, Command, LogIndex};
use crate::raft_status::{JoinCandidate, RaftStatus, Role};
use crate::vip_plan::DesiredHolders;

/// Timeouts of the planner.
#[derive(Clone, Copy, Debug)]
pub struct PlannerTimeouts {
    /// A node must be suspect for this long before it is marked down.
    pub down: Duration,
    /// A node's agent must be unreachable for this long before its slots move away.
    pub agent_down: Duration,
    /// A node that is down must report for this long, suspected by no node, before it is marked syncing.
    pub back: Duration,
    /// The longer wait that replaces `back` while other returning nodes are still sending their flows.
    pub back_max: Duration,
    /// Maximum age of a report. Older ones are ignored.
    pub report: Duration,
    /// Packets are forwarded to previous owners for at least this long, since flow updates may still be in flight.
    pub forwarding: Duration,
    /// After a draining node has lost its last slot, packets are forwarded to it for this long. The new owners have its
    /// flows, except those that were not assured by then.
    pub draining: Duration,
    /// A change of a pool waits this long for nodes whose agents are late or away.
    pub late: Duration,
    /// Replaces `late` if the change moves new flows off a failed backend, or if a majority suspects the late nodes.
    pub late_at_failure: Duration,
    /// Time between two partial ends of a pool's migration, while some entries still have old flows.
    pub settling: Duration,
    /// Time for a removed node to learn of its removal, and to release its VIPs.
    pub removal: Duration,
    /// A voter must be unreachable, or write nothing to its log, for this long before a learner replaces it.
    pub voter: Duration,
}

impl Default for PlannerTimeouts {
    fn default() -> Self {
        Self {
            down: Duration::from_secs(10),
            agent_down: Duration::from_secs(30),
            back: Duration::from_secs(2),
            back_max: Duration::from_secs(8),
            report: Duration::from_secs(1),
            forwarding: Duration::from_secs(10),
            draining: Duration::from_secs(3),
            late: Duration::from_secs(10),
            late_at_failure: Duration::from_secs(1),
            settling: Duration::from_secs(30),
            removal: Duration::from_secs(2),
            voter: Duration::from_secs(30),
        }
    }
}

/// Kinds of proposals. At most one of each kind is in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProposalKind {
    /// States of nodes.
    ServingState,
    /// Owners of slots.
    Slots,
    /// Previous owners of slots.
    Forwarding,
    /// End of node drains.
    Draining,
    /// Holders of VIPs.
    Vips,
    /// Backends that are out, and panic mode.
    Backends,
    /// Added backends.
    Joining,
    /// Active backends of pools with `one_active`.
    OneActive,
    /// Pool overrides of services.
    PreviousPools,
    /// Slow start of backends.
    SlowStart,
    /// Drain time of backends.
    Deadlines,
    /// Migrations of pools.
    Pools,
    /// Voters and learners.
    Memberships,
    /// The heartbeat key.
    Keys,
    /// Names of nodes.
    Names,
    /// Cluster versions that members support.
    Versions,
    /// Steps of a rolling upgrade.
    Rollout,
}

impl ProposalKind {
    /// All kinds, in the order in which they are planned.
    const ALL: [Self; 17] = [
        Self::ServingState,
        Self::Slots,
        Self::Forwarding,
        Self::Draining,
        Self::Vips,
        Self::Backends,
        Self::Joining,
        Self::OneActive,
        Self::PreviousPools,
        Self::SlowStart,
        Self::Deadlines,
        Self::Pools,
        Self::Memberships,
        Self::Keys,
        Self::Names,
        Self::Versions,
        Self::Rollout,
    ];
}

pub struct PlannerInput<'a> {
    pub state: &'a ClusterState,
    /// Status of the Raft node.
    pub status: &'a RaftStatus,
    /// Join candidates by node.
    pub strangers: BTreeMap<NodeId, &'a JoinCandidate>,
    /// Nodes that may become members, since the configuration lists them.
    pub allowed_members: &'a BTreeSet<NodeId>,
    /// Members that the configuration does not list any more.
    pub removed_members: BTreeSet<NodeId>,
    /// Desired holders of each VIP by the configuration, in order of rank.
    pub vips: &'a DesiredHolders,
    /// The pool of each service. `None` unless this node has applied the committed configuration.
    pub service_pools: Option<&'a BTreeMap<String, String>>,
    /// Times from the configuration.
    pub times: &'a PoolTimers,
}

/// Times from the configuration, and the panic thresholds of pools.
#[derive(Clone, Debug, Default)]
pub struct PoolTimers {
    /// Idle timeout of flows with a single packet. These are not replicated, so packets are forwarded to a previous
    /// owner until its last one has expired. All other flows are copied before a slot moves.
    pub new_flows: Duration,
    /// Panic thresholds by pool, in per cent of healthy backends. A missing pool has no panic mode unless all backends
    /// are down.
    pub panics: BTreeMap<String, u8>,
    /// Duration of slow start by pool. Backends of other pools get their full weight at once.
    pub slow_starts: BTreeMap<String, Duration>,
    /// Drain timeout by pool. Backends of other pools keep their flows until these end.
    pub drains: BTreeMap<String, Duration>,
}

/// Plans the leader's own proposals.
#[derive(Default)]
pub struct Planner {
    /// May be changed at any time. New values also apply to waits that have begun.
    pub timeouts: PlannerTimeouts,
    reports: BTreeMap<NodeId, (Time, NodeReport)>,
    suspected_since: BTreeMap<NodeId, Time>,
    /// Since when each node reports, and no other node suspects it.
    healthy_since: BTreeMap<NodeId, Time>,
    /// Since when a majority cannot reach each node's agent.
    unreachable_since: BTreeMap<NodeId, Time>,
    /// Since when each draining node owns no slot.
    idle_since: BTreeMap<NodeId, Time>,
    /// Since when the VIP plan waits for configured nodes to join.
    incomplete_since: Option<Time>,
    removed_since: BTreeMap<NodeId, Time>,
    /// Since when members do not serve or report, during a rolling upgrade.
    absent_since: BTreeMap<NodeId, Time>,
    in_progress: BTreeSet<ProposalKind>,
    target: slots::Target,
    forwarding: slots::Forwarding,
    voters: voters::Voters,
    one_active: one_active::OneActivePools,
    /// For each migrating pool, the time of its last `Agree` step, or when the planner first saw its migration.
    agreed_at: BTreeMap<String, Time>,
    /// Log index of the last state in which no pool migrated.
    settled_index: LogIndex,
    /// Version of the last configuration whose services all had a previous pool recorded.
    previous_pools_version: ConfigVersion,
    /// The revision of the managed objects at that time.
    previous_pools_revision: u64,
    /// By pool: the log indexes of the changes that await their switch, and when this planner learned of each.
    announced_at: BTreeMap<String, BTreeMap<LogIndex, Time>>,
    /// Whether a node's votes on backends have changed since the last [`Planner::take_news`].
    has_news: bool,
    /// Log index of the last state that all present nodes had installed.
    installed: LogIndex,
    /// Backends that a majority of the nodes has found down, by pool and name.
    dead: BTreeSet<(String, String)>,
    /// Since when a majority has found the other backends alive, by pool and name.
    alive_since: BTreeMap<(String, String), Time>,
    vote_cache: vote_cache::VoteCache,
    /// The configuration version, managed objects and DNS results for which removed backends were last forgotten.
    cleaned_at: (ConfigVersion, ManagedObjects, ResolvedBackends),
    /// By pool and backend: the slow-start step, and since when.
    slow_start_since: BTreeMap<(String, String), backend_timers::StepTimer>,
    /// By pool and backend: the parts of the drain time passed, and since when.
    drained_since: BTreeMap<(String, String), backend_timers::StepTimer>,
}

impl Planner {
    /// Creates a planner without reports.
    pub fn new(timeouts: PlannerTimeouts) -> Self {
        Self { timeouts, ..Self::default() }
    }

    /// Stores a node's report.
    pub fn handle_report(&mut self, from: NodeId, report: NodeReport, now: Time) {
        if self.reports.get(&from).is_none_or(|(_, before)| before.backends != report.backends) {
            self.has_news = true;
            self.vote_cache.count_again();
        }
        self.reports.insert(from, (now, report));
    }

    /// Returns whether the caller should plan now instead of at the next tick, because clients may be waiting. That is
    /// so if votes on backends have changed, or if all present nodes have installed the state, so that migrations can
    /// advance.
    pub fn take_news(&mut self, state: &ClusterState) -> bool {
        let is_installed =
            state.index > self.installed && state.present_nodes().all(|id| self.installed_by(id) >= state.index);
        if is_installed {
            self.installed = state.index;
        }
        std::mem::take(&mut self.has_news) || is_installed
    }

    /// Marks the proposal of this kind as finished, whatever its result.
    pub fn finished(&mut self, kind: ProposalKind) {
        self.in_progress.remove(&kind);
    }

    /// Returns the commands to propose now. Call [`Planner::finished`] after each.
    pub fn plan(&mut self, input: &PlannerInput<'_>, now: Time) -> Vec<(ProposalKind, Command)> {
        self.watch(input.state, now);
        if input.status.role != Role::Leader {
            self.in_progress.clear();
            // Another node leads and measures these times. They start again if this node becomes the leader.
            self.drained_since.clear();
            self.one_active.stopped_at.clear();
            self.voters.clear();
            self.absent_since.clear();
            return Vec::new();
        }
        // `SetPanicMode` names all pools. An entry before it in the log may add a pool that must await its roles.
        let unapplied = input.status.last.0.saturating_sub(input.status.applied.0);
        let knows_all_pools = unapplied <= self.in_progress.len() as u64;

        let mut plans = Vec::new();
        for kind in ProposalKind::ALL {
            if self.in_progress.contains(&kind) {
                continue;
            }
            let command = match kind {
                ProposalKind::ServingState => self.serving_state(input.state, now),
                ProposalKind::Slots => self.slots(input.state, now),
                ProposalKind::Forwarding => self.previous_owners(input.state, input.times.new_flows, now),
                ProposalKind::Draining => self.draining(input.state, now),
                ProposalKind::Vips => self.vips(input, now),
                ProposalKind::Backends => self
                    .backends(input, now)
                    .filter(|next| knows_all_pools || !matches!(next, Command::SetPanicMode(_))),
                ProposalKind::Joining => self.joining(input.state, now),
                ProposalKind::OneActive => self.active_backends(input.state, now),
                ProposalKind::PreviousPools => self.previous_pools(input, now),
                ProposalKind::SlowStart => self.plan_slow_start(input, now),
                ProposalKind::Deadlines => self.drain_progress(input, now),
                ProposalKind::Pools => self.pools(input.state, now),
                ProposalKind::Memberships => {
                    self.removal(input, now).or_else(|| self.voters.step(input, now, self.timeouts.voter))
                }
                ProposalKind::Keys => self.key_rotation(input.state, now),
                ProposalKind::Names => self.names(input.state, now),
                ProposalKind::Versions => self.supported_versions(input.state, now),
                ProposalKind::Rollout => self.rollout(input, now),
            };
            if let Some(command) = command {
                self.in_progress.insert(kind);
                plans.push((kind, command));
            }
        }
        plans
    }

    /// Returns a node's report, unless it is too old.
    fn report(&self, id: NodeId, now: Time) -> Option<&NodeReport> {
        self.reports.get(&id).filter(|(at, _)| now - *at <= self.timeouts.report).map(|(_, report)| report)
    }

    /// Returns whether a majority of the other present nodes has `id` in the set that `list` selects from their
    /// reports.
    fn quorum_reports(
        &self,
        state: &ClusterState,
        id: NodeId,
        now: Time,
        list: impl Fn(&NodeReport) -> &BTreeSet<NodeId>,
    ) -> bool {
        let others: Vec<NodeId> = state.present_nodes().filter(|other| *other != id).collect();
        let reports = others.iter().filter_map(|other| self.report(*other, now));
        reports.filter(|report| list(report).contains(&id)).count() * 2 > others.len()
    }

    /// Returns the log index in a node's maps, by its last report, however old that is.
    fn installed_by(&self, id: NodeId) -> LogIndex {
        self.reports.get(&id).map_or(LogIndex::NONE, |(_, report)| report.installed)
    }

    /// Returns whether all present nodes have recently reported that they have installed this log index.
    fn have_all_installed(&self, state: &ClusterState, index: LogIndex, now: Time) -> bool {
        state.present_nodes().all(|id| self.report(id, now).is_some_and(|report| report.installed >= index))
    }

    /// Returns whether a majority suspects a node, or cannot reach its agent.
    fn is_away(&self, id: NodeId) -> bool {
        self.suspected_since.contains_key(&id) || self.unreachable_since.contains_key(&id)
    }

    /// Plans the VIPs. It waits while configured nodes are still joining: otherwise the first nodes would get all VIPs
    /// and lose them again soon.
    fn vips(&mut self, input: &PlannerInput<'_>, now: Time) -> Option<Command> {
        let state = input.state;
        if input.vips.initial.values().flatten().all(|id| state.is_node(*id)) {
            self.incomplete_since = None;
        } else if now - *self.incomplete_since.get_or_insert(now) < self.timeouts.down {
            return None;
        }
        let DesiredHolders { weights, initial, pinned } = input.vips;
        let mut weights = weights.clone();
        weights.retain(|id, _| state.is_node(*id));
        let has_same_members = weights == input.state.vip_weights;

        // Check first whether the plan is current: this runs ten times a second, and there may be thousands of VIPs.
        let has_same_vips = initial.keys().eq(state.vips.keys());
        let mut pinned_ranks = initial.iter().zip(state.vips.values()).filter(|((vip, _), _)| pinned.contains(*vip));
        let is_current = (has_same_members || initial.is_empty())
            && has_same_vips
            && pinned_ranks.all(|((_, ranks), planned)| ranks.iter().filter(|id| state.is_node(**id)).eq(planned));
        if is_current {
            return None;
        }

        let mut holders = if has_same_members { input.vips.extend(&input.state.vips) } else { initial.clone() };
        holders.values_mut().for_each(|ranks| ranks.retain(|id| state.is_node(*id)));
        Some(Command::PlanVips { holders, weights })
    }
}

/// Records since when a condition holds for `id`. Forgets the time if the condition is false.
fn track_since<K: Ord>(since: &mut BTreeMap<K, Time>, id: K, holds: bool, now: Time) {
    if holds {
        since.entry(id).or_insert(now);
    } else {
        since.remove(&id);
    }
}

/// Returns whether the condition that [`track_since`] records has held for at least `time`.
fn has_lasted<K: Ord>(since: &BTreeMap<K, Time>, id: &K, time: Duration, now: Time) -> bool {
    since.get(id).is_some_and(|&at| now - at >= time)
}
