//! Adds time to the results of the checks: how long a backend has failed, and whether the fault may be this node's own.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use redirector_types::time::Time;

use super::catalog::{AdminState, BackendId, Catalog, Location, PoolSpec, ServiceId};
use super::down_cause::DownCause;
use super::overlay::{ClosedServices, Overlay};
use super::trust::{Contact, Trust, Voters};

/// After this time, a new agent has the first results of its checks, and has met the quorum if there is one.
const FIRST_CHECKS: Duration = Duration::from_secs(2);

/// How long a backend must be unreachable until `on_down = "auto"` resets its connections. TCP survives a shorter
/// outage, such as the failover of a switch, and a client should not wait longer for a dead host.
const RESET_AFTER: Duration = Duration::from_secs(5);

/// After a fault of this node, its paths recover within this time of each other.
const RECOVERY: Duration = Duration::from_millis(700);

/// After this node has reached no backend, its paths may wait out their hold-downs for so long.
const READMISSION: Duration = Duration::from_secs(10);

/// After the return of a quorum, a restarted peer has checked the backends, and the votes are committed, within this time.
const FIRST_VERDICT: Duration = Duration::from_secs(3);

/// Least time for which the active backend may fail a service that another one would serve.
const DEGRADED_PATIENCE: Duration = Duration::from_secs(2);

/// What this node's checks say about its backends. Most healthy backends have no entry.
#[derive(Clone, Debug, Default)]
pub struct CheckResults {
    /// The backends without a working path.
    pub failed: BTreeMap<BackendId, DownCause>,
    /// Those of them whose probe has failed.
    pub failed_probes: BTreeSet<BackendId>,
    /// The [awaited](super::BackendPolicy::awaited) backends that have passed all their checks.
    pub verified: BTreeSet<BackendId>,
    /// The services that fail on backends with a working path.
    pub closed: ClosedServices,
    /// The backends that pass their checks, but fail clients: the passive check has ejected them, or their nodes have given
    /// their traffic up because of their links.
    pub behind_faulty_links: BTreeSet<BackendId>,
    /// The backends that have stopped answering large pings. That is weak evidence, since a firewall rule looks the same.
    pub without_large_pings: BTreeSet<BackendId>,
    /// Whether this node has given its traffic up. Its timeouts then say nothing about the backends.
    pub has_link_fault: bool,
    /// Whether all its peers lose far more frames than this node.
    pub has_only_lossier_peers: bool,
    /// Whether checks time out, and nothing responds on any path.
    pub is_isolated: bool,
    /// Whether a host has timed out, and no other one has responded since. An isolation begins like this.
    pub has_unconfirmed_timeout: bool,
}

/// What this node knows about its place in the cluster.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClusterView {
    /// Whether it is part of a quorum that can commit.
    pub has_quorum: bool,
    /// Whether its committed state is as new as its maps. After a restart, its log may lack the last change.
    pub is_current: bool,
    /// Whether its Maglev tables are still those of an earlier state. After an isolation, that lasts for seconds.
    pub has_old_tables: bool,
    /// What heartbeats say about the other voters. `None` without a committed state.
    pub voters: Option<Voters>,
}

/// Why and since when a backend has no working path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The present cause.
    pub cause: DownCause,
    /// The cause as it counts for open connections: a short timeout is uncertain.
    pub lasting_cause: DownCause,
    /// When the last path failed.
    pub since: Time,
    /// When the cause last changed.
    pub cause_since: Time,
}

