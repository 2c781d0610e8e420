//! Interprets check results over time: how long a backend has failed, and whether the fault may be this node's own.
//!
//! [`CheckResults`] are the current state of this node's health checks. The *findings* add their history, and are the
//! input of the decision about each backend. A service is *closed* on a backend if its new flows avoid that backend.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use redirector_types::time::Time;

use super::catalog::{AdminState, BackendId, Catalog, Location, PoolSpec, ServiceId};
use super::overlay::{ClosedServices, Overlay};
use super::trust::{Trust, TrustTracker, Voters};
use super::verdict::BackendVerdict;

/// Time that a new agent needs to get its first check results, and to reach the quorum if there is one.
const STARTUP_TIME: Duration = Duration::from_secs(2);

/// How long a backend must be unreachable until `on_down = "auto"` resets its connections. TCP survives a shorter
/// outage, such as the failover of a switch, and a client should not wait longer for a dead host.
pub(super) const RESET_AFTER: Duration = Duration::from_secs(5);

/// The cluster confirms within this time that a dead backend is unreachable, and takes it out.
pub(super) const EJECTION_TIME: Duration = Duration::from_millis(500);

/// How long the resets take. A pool that fails open passes the backend's packets again afterwards, since the checks may
/// be wrong.
const RESET_TIME: Duration = Duration::from_secs(3);

/// After a fault of this node, its paths recover within this time of each other.
const RECOVERY_SPREAD: Duration = Duration::from_millis(700);

/// After an isolation of this node, its paths may stay in hold-down for this long.
const HOLD_DOWN_TIME: Duration = Duration::from_secs(10);

/// Time that a restored quorum needs to check the backends and to commit its votes.
const FIRST_COMMIT_TIME: Duration = Duration::from_secs(3);

/// Minimum time for which the active backend must fail a service before the pool switches to a backend that serves it.
const DEGRADED_TIME_MIN: Duration = Duration::from_secs(2);

/// What this node's checks say about its backends. Most healthy backends have no entry.
#[derive(Clone, Debug, Default)]
pub struct CheckResults {
    /// The backends without a working path.
    pub failed: BTreeMap<BackendId, BackendVerdict>,
    /// The backends in `failed` whose probe has failed.
    pub failed_probes: BTreeSet<BackendId>,
    /// The backends in `failed` whose L4 checks have failed.
    pub failed_l4_checks: BTreeSet<BackendId>,
    /// The backends whose probe finds them at their limit, and since when.
    pub busy: BTreeMap<BackendId, Time>,
    /// The [awaited](super::BackendPolicy::awaited) backends that have passed all their checks.
    pub verified: BTreeSet<BackendId>,
    /// The services that fail on backends with a working path.
    pub closed: ClosedServices,
    /// The services that fail on backends in `failed`, while others pass their L4 checks there.
    pub closed_on_failed: Vec<(BackendId, ServiceId)>,
    /// The services for which this node's passive check has ejected a backend.
    pub ejected: ClosedServices,
    /// The peers' ejections. This node must not report these, or an ejection would never end.
    pub ejected_by_peers: ClosedServices,
    /// The backends that pass their checks but fail clients, since they run on a node with a faulty link.
    pub behind_faulty_links: BTreeSet<BackendId>,
    /// The backends that have stopped answering large pings. That is weak evidence, since a firewall rule looks the same.
    pub without_large_pings: BTreeSet<BackendId>,
    /// Whether this node's own link is faulty. Its timeouts then say nothing about the backends.
    pub has_link_fault: bool,
    /// Whether all its peers lose far more frames than this node.
    pub has_only_lossier_peers: bool,
    /// Whether checks time out, and nothing responds on any path.
    pub is_isolated: bool,
    /// Whether a host has timed out, and no other host has responded since. This may be the start of an isolation.
    pub has_unconfirmed_timeout: bool,
}

impl CheckResults {
    fn serves_clients(&self, id: &BackendId) -> bool {
        !self.behind_faulty_links.contains(id) && !self.failed.contains_key(id)
    }

