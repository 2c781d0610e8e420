//! Decides what the leader proposes by itself, from the committed state and the reports of all nodes.
//!
//! | condition | proposal |
//! |---|---|
//! | a majority of the others suspects a node for long | mark it down; if two suspect each other, the less healthy |
//! | a node that is down reports again and no node suspects it; or it has new maps | mark it syncing |
//! | a syncing node has the flows of all slots that list it, and the pool overrides of the others | mark it up |
//! | a majority of the other nodes has found a node's agent unreachable for a while | move its slots away |
//! | the same, and its tables may still use a failed backend | move its slots away soon |
//! | a slot's ranks differ from the target | add the new owners as further ranks; reorder when they have the flows |
//! | packets have been forwarded to a slot's previous owner for long enough | clear it, unless it has no agent and forwards headless |
//! | a draining node has owned nothing for long enough, and holds no VIP and no lease | mark it drained |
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

mod backends;
mod members;
mod one_active;
mod pools;
mod previous_pools;
mod report;
mod rollout;
mod slots;
#[cfg(test)]
mod tests;
mod voters;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use redirector_config::{ConfigVersion, ManagedObjects, ResolvedBackends};
use redirector_types::node::NodeId;
use redirector_types::time::Time;
pub use report::{BackendReport, BackendReports, NodeReport, TurnOutcome, TurnReport};

use super::state::{ClusterState, Command, Member, PoolWeights, ServingState};
use crate::raft_status::{JoinCandidate, RaftStatus, Role};
use crate::state::LogIndex;
use crate::vip_plan::DesiredHolders;

/// Timeouts of the planner.
#[derive(Clone, Copy, Debug)]
pub struct PlannerTimeouts {
    /// A node must be suspect for this long before it is marked down.
    pub down: Duration,
    /// A node's agent must be unreachable for this long before its slots move away.
    pub agent_down: Duration,
    /// The same while the node may still send new flows to a failed backend.
    pub agent_down_at_failure: Duration,
    /// A node that is down must report for this long, suspected by no node, before it is marked syncing.
    pub back: Duration,
    /// It waits at most this long for the flows of the nodes that return with it.
    pub back_max: Duration,
    /// Older reports are ignored.
    pub report: Duration,
    /// Packets are forwarded to previous owners for at least this long, since flow updates may still be in flight.
    pub forwarding: Duration,
    /// After a draining node has lost its last slot, packets are forwarded to it for this long. The new owners have its
    /// flows, except those that were not assured by then.
    pub draining: Duration,
    /// A change of a pool waits this long for nodes whose agents are late or away.
    pub late: Duration,
    /// The same if the change takes new flows from a failed backend, or if most others suspect these nodes.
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
            agent_down_at_failure: Duration::from_secs(1),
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

/// Input of [`Planner::plan`].
pub struct PlannerInput<'a> {
    /// The committed state.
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
    /// Backends by pool that drain without any time.
    pub out: BTreeMap<String, BTreeSet<String>>,
}