/// The input of a decision, besides catalog and committed state. Equal findings give equal decisions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Findings {
    /// Shared with the findings before if they are equal, since thousands of backends may be dead for days.
    pub(super) failures: Arc<BTreeMap<BackendId, Failure>>,
    /// Failed backends of pools with `one_active`, whose probe still has patience.
    pub(super) tolerated: BTreeSet<BackendId>,
    /// Backends of such pools that have failed a service for too long, while another one would serve it and all others.
    pub(super) degraded: BTreeSet<BackendId>,
    pub(super) verified: BTreeSet<BackendId>,
    pub(super) closed: ClosedServices,
    /// Whether this node decides by its own checks, since it has no quorum, or the quorum has had no time to decide.
    pub(super) is_alone: bool,
    /// Whether the failures may all be this node's own fault.
    pub(super) abstains: bool,
    /// Whether this node has just reached a first backend again, and the others may follow.
    pub(super) is_recovering: bool,
    /// Whether the failures may be those that an earlier agent has left, without their causes.
    pub(super) is_starting: bool,
    pub(super) is_current: bool,
    pub(super) trust: Trust,
}

impl Findings {
    pub(super) fn is_closed(&self, backend: BackendId, service: ServiceId) -> bool {
        self.closed.get(&backend).is_some_and(|services| services.contains(&service))
    }
}

/// The memory that turns results into [`Findings`].
#[derive(Debug)]
pub(super) struct CheckHistory {
    started_at: Time,
    /// The services that an earlier agent had found closed.
    adopted: ClosedServices,
    /// Since when this node has had no quorum, although it reaches some backend.
    alone_since: Option<Time>,
    /// The time in which it goes on deciding alone, although the quorum is back.
    grace_period: Range<Time>,
    /// When it last reached no backend at all, or had a faulty link.
    pub(super) isolated_at: Option<Time>,
    /// When it last reached no backend at all.
    reached_nothing_at: Option<Time>,
    pub(super) contact: Contact,
    /// The catalog of the last findings.
    catalog: Arc<Catalog>,
    /// The failed backends of pools with `one_active`, each with the patience of its probe.
    failed_in_one_active: Vec<(BackendId, Duration)>,
    /// Since when a backend of such a pool has failed a service that another one would serve.
    degraded_since: BTreeMap<BackendId, Time>,
    /// The failed backends on peers.
    failed_on_peers: Vec<BackendId>,
}

impl CheckHistory {
    pub(super) fn new(installed: &Overlay, now: Time) -> Self {
        Self {
            started_at: now,
            adopted: installed.closed.clone(),
            alone_since: None,
            grace_period: Range::default(),
            isolated_at: None,
            reached_nothing_at: None,
            contact: Contact::default(),
            catalog: Arc::default(),
            failed_in_one_active: Vec::new(),
            degraded_since: BTreeMap::new(),
            failed_on_peers: Vec::new(),
        }
    }

    /// Returns the findings that follow those `before`.
    pub(super) fn observe(
        &mut self,
        before: &Findings,
        catalog: &Arc<Catalog>,
        checks: &CheckResults,
        cluster: ClusterView,
        now: Time,
    ) -> Findings {
        if let Some(voters) = cluster.voters {
            self.contact.observe(cluster.has_quorum, voters, now);
        }
        if checks.is_isolated || checks.has_link_fault {
            self.isolated_at = Some(now);
        }
        if checks.is_isolated {
            self.reached_nothing_at = Some(now);
        }

        // A node whose own link has failed would take all backends out, and then those that recover last.
        let has_own_fault = self.isolated_at.is_some_and(|at| now < at + RECOVERY);
        let lacks_quorum = !cluster.has_quorum && !self.is_starting(now) && !has_own_fault;
        self.alone_since = lacks_quorum.then(|| self.alone_since.unwrap_or(now));
        if let Some(since) = self.alone_since {
            // Peers with a quorum of their own have decided already. And an election must not suspend rerouting for long.
            let time = if self.contact.is_in_doubt() { Duration::ZERO } else { FIRST_VERDICT.min(now - since) };
            self.grace_period = now..now + time;
        }
        // Otherwise a failed backend would get new flows again, from the return of the quorum until its first commits.
        let is_alone = lacks_quorum || !has_own_fault && self.awaits_verdict(before, now);

        let failures = if Arc::ptr_eq(&self.catalog, catalog) && self.has_same_failures(before, checks, now) {
            before.failures.clone()
        } else {
            self.catalog = catalog.clone();
            Arc::new(self.collect_failures(before, checks, now))
        };

        let mut tolerated = BTreeSet::new();
        for &(id, patience) in &self.failed_in_one_active {
            let Some(failure) = failures.get(&id) else { continue };
            // Without a failed probe, this cause means that the backend responds again and waits out its hold-down.
            let has_patience = now < failure.since + patience
                || failure.cause == DownCause::Unhealthy && before.tolerated.contains(&id);
            if has_patience && !checks.failed_probes.contains(&id) {
                tolerated.insert(id);
            }
        }
        let are_left_from_isolation = self.are_left_from_isolation(&failures, now);
        Findings {
            abstains: checks.has_unconfirmed_timeout || are_left_from_isolation,
            is_recovering: are_left_from_isolation && has_own_fault && !checks.is_isolated && !checks.has_link_fault,
            failures,
            tolerated,
            degraded: self.degraded(catalog, checks, now),
            verified: checks.verified.clone(),
            closed: self.closed(catalog, checks, now),
            is_alone,
            is_starting: self.is_starting(now),
            is_current: cluster.is_current,
            trust: self.contact.trust,
        }
    }