    fn passes_everything(&self, id: &BackendId) -> bool {
        self.serves_clients(id) && !self.without_large_pings.contains(id)
    }
}

/// Whether this node has a quorum, and how current its state is.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClusterView {
    /// Whether it is part of a quorum that can commit.
    pub has_quorum: bool,
    /// Whether its committed state is as new as its maps. After a restart, its log may lack the last change.
    pub is_current: bool,
    /// Whether its Maglev tables are still those of an earlier state. After an isolation, that lasts for seconds.
    pub has_old_tables: bool,
    /// Whether it has live peers, and the agents of all of them are stopped.
    pub has_only_stopped_peers: bool,
    /// What heartbeats say about the other voters. `None` without a committed state.
    pub voters: Option<Voters>,
}

/// Why and since when a backend has no working path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The verdict according to the latest checks.
    pub verdict: BackendVerdict,
    /// Whether its host has been unreachable for long enough to reset its connections, and this node is not to blame.
    pub is_dead: bool,
    /// True for a few seconds once it has been unreachable for that long. Unlike `is_dead`, it may also hold if this
    /// node reaches no other host, provided that the cluster confirms the failure.
    pub is_reset_due: bool,
    /// Whether its host has been unreachable for longer than a switch takes to fail over, whoever is to blame.
    pub is_lasting: bool,
    /// Whether the last decision found it unreachable from this node, but not from a majority.
    pub is_unconfirmed: bool,
    /// When the last path failed.
    pub since: Time,
    /// When the verdict last changed, or the cluster's verdict began to agree.
    pub verdict_since: Time,
}

/// The input of a decision, besides catalog and committed state. Equal findings give equal decisions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Findings {
    /// Shared with the previous findings if unchanged, since thousands of backends may be dead for days.
    pub(super) failures: Arc<BTreeMap<BackendId, Failure>>,
    /// Failed backends of pools with `one_active` whose probe has not yet had the time to fail.
    pub(super) tolerated: BTreeSet<BackendId>,
    /// Backends of pools with `one_active` that have failed a service for too long, while another one would serve more.
    pub(super) degraded: BTreeSet<BackendId>,
    pub(super) busy: BTreeSet<BackendId>,
    pub(super) verified: BTreeSet<BackendId>,
    pub(super) closed: ClosedServices,
    /// Whether this node decides by its own checks, since it has no quorum, or the quorum has had no time to decide.
    pub(super) is_alone: bool,
    /// Whether this node withholds its votes, since the failures may all be its own fault.
    pub(super) abstains: bool,
    /// Whether it reaches no backend, and no peer can confirm or refute that.
    pub(super) has_unverifiable_outage: bool,
    /// Whether this node has just reached a first backend again, and the others may follow.
    pub(super) is_recovering: bool,
    /// Whether the agent has just started. Its failures may then be inherited from the maps, without their verdicts.
    pub(super) is_starting: bool,
    pub(super) is_current: bool,
    pub(super) trust: Trust,
}

impl Findings {
    pub(super) fn is_closed(&self, backend: BackendId, service: ServiceId) -> bool {
        self.closed.get(&backend).is_some_and(|services| services.contains(&service))
    }
}

/// The state that is kept between steps to turn [`CheckResults`] into [`Findings`].
#[derive(Debug, Default)]
pub(super) struct CheckHistory {
    started_at: Time,
    /// The services that an earlier agent had found closed.
    adopted: ClosedServices,
    /// Since when this node has had no quorum, although it reaches some backend.
    alone_since: Option<Time>,
    /// The period in which this node still decides alone although the quorum is back.
    grace_period: Range<Time>,
    /// When it last reached no backend at all, or had a faulty link.
    pub(super) isolated_at: Option<Time>,
    /// When it last reached no backend at all.
    reached_nothing_at: Option<Time>,
    /// When it last had a faulty link, or no quorum.
    cut_off_at: Time,
    pub(super) trust_tracker: TrustTracker,
    /// The catalog of the last findings.
    catalog: Arc<Catalog>,
    /// The failed backends of pools with `one_active`, each with the time that its probe takes to fail.
    failed_in_one_active: Vec<(BackendId, Duration)>,
    /// Since when a backend of such a pool has failed a service that another one would serve.
    degraded_since: BTreeMap<BackendId, Time>,
    /// The failed backends on peers.
    failed_on_peers: Vec<BackendId>,
}

