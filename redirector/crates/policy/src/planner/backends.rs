//! Plans which backends are out, and which pools are in panic mode.
//!
//! A backend is taken out of its pool when it is down on a majority of the nodes. If too few backends would remain, all
//! are used instead (panic mode). The leader decides this for the whole cluster: each node may find few backends down,
//! while together they find many.

use std::collections::{BTreeMap, BTreeSet};

use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::report::Tally;
use super::{NodeReport, Planner, PlannerInput, has_lasted, track_since};
use crate::backend::pool_verdict::{Backend, PoolDecision, evaluate};
use crate::backend::verdict::{BackendVerdict, ServerState};
use crate::state::{ClusterState, Command, FailedBackends, Pool};

/// The verdict on a backend that has recovered and only waits for its return. It must not start panic mode, and
/// [`evaluate`] keeps this verdict out of the threshold.
const AWAITS_RETURN: BackendVerdict = BackendVerdict::NotReady(ServerState::Refusing);

impl Planner {
    /// Returns the nodes that vote on backends: those that are up or syncing, unless known to be unable to report.
    pub(super) fn evaluators(&self, state: &ClusterState, now: Time) -> Vec<NodeId> {
        let mut nodes: Vec<NodeId> =
            state.present_nodes().filter(|id| self.report(*id, now).is_some() || !self.is_away(*id)).collect();

        // Nodes behind a dead switch must not outvote one that still reaches the backends. Nor may they outvote as many
        // live nodes without an agent: panic mode would stop them from passing packets to these.
        let without_agent =
            state.present_nodes().filter(|id| !nodes.contains(id) && !self.suspected_since.contains_key(id));
        if without_agent.count() >= nodes.len() || self.reports_of(&nodes, now).iter().any(|report| !report.abstains) {
            nodes.retain(|id| self.report(*id, now).is_none_or(|report| !report.abstains));
        }
        nodes
    }

    /// Admits the added backends that at least half of the nodes have found healthy.
    pub(super) fn joining(&self, state: &ClusterState, now: Time) -> Option<Command> {
        let evaluators = self.evaluators(state, now);
        let reports = self.reports_of(&evaluators, now);
        let reported: BTreeSet<&String> = reports.iter().flat_map(|report| report.backends.keys()).collect();

        let mut admitted: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for name in reported {
            for backend in state.pools.get(name).into_iter().flat_map(|pool| &pool.joining) {
                if Tally::of(&reports, name, backend).healthy * 2 >= evaluators.len() {
                    admitted.entry(name.clone()).or_default().insert(backend.clone());
                }
            }
        }
        (!admitted.is_empty()).then_some(Command::AdmitBackends(admitted))
    }

    /// Updates the pools in panic mode. If these are unchanged, updates the backends that are out.
    pub(super) fn backends(&mut self, input: &PlannerInput<'_>, now: Time) -> Option<Command> {
        let state = input.state;
        let nodes = self.evaluators(state, now);
        let reporters: Vec<NodeId> = nodes.iter().copied().filter(|id| self.report(*id, now).is_some()).collect();
        // Wait for reports from a majority. A new leader has none yet, and would consider all dead backends healthy.
        if reporters.len() * 2 <= nodes.len() {
            return None;
        }

        if !self.vote_cache.begin_count(input, nodes.len(), reporters) {
            return None;
        }
        let command = self.count_votes(input, &nodes, now)?;
        // The proposal may fail, so count again in the next round.
        self.vote_cache.count_again();
        Some(command)
    }