    /// Other pools move single services to other backends. One with `one_active` can only switch as a whole.
    fn degraded(&mut self, catalog: &Catalog, checks: &CheckResults, now: Time) -> BTreeSet<BackendId> {
        let before = std::mem::take(&mut self.degraded_since);
        let mut degraded = BTreeSet::new();
        for (&id, closed) in &checks.closed {
            let Some(pool) = catalog.pool_of(id).filter(|pool| pool.rules.has_one_active) else { continue };
            let can_replace = |other: &BackendId| {
                let has_weight = matches!(catalog.backends[other].admin, AdminState::Active { weight: 1.. });
                let serves_more = checks.closed.get(other).is_none_or(|its| its != closed && its.is_subset(closed));
                has_weight
                    && serves_more
                    && checks.verified.contains(other)
                    && !checks.behind_faulty_links.contains(other)
            };
            if !pool.backends.iter().any(can_replace) {
                continue;
            }
            let since = before.get(&id).copied().unwrap_or(now);
            self.degraded_since.insert(id, since);
            if now - since >= pool.rules.probe_patience.max(DEGRADED_PATIENCE) {
                degraded.insert(id);
            }
        }
        degraded
    }

    fn has_same_failures(&self, before: &Findings, checks: &CheckResults, now: Time) -> bool {
        let mut pairs = before.failures.iter().zip(&checks.failed);
        before.failures.len() == checks.failed.len()
            && pairs.all(|((known, failure), (id, cause))| {
                known == id && self.failure(Some(failure), *cause, now) == *failure
            })
    }

    /// Returns the failures, and notes the few that each step must look at.
    fn collect_failures(
        &mut self,
        before: &Findings,
        checks: &CheckResults,
        now: Time,
    ) -> BTreeMap<BackendId, Failure> {
        self.failed_in_one_active.clear();
        self.failed_on_peers.clear();
        let mut failures = BTreeMap::new();
        for (&id, &cause) in &checks.failed {
            let Some(PoolSpec { rules, .. }) = self.catalog.pool_of(id) else { continue };
            failures.insert(id, self.failure(before.failures.get(&id), cause, now));
            if rules.has_one_active {
                self.failed_in_one_active.push((id, rules.probe_patience));
            }
            if self.catalog.backends[&id].location == Location::Peer {
                self.failed_on_peers.push(id);
            }
        }
        failures
    }

    /// Returns whether any of the failures dates from the time when this node reached no backend.
    fn are_left_from_isolation(&self, failures: &BTreeMap<BackendId, Failure>, now: Time) -> bool {
        let Some(at) = self.reached_nothing_at else { return false };
        now < at + READMISSION && failures.values().any(|failure| failure.since <= at)
    }