impl CheckHistory {
    pub(super) fn new(installed: &Overlay, now: Time) -> Self {
        Self { started_at: now, adopted: installed.closed.clone(), ..Self::default() }
    }

    /// Returns the new findings. `before` are those of the previous step, and `lost_paths` are from its decision.
    pub(super) fn observe(
        &mut self,
        before: &Findings,
        lost_paths: &BTreeSet<BackendId>,
        catalog: &Arc<Catalog>,
        checks: &CheckResults,
        cluster: ClusterView,
        now: Time,
    ) -> Findings {
        if let Some(voters) = cluster.voters {
            self.trust_tracker.observe(cluster.has_quorum, voters, now);
        }
        if checks.is_isolated || checks.has_link_fault {
            self.isolated_at = Some(now);
        }
        if checks.is_isolated {
            self.reached_nothing_at = Some(now);
        }
        if checks.has_link_fault || !cluster.has_quorum {
            self.cut_off_at = now;
        }

        // A node with a failed link must not decide alone. It would take all backends out, and on recovery those whose
        // paths return last.
        let has_own_fault = self.isolated_at.is_some_and(|at| now < at + RECOVERY_SPREAD);
        let lacks_quorum = !cluster.has_quorum && !self.is_starting(now) && !has_own_fault;
        self.alone_since = lacks_quorum.then(|| self.alone_since.unwrap_or(now));
        if let Some(since) = self.alone_since {
            // No grace period if the peers had a quorum, since they have decided already. Otherwise it is no longer
            // than the time without a quorum, so that a short election has a short effect.
            let time =
                if self.trust_tracker.is_in_doubt() { Duration::ZERO } else { FIRST_COMMIT_TIME.min(now - since) };
            self.grace_period = now..now + time;
        }
        // Keep deciding alone until the restored quorum has committed the failures. Otherwise failed backends would get
        // new flows again in between.
        let is_alone = lacks_quorum || (!has_own_fault && self.awaits_commit(before, now));

        let is_same_catalog = Arc::ptr_eq(&self.catalog, catalog);
        let failures = if is_same_catalog && self.has_same_failures(before, lost_paths, checks, now) {
            before.failures.clone()
        } else {
            self.catalog = catalog.clone();
            Arc::new(self.collect_failures(before, lost_paths, checks, now))
        };

        let tolerated = self.tolerated(before, &failures, checks, now);
        let are_left_from_isolation = self.are_left_from_isolation(&failures, now);
        Findings {
            abstains: checks.has_unconfirmed_timeout || are_left_from_isolation,
            has_unverifiable_outage: checks.is_isolated && cluster.has_only_stopped_peers,
            is_recovering: are_left_from_isolation && has_own_fault && !checks.is_isolated && !checks.has_link_fault,
            failures,
            tolerated,
            degraded: self.degraded(catalog, checks, now),
            busy: checks.busy.keys().copied().collect(),
            verified: checks.verified.clone(),
            closed: self.closed(catalog, checks, now),
            is_alone,
            is_starting: self.is_starting(now),
            is_current: cluster.is_current,
            trust: self.trust_tracker.trust,
        }
    }

    fn tolerated(
        &self,
        before: &Findings,
        failures: &BTreeMap<BackendId, Failure>,
        checks: &CheckResults,
        now: Time,
    ) -> BTreeSet<BackendId> {
        let mut tolerated = BTreeSet::new();
        for &(id, probe_time) in &self.failed_in_one_active {
            let Some(failure) = failures.get(&id) else { continue };
            // A backend that responds again, and has failed no probe, only waits out its hold-down. It stays tolerated.
            let is_too_early = now < failure.since + probe_time
                || (failure.verdict.does_server_respond() && before.tolerated.contains(&id));
            if is_too_early && !checks.failed_probes.contains(&id) {
                tolerated.insert(id);
            }
        }
        tolerated
    }