/// Plans the leader's own proposals.
pub struct Planner {
    /// They may change at any time, and then apply to waits that have begun.
    pub timeouts: PlannerTimeouts,
    reports: BTreeMap<NodeId, (Time, NodeReport)>,
    suspected_since: BTreeMap<NodeId, Time>,
    well_since: BTreeMap<NodeId, Time>,
    unreachable_since: BTreeMap<NodeId, Time>,
    idle_since: BTreeMap<NodeId, Time>,
    incomplete_since: Option<Time>,
    removed_since: BTreeMap<NodeId, Time>,
    /// Since when members do not serve or report, during a rolling upgrade.
    absent_since: BTreeMap<NodeId, Time>,
    under_way: BTreeSet<ProposalKind>,
    target: slots::Target,
    forwarding: slots::Forwarding,
    voters: voters::Voters,
    one_active: one_active::OneActivePools,
    settled_at: BTreeMap<String, Time>,
    /// Log index of the last state in which no pool migrated.
    settled_index: LogIndex,
    /// Version of the last configuration whose services all had a previous pool recorded.
    previous_pools_version: ConfigVersion,
    /// The revision of the managed objects at that time.
    previous_pools_revision: u64,
    /// By pool: the log indexes of the changes that await their switch, and when this planner learned of each.
    announced_at: BTreeMap<String, BTreeMap<LogIndex, Time>>,
    /// Whether a report has other backends that are down than the one before.
    has_news: bool,
    /// Log index of the last state that all present nodes had installed.
    installed: LogIndex,
    /// Backends that a majority of the nodes has found down, by pool and name.
    dead: BTreeSet<(String, String)>,
    /// Since when a majority has found the other backends alive, by pool and name.
    alive_since: BTreeMap<(String, String), Time>,
    /// Pools whose backends were all alive at the last check, with their definition. They need no other check until a
    /// node reports a dead backend.
    healthy: BTreeMap<String, PoolWeights>,
    /// Log index of the state at that check.
    checked_at: LogIndex,
    /// Whether all pools were healthy at that check.
    are_all_healthy: bool,
    /// The last count of the votes on backends, if it has changed nothing and no vote has changed since.
    settled_count: Option<backends::SettledCount>,
    /// Version of the configuration, and the backends from DNS, when removed backends were last forgotten.
    cleaned_at: (ConfigVersion, ManagedObjects, ResolvedBackends),
    /// By pool and backend: the slow-start step, and since when.
    slow_start_since: BTreeMap<(String, String), (u8, Time)>,
    /// By pool and backend: the parts of the drain time passed, and since when.
    drained_since: BTreeMap<(String, String), (u8, Time)>,
}

impl Planner {
    /// Creates a planner without reports.
    pub fn new(timeouts: PlannerTimeouts) -> Self {
        Self {
            timeouts,
            reports: BTreeMap::new(),
            suspected_since: BTreeMap::new(),
            well_since: BTreeMap::new(),
            unreachable_since: BTreeMap::new(),
            idle_since: BTreeMap::new(),
            incomplete_since: None,
            removed_since: BTreeMap::new(),
            absent_since: BTreeMap::new(),
            under_way: BTreeSet::new(),
            target: slots::Target::default(),
            forwarding: slots::Forwarding::default(),
            voters: voters::Voters::default(),
            one_active: one_active::OneActivePools::default(),
            settled_at: BTreeMap::new(),
            settled_index: LogIndex::NONE,
            previous_pools_version: ConfigVersion::NONE,
            previous_pools_revision: 0,
            announced_at: BTreeMap::new(),
            dead: BTreeSet::new(),
            has_news: false,
            installed: LogIndex::NONE,
            alive_since: BTreeMap::new(),
            healthy: BTreeMap::new(),
            checked_at: LogIndex::NONE,
            are_all_healthy: false,
            settled_count: None,
            cleaned_at: (ConfigVersion::NONE, ManagedObjects::default(), ResolvedBackends::default()),
            slow_start_since: BTreeMap::new(),
            drained_since: BTreeMap::new(),
        }
    }

    /// Stores a node's report.
    pub fn handle_report(&mut self, from: NodeId, report: NodeReport, now: Time) {
        if self.reports.get(&from).is_none_or(|(_, before)| before.backends != report.backends) {
            self.has_news = true;
            self.settled_count = None;
        }
        self.reports.insert(from, (now, report));
    }

    /// Returns whether clients wait for a decision that is possible since the last call: nodes have reported other backends
    /// as down, or all present nodes have installed the state, so that pools can take the next step of their migration.
    pub fn take_news(&mut self, state: &ClusterState) -> bool {
        let has_state = |id: &NodeId| self.reports.get(id).is_some_and(|(_, report)| report.installed >= state.index);
        let mut present = state.members.iter().filter(|(_, member)| member.is_present()).map(|(id, _)| id);
        let is_installed = state.index > self.installed && present.all(has_state);
        if is_installed {
            self.installed = state.index;
        }
        std::mem::take(&mut self.has_news) || is_installed
    }

    /// Marks the proposal of this kind as finished, whatever its result.
    pub fn finished(&mut self, concern: ProposalKind) {
        self.under_way.remove(&concern);
    }