    /// Returns whether the committed state may still lack failures from the time without a quorum.
    fn awaits_verdict(&self, before: &Findings, now: Time) -> bool {
        self.grace_period.contains(&now)
            && before.failures.values().any(|failure| failure.since <= self.grace_period.start)
    }

    fn is_starting(&self, now: Time) -> bool {
        now < self.started_at + FIRST_CHECKS
    }

    fn failure(&self, before: Option<&Failure>, cause: DownCause, now: Time) -> Failure {
        let since = before.map_or(now, |before| before.since);
        let cause_since = before.filter(|before| before.cause == cause).map_or(now, |before| before.cause_since);

        // Timeouts say nothing about a backend while this node's own fault may cause them.
        let own_fault_until = self.alone_since.max(self.isolated_at).unwrap_or_default();
        let is_short = now < own_fault_until.max(cause_since) + RESET_AFTER;
        // After a partition, this node gets the connections of its peers before its own checks have recovered.
        let is_in_grace = self.alone_since.is_none() && self.grace_period.contains(&now);
        let is_uncertain = cause == DownCause::Unreachable && (is_short || is_in_grace);
        let lasting_cause = if is_uncertain { DownCause::Uncertain } else { cause };
        Failure { cause, lasting_cause, since, cause_since }
    }

    fn closed(&self, catalog: &Catalog, checks: &CheckResults, now: Time) -> ClosedServices {
        let mut closed = checks.closed.clone();
        // A new agent must not open a service before it has checked it.
        if self.is_starting(now) {
            for (backend, services) in &self.adopted {
                closed.entry(*backend).or_default().extend(services);
            }
        }

        // Clients cannot wait for a commit in two cases. A backend that has died with its node may have taken the quorum
        // along. And a peer with a lossy link votes seconds late, since it blames its own link for the first timeouts.
        let lacks_votes = |id: &&BackendId| {
            checks.has_only_lossier_peers && catalog.pool_of(**id).is_some_and(|pool| !pool.rules.has_one_active)
        };
        for &id in checks.failed.keys().filter(lacks_votes).chain(&self.failed_on_peers) {
            if checks.failed.get(&id) == Some(&DownCause::Unreachable)
                && !checks.has_link_fault
                && let Some(pool) = catalog.pool_of(id)
            {
                closed.entry(id).or_default().extend(&pool.services);
            }
        }

        let is_sound = |id: &BackendId| !checks.behind_faulty_links.contains(id) && !checks.failed.contains_key(id);
        for &id in &checks.behind_faulty_links {
            close_replaceable(&mut closed, id, catalog, checks, is_sound);
        }
        let is_beyond_doubt = |id: &BackendId| is_sound(id) && !checks.without_large_pings.contains(id);
        for &id in &checks.without_large_pings {
            let Some(pool) = catalog.pool_of(id) else { continue };
            // A new firewall rule on one backend after another must not send all clients to the last one.
            let active = pool.backends.iter().filter(|id| catalog.backends[id].admin.is_active());
            if active.clone().filter(|id| is_beyond_doubt(id)).count() * 2 >= active.count() {
                close_replaceable(&mut closed, id, catalog, checks, is_beyond_doubt);
            }
        }
        closed
    }
}

/// Closes each service of a backend that a better one serves too. A pool with `one_active` has no other backend to use.
fn close_replaceable(
    closed: &mut ClosedServices,
    id: BackendId,
    catalog: &Catalog,
    checks: &CheckResults,
    is_better: impl Fn(&BackendId) -> bool,
) {
    let Some(pool) = catalog.pool_of(id).filter(|pool| !pool.rules.has_one_active) else { return };
    for service in &pool.services {
        let is_open = |other: &BackendId| checks.closed.get(other).is_none_or(|all| !all.contains(service));
        let serves = |other: &BackendId| catalog.backends[other].admin.is_active() && is_open(other);
        if pool.backends.iter().any(|other| is_better(other) && serves(other)) {
            closed.entry(id).or_default().insert(*service);
        }
    }
}