    /// Returns the [degraded](Findings::degraded) backends. Other pools move single services to other backends, but a
    /// pool with `one_active` can only switch as a whole.
    fn degraded(&mut self, catalog: &Catalog, checks: &CheckResults, now: Time) -> BTreeSet<BackendId> {
        let before = std::mem::take(&mut self.degraded_since);
        let mut degraded = BTreeSet::new();
        for (&id, closed) in &checks.closed {
            let Some(pool) = catalog.pool_of(id).filter(|pool| pool.rules.has_one_active) else { continue };
            let has_replacement = pool.backends.iter().any(|other| {
                let has_weight = matches!(catalog.backends[other].admin, AdminState::Active { weight: 1.. });
                let serves_more = checks.closed.get(other).is_none_or(|its| its != closed && its.is_subset(closed));
                has_weight
                    && serves_more
                    && checks.verified.contains(other)
                    && !checks.busy.contains_key(other)
                    && !checks.behind_faulty_links.contains(other)
            });
            if !has_replacement {
                continue;
            }
            let since = before.get(&id).copied().unwrap_or(now);
            self.degraded_since.insert(id, since);
            if now - since >= pool.rules.probe_patience.max(DEGRADED_TIME_MIN) {
                degraded.insert(id);
            }
        }
        degraded
    }

    fn has_same_failures(
        &self,
        before: &Findings,
        lost_paths: &BTreeSet<BackendId>,
        checks: &CheckResults,
        now: Time,
    ) -> bool {
        let mut pairs = before.failures.iter().zip(&checks.failed);
        before.failures.len() == checks.failed.len()
            && pairs.all(|((known, failure), (id, verdict))| {
                known == id && self.failure(Some(failure), *verdict, lost_paths.contains(id), now) == *failure
            })
    }