    /// Returns the commands to propose now. Call [`Planner::finished`] after each.
    pub fn plan(&mut self, view: &PlannerInput<'_>, now: Time) -> Vec<(ProposalKind, Command)> {
        self.watch(view.state, now);
        if view.status.role != Role::Leader {
            self.under_way.clear();
            // The other leader counts the drain time now.
            self.drained_since.clear();
            self.one_active.stopped_at.clear();
            self.voters.clear();
            self.absent_since.clear();
            return Vec::new();
        }
        let mut plans = Vec::new();
        for concern in ProposalKind::ALL {
            if self.under_way.contains(&concern) {
                continue;
            }
            let command = match concern {
                ProposalKind::ServingState => self.serving_state(view.state, now),
                ProposalKind::Slots => self.slots(view.state, now),
                ProposalKind::Forwarding => self.previous_owners(view.state, view.times.new_flows, now),
                ProposalKind::Draining => self.draining(view.state, now),
                ProposalKind::Vips => self.vips(view, now),
                ProposalKind::Backends => self.backends(view, now),
                ProposalKind::Joining => self.joining(view.state, now),
                ProposalKind::OneActive => self.active_backends(view.state, now),
                ProposalKind::PreviousPools => self.previous_pools(view, now),
                ProposalKind::SlowStart => self.plan_slow_start(view, now),
                ProposalKind::Deadlines => self.deadlines(view, now),
                ProposalKind::Pools => self.pools(view.state, now),
                ProposalKind::Memberships => {
                    self.removal(view, now).or_else(|| self.voters.step(view, now, self.timeouts.voter))
                }
                ProposalKind::Keys => self.key_rotation(view.state, now),
                ProposalKind::Names => self.names(view.state, now),
                ProposalKind::Versions => self.supported_versions(view.state, now),
                ProposalKind::Rollout => self.rollout(view, now),
            };
            if let Some(command) = command {
                self.under_way.insert(concern);
                plans.push((concern, command));
            }
        }
        plans
    }

    /// Returns a node's report, unless it is too old.
    fn report(&self, id: NodeId, now: Time) -> Option<&NodeReport> {
        self.reports.get(&id).filter(|(at, _)| now - *at <= self.timeouts.report).map(|(_, report)| report)
    }

    /// Returns whether a majority of the other present nodes lists a node in this set of their reports.
    fn quorum_reports(
        &self,
        state: &ClusterState,
        id: NodeId,
        now: Time,
        says: impl Fn(&NodeReport) -> &BTreeSet<NodeId>,
    ) -> bool {
        let others = state.members.iter().filter(|&(&other, member)| other != id && member.is_present());
        let mut all = 0;
        let mut those = 0;
        for (&other, _) in others {
            all += 1;
            those += usize::from(self.report(other, now).is_some_and(|report| says(report).contains(&id)));
        }
        those * 2 > all
    }

    /// Updates since when nodes are suspect, well or without agent.
    fn watch(&mut self, state: &ClusterState, now: Time) {
        for &id in state.members.keys() {
            let is_suspect = self.quorum_reports(state, id, now, |report| &report.suspects);
            let is_suspect_to_anyone = state
                .members
                .keys()
                .any(|&other| self.report(other, now).is_some_and(|one| one.suspects.contains(&id)));
            note(&mut self.suspected_since, id, is_suspect, now);
            let is_well = !is_suspect_to_anyone && self.report(id, now).is_some();
            note(&mut self.well_since, id, is_well, now);
            let is_unreachable = self.quorum_reports(state, id, now, |report| &report.unreachable_agents);
            note(&mut self.unreachable_since, id, is_unreachable, now);
        }
    }

