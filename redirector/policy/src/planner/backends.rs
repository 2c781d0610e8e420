//! Plans the states of backends: out or not, panic mode, slow start and drain timeout.
//!
//! A backend is taken out of its pool when it is down on a majority of the nodes. If too few backends would remain, all
//! are used instead (panic mode). The leader decides this for the whole cluster: each node may find few backends down,
//! while together they find many.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use redirector_base::clock::Time;
use redirector_base::node::NodeId;

use super::{NodeReport, Planner, PlannerInput, note};
use crate::backend::down_cause::DownCause;
use crate::backend::pool_verdict::{Backend, PoolDecision, judge};
use crate::state::{ClusterState, Command, DRAIN_PARTS, MigrationPhase, Pool, WARMTH};

impl Planner {
    /// Returns the nodes that have a say about backends: the present ones, unless they are known to be unable to report.
    pub(super) fn judges(&self, state: &ClusterState, now: Time) -> Vec<NodeId> {
        let is_away = |id: &NodeId| self.suspected_since.contains_key(id) || self.silent_since.contains_key(id);
        let present = state.members.keys().copied().filter(|id| state.is_present(*id));
        present.filter(|id| self.report(*id, now).is_some() || !is_away(id)).collect()
    }

    /// Admits the added backends that at least half of the nodes have found healthy.
    pub(super) fn joining(&self, state: &ClusterState, now: Time) -> Option<Command> {
        let judges = self.judges(state, now);
        let mut votes: BTreeMap<(&String, &String), usize> = BTreeMap::new();
        for (pool, backends) in judges.iter().filter_map(|id| self.report(*id, now)).flat_map(|one| &one.verified) {
            backends.iter().for_each(|backend| *votes.entry((pool, backend)).or_default() += 1);
        }
        let mut admitted: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for ((pool, backend), votes) in votes {
            if votes * 2 >= judges.len() && state.pools.get(pool).is_some_and(|pool| pool.joining.contains(backend)) {
                admitted.entry(pool.clone()).or_default().insert(backend.clone());
            }
        }
        (!admitted.is_empty()).then_some(Command::Admit(admitted))
    }

