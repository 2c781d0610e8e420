//! Plans the failover in pools with `one_active`, where only one backend gets traffic, such as a database's primary.
//!
//! ```text
//! serving A ─ A is down on most nodes, or drained ─► stopped ─ no node sends to A, B is healthy ─► serving B
//! ```
//!
//! A switch takes two commits, so that no two nodes serve different backends at the same time. The pool of a standby
//! group follows its [lease](crate::lease) instead.
//!
//! B must pass all its checks on half of the nodes. The leader also replaces an A that fails only some services, if B
//! serves more.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use redirector_config::{Objects, PoolConfig};
use redirector_types::time::Time;

use super::report::Tally;
use super::{NodeReport, Planner};
use crate::state::{ActiveStep, ClusterState, Command, LogIndex, OneActive, Pool};

/// A switch waits this long for nodes that do not confirm the stop. A node without a quorum has fenced all backends
/// after 3.05 s: 1.3 s to miss its leader, 0.75 s until consensus has stalled, and 1 s until it acts.
const FENCE_TIME: Duration = Duration::from_secs(5);

/// How long a healthy backend waits for the first check results of the backends that are preferred to it.
const CHECK_TIME: Duration = Duration::from_secs(10);

/// The pools with `one_active`.
#[derive(Default)]
pub(super) struct OneActivePools {
    /// The configuration that `pools` were filtered from. They are cached, since it may have thousands of other pools.
    objects: Arc<Objects>,
    pools: Vec<Arc<PoolConfig>>,
    /// By pool: the log index of its last step, and when this planner learned of it.
    stepped_at: BTreeMap<String, (LogIndex, Time)>,
    /// Since when this leader has found each pool without an active backend. Changes of its backends are steps too, and
    /// must not restart [`FENCE_TIME`].
    pub(super) stopped_at: BTreeMap<String, Time>,
}

impl OneActivePools {
    /// Returns each pool with the time since its last step.
    fn refresh<'a>(&mut self, state: &'a ClusterState, now: Time) -> Vec<(Arc<PoolConfig>, &'a Pool, Duration)> {
        let objects = &state.config.content.objects;
        if !Arc::ptr_eq(&self.objects, objects) {
            self.objects = objects.clone();
            self.pools =
                objects.pools().iter().filter(|pool| pool.one_active && pool.group.is_none()).cloned().collect();
            self.stepped_at.retain(|name, _| state.pools.contains_key(name));
        }
        let stopped_at = std::mem::take(&mut self.stopped_at);
        let mut all = Vec::new();
        for config in &self.pools {
            let Some(pool) = state.pools.get(&config.name) else { continue };
            let step = self.stepped_at.entry(config.name.clone()).or_insert((pool.since, now));
            if step.0 != pool.since {
                *step = (pool.since, now);
            }
            if pool.active().is_none() {
                self.stopped_at.insert(config.name.clone(), stopped_at.get(&config.name).copied().unwrap_or(now));
            }
            all.push((config.clone(), &**pool, now - step.1));
        }
        all
    }
}

/// What the nodes report about the backends of one pool.
struct Votes<'a> {
    pool: &'a str,
    reports: &'a [&'a NodeReport],
    /// Number of the nodes that may vote, including those without a report.
    evaluators: usize,
}

impl Votes<'_> {
    fn is_down(&self, backend: &str) -> bool {
        Tally::of(self.reports, self.pool, backend).unhealthy * 2 > self.evaluators
    }

    /// A backend without results is not healthy: it may be a replica.
    fn is_healthy(&self, backend: &str) -> bool {
        Tally::of(self.reports, self.pool, backend).healthy * 2 >= self.evaluators.max(1)
    }
}

impl Planner {
    /// Plans the next step of each pool with `one_active`.
    pub(super) fn active_backends(&mut self, state: &ClusterState, now: Time) -> Option<Command> {
        let pools = self.one_active.refresh(state, now);
        if pools.is_empty() {
            return None;
        }
        let evaluators = self.evaluators(state, now);
        let reports = self.reports_of(&evaluators, now);
        let all_reports: Vec<&NodeReport> = state.present_nodes().filter_map(|id| self.report(id, now)).collect();

        let mut steps = Vec::new();
        for (config, pool, waited) in pools {
            let votes = Votes { pool: &config.name, reports: &reports, evaluators: evaluators.len() };
            // A node that abstains still proves that a backend works. Without it, one lossy link could cause a switch.
            let all_votes = Votes { reports: &all_reports, evaluators: all_reports.len(), ..votes };
            let last = match &pool.one_active {
                Some(OneActive::Stopped(last)) => Some(last),
                _ => None,
            };
            let is_fenced = self.one_active.stopped_at.get(&config.name).is_some_and(|&at| now - at >= FENCE_TIME);
            let next = match pool.active() {
                Some(active) if all_votes.is_healthy(active) => None,
                Some(active) => votes.is_down(active).then(|| OneActive::Stopped(active.clone())),
                // A different backend may start only when no node can still send to the last one.
                None => first_healthy(&config, pool, last, &votes, waited)
                    .filter(|next| last == Some(next) || is_fenced || self.have_all_installed(state, pool.since, now))
                    .map(OneActive::Serving),
            };
            steps.extend(next.map(|next| ActiveStep { pool: config.name.clone(), since: pool.since, next }));
        }
        // A drain may stop the next backend before the next round, and that stop needs its own wait.
        for step in &steps {
            self.one_active.stopped_at.remove(&step.pool);
        }
        (!steps.is_empty()).then_some(Command::SetActive(steps))
    }
}

/// Returns the backend to start: the `last` active one if it is healthy, or else the first healthy one in the
/// configuration.
fn first_healthy(
    config: &PoolConfig,
    pool: &Pool,
    last: Option<&String>,
    votes: &Votes<'_>,
    waited: Duration,
) -> Option<String> {
    // A preferred backend may still wait for its address from DNS.
    let has_unresolved = config.backends.iter().any(|backend| !pool.configured.0.contains_key(&backend.name));
    if last.is_none() && waited < CHECK_TIME && has_unresolved {
        return None;
    }
    let in_file = config.backends.iter().map(|backend| &backend.name);
    // Backends from DNS are not in the file.
    let in_order = last.into_iter().chain(in_file).chain(pool.configured.0.keys());
    for backend in in_order.filter(|backend| pool.weight(backend) > 0) {
        if votes.is_healthy(backend) {
            return Some(backend.clone());
        }
        if !votes.is_down(backend) && waited < CHECK_TIME {
            return None;
        }
    }
    None
}