    fn count_votes(&mut self, input: &PlannerInput<'_>, nodes: &[NodeId], now: Time) -> Option<Command> {
        let state = input.state;
        let reported = self.reports_of(nodes, now).into_iter().flat_map(NodeReport::failing_pools);
        let failing: BTreeSet<String> = reported.cloned().collect();

        let mut changed = BTreeMap::new();
        let mut pools_in_panic = BTreeMap::new();
        for name in self.vote_cache.take_due_pools(state, failing)? {
            let pool = &state.pools[name];
            let (PoolDecision { out, panic_share }, unreachable) = self.decide_pool(input, name, nodes, now);
            if let Some(healthy) = panic_share {
                pools_in_panic.insert(name.clone(), self.panic_share(state, name, healthy));
            } else if awaits_healthy_table(state, name, &out) {
                pools_in_panic.insert(name.clone(), 0);
            }
            if (out != pool.down || unreachable != pool.unreachable) && pool.accepts_change() {
                changed.insert(name.clone(), FailedBackends { down: out, unreachable });
            }
        }

        let backends = (state.config.version, state.managed.clone(), state.resolved.clone());
        if self.cleaned_at != backends {
            self.cleaned_at = backends;
            self.forget_removed_backends(state);
        }
        if pools_in_panic != state.pools_in_panic {
            return Some(Command::SetPanicMode(pools_in_panic));
        }
        (!changed.is_empty()).then_some(Command::SetDownBackends(changed))
    }

    pub(super) fn reports_of(&self, nodes: &[NodeId], now: Time) -> Vec<&NodeReport> {
        nodes.iter().filter_map(|id| self.report(*id, now)).collect()
    }

    /// Counts the votes of `nodes` on each backend of a pool. Also returns the [unreachable](Pool::unreachable) backends.
    fn decide_pool(
        &mut self,
        input: &PlannerInput<'_>,
        name: &str,
        nodes: &[NodeId],
        now: Time,
    ) -> (PoolDecision, BTreeSet<String>) {
        let pool = &input.state.pools[name];
        let reports = self.reports_of(nodes, now);
        let reporters = reports.len();
        let tallies = tallies(&reports, name, pool);
        // A node that abstains still proves that a backend works. Without it, one lossy link could take the backend out.
        let abstainers: Vec<_> = input.state.present_nodes().filter(|id| !nodes.contains(id)).collect();
        let abstainers = self.reports_of(&abstainers, now);
        let objections: Vec<usize> =
            tallies.keys().map(|backend| abstainers.len() - Tally::of(&abstainers, name, backend).unhealthy).collect();

        let is_in_panic = input.state.pools_in_panic.contains_key(name);
        let awaits_role = input.state.awaits_role(name);
        let mut backends = Vec::new();
        let mut unreachable = BTreeSet::new();
        for ((backend, tally), objections) in tallies.iter().zip(objections) {
            // A removed backend is watched only by nodes that may have flows on it.
            let voters = if pool.configured.0.contains_key(backend) { nodes.len() + objections } else { tally.removed };
            let lacks_role = awaits_role && pool.weight(backend) > 0 && tally.healthy * 2 < nodes.len();
            let is_down = tally.unhealthy * 2 > voters || lacks_role;
            let was_out = pool.down.contains(backend);
            // Ignore nodes that have no results yet. Otherwise a restart would make the verdict uncertain, and panic mode
            // would use dead backends.
            let checked = voters.saturating_sub(tally.unchecked);
            let is_unreachable = is_down && tally.unreachable * 2 > checked;
            unreachable.extend(is_unreachable.then(|| backend.clone()));
            let is_known_dead = tally.unreachable > 0 || was_out;
            let is_reached_by_none = is_known_dead && tally.unreachable + tally.unchecked == reporters;
            let verdict = if !is_down && was_out && !is_in_panic {
                AWAITS_RETURN
            } else {
                failure_verdict(tally, checked, is_unreachable || is_reached_by_none)
            };

            let is_stable = self.record_verdict(name, backend, is_down, now);
            let is_out = if is_stable {
                was_out && needs_first_step(input, name, backend)
            } else {
                // In panic mode, any backend may have been down, so the delay applies to all.
                is_down || was_out || is_in_panic
            };
            // A recovered backend returns after a delay although no vote changes, so keep counting.
            if is_out && !is_down {
                self.vote_cache.count_again();
            }
            let verdict = if is_out { verdict } else { BackendVerdict::Up };
            backends.push(Backend { name: backend, weight: pool.weight(backend), verdict });
        }
        (evaluate(backends, input.times.panics.get(name).copied().unwrap_or(0)), unreachable)
    }