    fn serving_state(&mut self, state: &ClusterState, now: Time) -> Option<Command> {
        let for_long = |since: &BTreeMap<NodeId, Time>, id, long| since.get(&id).is_some_and(|&at| now - at >= long);
        self.set_target(state, now);
        let nodes = || state.members.iter().filter(|(_, member)| !member.is_witness());
        let is_dead = |&(&id, member): &(&NodeId, &Member)| {
            member.is_present() && for_long(&self.suspected_since, id, self.timeouts.down)
        };
        // Two nodes that cannot reach each other suspect each other. The one that reports and is healthier stays.
        let worth = |id: NodeId| (self.report(id, now).map(|report| report.share), Reverse(id));
        if let Some((&id, member)) = nodes().filter(is_dead).min_by_key(|(id, _)| worth(**id)) {
            return Some(Command::NodeDown { id, incarnation: member.incarnation });
        }
        let back = if self.awaits_returning_nodes(state, now) { self.timeouts.back_max } else { self.timeouts.back };
        nodes().find_map(|(&id, member)| {
            let incarnation = member.incarnation;
            let report = self.report(id, now)?;
            let is_back = member.serving_state == ServingState::Down && for_long(&self.well_since, id, back);
            if report.incarnation > incarnation || is_back && report.incarnation == incarnation {
                return Some(Command::NodeSyncing { id, incarnation: report.incarnation });
            }
            let is_ready = member.serving_state == ServingState::Syncing && report.incarnation == incarnation;
            let is_up =
                is_ready && self.has_its_flows(state, id, report) && self.has_all_pool_overrides(state, report, now);
            is_up.then_some(Command::NodeUp { id, incarnation })
        })
    }

    /// Returns whether a node that returns from a partition may have flows that the owners lack. Each pair of agents
    /// reconnects after its own backoff, and a syncing node from the same side would forward these flows too early.
    fn awaits_returning_nodes(&self, state: &ClusterState, now: Time) -> bool {
        let down = state.members.iter().filter(|(_, member)| member.serving_state == ServingState::Down);
        let mut returning = down.map(|(id, _)| *id).filter(|id| !self.suspected_since.contains_key(id));
        returning.any(|id| {
            // A node learns that it was down only when it has caught up with the log.
            let has_caught_up = self.well_since.get(&id).is_some_and(|&at| now - at >= self.timeouts.report);
            !has_caught_up || self.report(id, now).is_none_or(|report| report.is_sending_flows)
        })
    }

    /// Plans the VIPs. It waits while configured nodes are still joining: otherwise the first nodes would get all VIPs
    /// and lose them again soon.
    fn vips(&mut self, view: &PlannerInput<'_>, now: Time) -> Option<Command> {
        let is_member = |id: &NodeId| view.state.is_node(*id);
        if view.vips.initial.values().flatten().all(is_member) {
            self.incomplete_since = None;
        } else if now - *self.incomplete_since.get_or_insert(now) < self.timeouts.down {
            return None;
        }
        let DesiredHolders { weights, initial, pinned } = view.vips;
        let mut weights = weights.clone();
        weights.retain(|id, _| is_member(id));
        let has_same_members = weights == view.state.vip_weights;
        // This runs ten times a second, and there may be thousands of VIPs.
        let is_current = (has_same_members || initial.is_empty())
            && initial.len() == view.state.vips.len()
            && initial.iter().zip(&view.state.vips).all(|((vip, ranks), (known, planned))| {
                vip == known && (!pinned.contains(vip) || ranks.iter().filter(|id| is_member(id)).eq(planned))
            });
        if is_current {
            return None;
        }

        let mut holders = if has_same_members { view.vips.extend(&view.state.vips) } else { initial.clone() };
        holders.values_mut().for_each(|ranks| ranks.retain(is_member));
        Some(Command::PlanVips { holders, weights })
    }

    /// Finds a node that has completed its drain.
    fn draining(&mut self, state: &ClusterState, now: Time) -> Option<Command> {
        for (&id, member) in &state.members {
            let is_idle =
                member.draining && !member.drained && state.watched_node() != Some(id) && state.owns_nothing(id);
            note(&mut self.idle_since, id, is_idle, now);
        }
        self.idle_since.retain(|id, _| state.members.contains_key(id));
        let is_done = |(&id, &since): (&NodeId, &Time)| {
            let has_withdrawn = self.report(id, now).is_some_and(|report| report.has_withdrawn);
            let is_free = has_withdrawn && !state.holds_lease(id);
            (is_free && now - since >= self.timeouts.draining).then_some(Command::CompleteDrain(id))
        };
        self.idle_since.iter().find_map(is_done)
    }
}

/// Remembers since when a condition holds for `id`, or removes it if the condition is false.
fn note<K: Ord>(since: &mut BTreeMap<K, Time>, id: K, holds: bool, now: Time) {
    if holds {
        since.entry(id).or_insert(now);
    } else {
        since.remove(&id);
    }
}