    /// Returns the failures, and indexes those in pools with `one_active` and on peers, which each step looks at.
    fn collect_failures(
        &mut self,
        before: &Findings,
        lost_paths: &BTreeSet<BackendId>,
        checks: &CheckResults,
        now: Time,
    ) -> BTreeMap<BackendId, Failure> {
        self.failed_in_one_active.clear();
        self.failed_on_peers.clear();
        let mut failures = BTreeMap::new();
        for (&id, &verdict) in &checks.failed {
            let Some(PoolSpec { rules, .. }) = self.catalog.pool_of(id) else { continue };
            failures.insert(id, self.failure(before.failures.get(&id), verdict, lost_paths.contains(&id), now));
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
        now < at + HOLD_DOWN_TIME && failures.values().any(|failure| failure.since <= at)
    }

    /// Returns whether the committed state may still lack failures from the time without a quorum.
    fn awaits_commit(&self, before: &Findings, now: Time) -> bool {
        self.grace_period.contains(&now)
            && before.failures.values().any(|failure| failure.since <= self.grace_period.start)
    }

    fn is_starting(&self, now: Time) -> bool {
        now < self.started_at + STARTUP_TIME
    }

    fn failure(&self, before: Option<&Failure>, verdict: BackendVerdict, is_unconfirmed: bool, now: Time) -> Failure {
        let since = before.map_or(now, |before| before.since);
        let mut verdict_since =
            before.filter(|before| before.verdict == verdict).map_or(now, |before| before.verdict_since);
        // Count from the cluster's verdict. Otherwise a node that lost its path long ago would reset connections at
        // a short outage.
        if !is_unconfirmed && before.is_some_and(|before| before.is_unconfirmed) {
            verdict_since = verdict_since.max(now - EJECTION_TIME);
        }
        let is_down = verdict == BackendVerdict::Down && !is_unconfirmed;

        // Timeouts say nothing about a backend while this node's own fault may cause them.
        let own_fault_until = self.alone_since.max(self.isolated_at).unwrap_or_default();
        let is_short = now < own_fault_until.max(verdict_since) + RESET_AFTER;
        // After a partition, this node gets the connections of its peers before its own checks have recovered.
        let is_in_grace = self.alone_since.is_none() && self.grace_period.contains(&now);
        let is_dead = is_down && !is_short && !is_in_grace;

        // The cluster's verdict confirms a timeout only if it is about this failure, and not about an earlier one.
        let can_be_confirmed = is_down && self.cut_off_at < since && verdict_since < since + RESET_AFTER;
        let is_reset_due =
            (is_dead || can_be_confirmed) && (RESET_AFTER..RESET_AFTER + RESET_TIME).contains(&(now - verdict_since));
        let is_lasting = is_down && now >= verdict_since + RESET_AFTER;
        Failure { verdict, is_dead, is_reset_due, is_lasting, is_unconfirmed, since, verdict_since }
    }

    /// Returns the services whose new flows must avoid a backend.
    fn closed(&self, catalog: &Catalog, checks: &CheckResults, now: Time) -> ClosedServices {
        let mut closed = checks.closed.clone();
        // Panic mode uses a backend that fails its probe, and must not send clients to its closed ports.
        for &(backend, service) in &checks.closed_on_failed {
            closed.entry(backend).or_default().insert(service);
        }
        // A new agent must not open a service before it has checked it.
        if self.is_starting(now) {
            for (backend, services) in &self.adopted {
                closed.entry(*backend).or_default().extend(services);
            }
        }

        for id in self.failed_before_commit(catalog, checks) {
            if let Some(pool) = catalog.pool_of(id) {
                closed.entry(id).or_default().extend(&pool.services);
            }
        }

        for &id in &checks.behind_faulty_links {
            close_replaceable(&mut closed, id, catalog, checks, CheckResults::serves_clients);
        }
        for &id in &checks.without_large_pings {
            let Some(pool) = catalog.pool_of(id) else { continue };
            // Act only while half of the pool still answers large pings. A firewall rule that is rolled out to one
            // backend after another must not send all clients to the last one.
            let active = pool.backends.iter().filter(|id| catalog.backends[id].admin.is_active());
            if active.clone().filter(|id| checks.passes_everything(id)).count() * 2 >= active.count() {
                close_replaceable(&mut closed, id, catalog, checks, CheckResults::passes_everything);
            }
        }
        closed
    }

    /// Returns the failed backends that this node avoids at once, since a commit would come too late.
    fn failed_before_commit(&self, catalog: &Catalog, checks: &CheckResults) -> Vec<BackendId> {
        if checks.has_link_fault {
            return Vec::new();
        }
        // The death of a backend's node may also have ended the quorum.
        let mut failed = self.failed_on_peers.clone();
        failed.retain(|id| checks.failed.get(id).is_some_and(|verdict| verdict.is_unreachable()));

        // Lossy links delay the peers' checks, their votes and the commit by seconds.
        if checks.has_only_lossier_peers {
            for (&id, verdict) in &checks.failed {
                let may_switch = catalog.pool_of(id).is_some_and(|pool| !pool.rules.has_one_active);
                failed.extend((may_switch && (verdict.is_unreachable() || verdict.is_refusal())).then_some(id));
            }
        }
        failed
    }
}

/// Closes each service of a backend that a better one serves too. A pool with `one_active` has no other backend to use.
fn close_replaceable(
    closed: &mut ClosedServices,
    id: BackendId,
    catalog: &Catalog,
    checks: &CheckResults,
    is_better: fn(&CheckResults, &BackendId) -> bool,
) {
    let Some(pool) = catalog.pool_of(id).filter(|pool| !pool.rules.has_one_active) else { return };
    for service in &pool.services {
        let mut better =
            pool.backends.iter().filter(|id| is_better(checks, id) && catalog.backends[id].admin.is_active());
        if better.any(|other| checks.closed.get(other).is_none_or(|services| !services.contains(service))) {
            closed.entry(id).or_default().insert(*service);
        }
    }
}