    /// Returns the healthy share to commit for a pool in panic mode. 0 makes its backup serve.
    fn panic_share(&self, state: &ClusterState, name: &str, healthy: u8) -> u8 {
        let pool = &state.pools[name];
        let mut active = pool.configured.0.keys().filter(|backend| pool.weight(backend) > 0);
        if active.all(|backend| self.dead.contains(&(name.to_owned(), backend.clone()))) {
            return 0;
        }
        match state.pools_in_panic.get(name) {
            // Keep the committed share. A new leader does not know the true one yet, and each update would cost a
            // commit.
            Some(&committed @ 1..) => committed,
            _ => healthy,
        }
    }

    fn forget_removed_backends(&mut self, state: &ClusterState) {
        self.dead.retain(|(name, backend)| {
            state.pools.get(name).is_some_and(|pool| pool.configured.0.contains_key(backend))
        });
        // The keys are sorted by pool, so each pool is looked up only once.
        let mut last = (String::new(), None);
        self.alive_since.retain(|(name, backend), _| {
            if last.0 != *name {
                last = (name.clone(), state.pools.get(name));
            }
            last.1.is_some_and(|pool| pool.configured.0.contains_key(backend))
        });
        self.vote_cache.forget_removed_pools(state);
    }

    /// Records the majority's verdict on a backend. Returns whether it has been alive for long enough to come back.
    fn record_verdict(&mut self, name: &str, backend: &str, is_down: bool, now: Time) -> bool {
        let key = (name.to_owned(), backend.to_owned());
        track_since(&mut self.alive_since, key.clone(), !is_down, now);
        if is_down {
            self.dead.insert(key);
            return false;
        }
        self.dead.remove(&key);
        has_lasted(&self.alive_since, &key, self.timeouts.back, now)
    }
}

/// Returns how a backend has failed. `checked` is the number of voting nodes whose checks have a result.
fn failure_verdict(tally: &Tally, checked: usize, is_unreachable: bool) -> BackendVerdict {
    if tally.refusing * 2 > checked {
        BackendVerdict::NotReady(ServerState::Refusing)
    } else if is_unreachable {
        if tally.filtered > 0 { BackendVerdict::NotReady(ServerState::Filtered) } else { BackendVerdict::Down }
    } else {
        BackendVerdict::NotReady(ServerState::Stalled)
    }
}

/// Returns whether a pool has a healthy backend again, while its table still names those that are `out`. They would get
/// clients if the pool stopped rejecting them, or left its backup.
fn awaits_healthy_table(state: &ClusterState, name: &str, out: &BTreeSet<String>) -> bool {
    state.pools_in_panic.get(name) == Some(&0) && state.pools[name].unreferenced(out.iter()).count() < out.len()
}

/// Returns whether a recovered backend must stay out until the first step of its slow start is committed.
fn needs_first_step(input: &PlannerInput<'_>, name: &str, backend: &str) -> bool {
    input.state.pools[name].configured.0.contains_key(backend)
        && input.times.slow_starts.contains_key(name)
        && !input.state.slow_start.get(name).is_some_and(|steps| steps.contains_key(backend))
}

/// Returns the votes on the configured backends of a pool, and on the removed ones that still matter.
fn tallies(reports: &[&NodeReport], name: &str, pool: &Pool) -> BTreeMap<String, Tally> {
    let reported = reports.iter().filter_map(|report| report.backends.get(name)).flatten();
    let removed = reported.filter(|(_, report)| report.is_removed).map(|(backend, _)| backend);
    let watched = pool.configured.0.keys().chain(removed).chain(&pool.down);
    watched.map(|backend| (backend.clone(), Tally::of(reports, name, backend))).collect()
}