    /// Updates the pools in panic mode. If these are unchanged, updates the backends that are out.
    pub(super) fn backends(&mut self, view: &PlannerInput<'_>, now: Time) -> Option<Command> {
        let state = view.state;
        let present = self.judges(state, now);
        let fresh: Vec<NodeId> = present.iter().copied().filter(|&id| self.report(id, now).is_some()).collect();
        if fresh.len() * 2 <= present.len() {
            return None;
        }
        let (mut next, mut panicking) = (BTreeMap::new(), BTreeMap::new());
        let reports: Vec<&NodeReport> = fresh.iter().filter_map(|&id| self.report(id, now)).collect();
        let is_same_state = self.checked_at == state.index;
        let has_one_active = |name: &String| state.pools.get(name).is_some_and(|pool| pool.one_active.is_some());
        let has_no_dead = |report: &&NodeReport| report.dead.keys().all(has_one_active);
        if is_same_state && self.are_all_healthy && reports.iter().all(has_no_dead) {
            return None;
        }
        let is_quiet = |name: &String, pool: &Pool| {
            let is_reported = reports.iter().any(|report| report.dead.contains_key(name));
            !is_reported && pool.out.is_empty() && !state.panicking.contains_key(name)
        };
        let balanced = state.pools.iter().filter(|(_, pool)| pool.one_active.is_none());
        let (quiet, busy): (Vec<_>, Vec<_>) = balanced.partition(|(name, pool)| is_quiet(name, pool));
        (self.checked_at, self.are_all_healthy) = (state.index, busy.is_empty());
        // All backends of these pools were alive at the last check, and still are.
        let is_known = |name: &String, pool: &Pool| match self.healthy.get(name) {
            Some(configured) => is_same_state || *configured == pool.configured,
            None => false,
        };
        let new = quiet.iter().filter(|(name, pool)| !is_known(name, pool));
        let new: Vec<_> = new.copied().collect();
        for &(name, pool) in busy.iter().chain(&new) {
            let mut down = BTreeMap::new();
            let removed = fresh.iter().filter_map(|&id| self.report(id, now)?.removed.get(name)).flatten();
            let watched: BTreeSet<String> = pool.configured.0.keys().chain(removed).chain(&pool.out).cloned().collect();
            for backend in &watched {
                let count = |found: fn(&NodeReport) -> &BTreeMap<String, BTreeSet<String>>| {
                    let is_there =
                        |report: &&NodeReport| found(report).get(name).is_some_and(|those| those.contains(backend));
                    fresh.iter().filter_map(|&id| self.report(id, now)).filter(is_there).count()
                };
                // A removed backend is watched only by nodes that may have flows on it.
                let is_configured = pool.configured.0.contains_key(backend);
                let voters = if is_configured { present.len() } else { count(|report| &report.removed) };
                let is_down = count(|report| &report.dead) * 2 > voters;
                // A backend that is back and only waits is no reason for panic mode either.
                let is_back = !is_down && pool.out.contains(backend) && !state.panicking.contains_key(name);
                let cause = if is_back || count(|report| &report.refusing) * 2 > voters {
                    DownCause::Refusing
                } else if count(|report| &report.unreachable) == fresh.len() {
                    DownCause::Silent
                } else {
                    DownCause::Uncertain
                };
                if self.should_be_out(view, name, backend, is_down, now) {
                    down.insert(backend, cause);
                }
            }
            let panic = view.times.panics.get(name).copied().unwrap_or(0);
            let backends =
                watched.iter().map(|name| Backend { name, weight: pool.weight(name), down: down.get(name).copied() });
            let out = match judge(backends, panic) {
                PoolDecision::Out(out) => out,
                PoolDecision::Panic(healthy, useless) => {
                    // Keep the share from the start of panic mode, so that each change of it needs no commit. But 0 means
                    // that the backup pool serves. A new leader does not know yet which backends are healthy.
                    let mut active = pool.configured.0.iter().filter(|(backend, _)| pool.weight(backend) > 0);
                    let are_dead = active.all(|(backend, _)| self.dead.contains(&(name.clone(), backend.clone())));
                    let share = match (are_dead, healthy, state.panicking.get(name).copied()) {
                        (true, ..) => 0,
                        (false, 0, before) => before.unwrap_or(0),
                        (false, _, Some(before @ 1..)) => before,
                        (false, ..) => healthy,
                    };
                    panicking.insert(name.clone(), share);
                    useless
                }
            };
            if out != pool.out && pool.takes_change() {
                next.insert(name.clone(), out);
            }
        }
        busy.iter().for_each(|(name, _)| drop(self.healthy.remove(*name)));
        self.healthy.extend(new.into_iter().map(|(name, pool)| (name.clone(), pool.configured.clone())));
        let backends = (state.config.version, state.resolved.clone());
        if self.cleaned_at != backends {
            self.cleaned_at = backends;
            self.forget_removed_backends(state);
        }
        if panicking != state.panicking {
            return Some(Command::Panic(panicking));
        }
        (!next.is_empty()).then_some(Command::SetOut(next))
    }

    fn forget_removed_backends(&mut self, state: &ClusterState) {
        let is_there = |(name, backend): &(String, String)| {
            state.pools.get(name).is_some_and(|pool| pool.configured.0.contains_key(backend))
        };
        self.dead.retain(is_there);
        // The backends of a pool follow each other, so each pool is looked up once.
        let mut last = (String::new(), None);
        self.alive_since.retain(|(name, backend), _| {
            if last.0 != *name {
                last = (name.clone(), state.pools.get(name));
            }
            last.1.is_some_and(|pool| pool.configured.0.contains_key(backend))
        });
        self.healthy.retain(|name, _| state.pools.contains_key(name));
    }

    /// Returns whether a backend should be out: as soon as a majority of the nodes has found it down, and until it has been
    /// alive for a while.
    fn should_be_out(&mut self, view: &PlannerInput<'_>, name: &str, backend: &str, is_down: bool, now: Time) -> bool {
        let (state, pool) = (view.state, &view.state.pools[name]);
        let key = (name.to_owned(), backend.to_owned());
        note(&mut self.alive_since, key.clone(), !is_down, now);
        let for_long = |since: Option<&Time>, long| since.is_some_and(|&at| now - at >= long);
        if is_down {
            self.dead.insert(key);
            return true;
        }
        self.dead.remove(&key);
        let is_healthy = for_long(self.alive_since.get(&key), self.timeouts.back);
        if !is_healthy {
            // In panic mode no backend is out, but one that was down must be alive for as long before it is healthy.
            return pool.out.contains(backend) || state.panicking.contains_key(name);
        }
        // With slow start, a backend comes back with its first step, which must be committed before.
        let needs_first_step = pool.configured.0.contains_key(backend)
            && view.times.slow_starts.contains_key(name)
            && !state.warming.get(name).is_some_and(|steps| steps.contains_key(backend));
        pool.out.contains(backend) && needs_first_step
    }

    /// Plans slow start: the first step for backends that are out, and the next one for those that are back. A step
    /// follows only after the one before is in force.
    pub(super) fn plan_slow_start(&mut self, view: &PlannerInput<'_>, now: Time) -> Option<Command> {
        let state = view.state;
        if state.warming.is_empty() && view.times.slow_starts.is_empty() {
            self.warm_since.clear();
            return None;
        }
        let is_warming = |(pool, backend): &(String, String)| {
            state.warming.get(pool).is_some_and(|steps| steps.contains_key(backend))
        };
        self.warm_since.retain(|key, _| is_warming(key));
        for (name, pool) in state.pools.iter().filter(|(_, pool)| pool.takes_change()) {
            let before = state.warming.get(name).cloned().unwrap_or_default();
            let Some(duration) = view.times.slow_starts.get(name) else {
                if before.is_empty() {
                    continue;
                }
                return Some(Command::Warm { pool: name.clone(), steps: BTreeMap::new() });
            };
            let mut steps = before.clone();
            for (backend, &step) in &before {
                let since = self.warm_since.entry((name.clone(), backend.clone())).or_insert((step, now));
                // In panic mode a backend that is down is not out. Its slow start does not advance either.
                let is_down = self.dead.contains(&(name.clone(), backend.clone()));
                if is_down || pool.out.contains(backend) || since.0 != step {
                    *since = (step, now);
                } else if pool.phase() != MigrationPhase::Announced && now - since.1 >= *duration / u32::from(WARMTH) {
                    steps.insert(backend.clone(), step + 1);
                }
            }
            let is_configured = |backend: &&String| pool.configured.0.contains_key(*backend);
            steps.extend(pool.out.iter().filter(is_configured).map(|backend| (backend.clone(), 1)));
            steps.retain(|_, step| *step < WARMTH);
            if steps != before {
                return Some(Command::Warm { pool: name.clone(), steps });
            }
        }
        None
    }

    /// Counts the drain time of backends in parts.
    pub(super) fn deadlines(&mut self, view: &PlannerInput<'_>, now: Time) -> Option<Command> {
        let state = view.state;
        if state.drains.is_empty() && view.times.drains.is_empty() && view.times.out.is_empty() {
            self.drained_since.clear();
            return None;
        }
        let drains = |(pool, backend): &(String, String)| {
            view.times.drains.contains_key(pool) && state.pools.get(pool).is_some_and(|pool| pool.drains(backend))
        };
        self.drained_since.retain(|key, _| drains(key));
        let (timed, out) = (&view.times.drains, &view.times.out);
        let may_drain = |name: &String| [timed.contains_key(name), out.contains_key(name)].contains(&true);
        for (name, pool) in state.pools.iter().filter(|(name, _)| may_drain(name) || state.drains.contains_key(*name)) {
            let before = state.drains.get(name).cloned().unwrap_or_default();
            let is_out = |backend: &String| view.times.out.get(name).is_some_and(|out| out.contains(backend));
            let mut parts: BTreeMap<String, u8> =
                pool.configured.0.keys().filter(|name| is_out(name)).map(|name| (name.clone(), DRAIN_PARTS)).collect();
            if let Some(duration) = view.times.drains.get(name) {
                let part = (*duration / u32::from(DRAIN_PARTS)).max(Duration::from_millis(1));
                for backend in pool.configured.0.keys().filter(|backend| pool.drains(backend) && !is_out(backend)) {
                    let passed = before.get(backend).copied().unwrap_or(0);
                    let since = self.drained_since.entry((name.clone(), backend.clone())).or_insert((passed, now));
                    // `since` is the committed count and when it was reached. A smaller count means a new drain.
                    *since = match passed.checked_sub(since.0) {
                        Some(parts) => (passed, since.1 + u32::from(parts) * part),
                        None => (passed, now),
                    };
                    let more = (now - since.1).as_nanos() / part.as_nanos();
                    let passed = passed.saturating_add(u8::try_from(more).unwrap_or(DRAIN_PARTS)).min(DRAIN_PARTS);
                    parts.insert(backend.clone(), passed);
                }
            }
            parts.retain(|_, passed| *passed > 0);
            if parts != before {
                let version = state.config.version;
                return Some(Command::Elapse { pool: name.clone(), version, parts });
            }
        }
        None
    }
}
