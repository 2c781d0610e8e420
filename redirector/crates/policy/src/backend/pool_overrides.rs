//! Decides which services have a [`PoolOverride`], which sends new flows elsewhere than the pool's Maglev table does.
//!
//! | cause | new flows go to |
//! |---|---|
//! | the service has got another pool | that pool |
//! | it has got or lost a scheduler | the backends that the new scheduler chooses |
//! | it has a canary | the canary's pool, for some of them |
//! | no backend of its pool serves it | the backup |
//! | it is closed on some backends, while other services work there | the other backends |
//! | some backends are busy, and others are up | the backends that are up, also those of the backup |
//! | a backend on another node is unreachable | the other backends |
//! | backends are down, and there is no quorum to change the Maglev table | the other backends |
//!
//! A node starts an override at once, and reports it. The leader then makes all nodes track the service's flows, until
//! no node has a cause left, nor a *displaced* flow: a flow on another backend than its Maglev entry names.
//!
//! An unreachable backend on another node cannot wait for a commit, because the leader or the quorum may have died with
//! that node.

use std::collections::{BTreeMap, BTreeSet};

use redirector_ebpf::tables::service::SUBSTITUTES;
use redirector_ebpf::tables::{BackendState, PoolOverride};
use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::catalog::{AdminState, BackendId, Catalog, PoolId, ServiceId, ServiceSpec};
use super::decision::Decision;
use super::findings::Findings;
use super::overlay::Overlay;
use super::record::{PoolMode, Rotation};
use super::verdict::BackendVerdict;
use crate::maglev;
use crate::state::{ClusterState, Member};

/// The pool overrides of this node, from their cause to their end.
#[derive(Debug, Default)]
pub(super) struct OverrideTracker {
    progress: BTreeMap<ServiceId, OverrideProgress>,
    members: BTreeMap<NodeId, Member>,
}

/// How near an override is to its end.
#[derive(Debug)]
struct OverrideProgress {
    /// The pool that has the untracked flows.
    previous: PoolId,
    /// The configured pool.
    own: PoolId,
    /// Whether new flows still go elsewhere than the configured pool's Maglev table says.
    has_cause: bool,
    /// Whether the cluster has committed the override. If so, only the cluster may end it.
    is_committed: bool,
    /// Whether the service has lost a scheduler, and keeps its shared slot until the override ends.
    was_scheduled: bool,
    /// Since when there has been neither a cause nor a displaced flow.
    quiet_since: Option<Time>,
    can_end: bool,
}

/// Where the new flows of a service go.
#[derive(Default)]
struct NewFlowTarget {
    is_on_backup: bool,
    /// The backends that the service avoids.
    closed: BTreeSet<BackendId>,
    /// The backends to use instead of those in the Maglev table. Empty if the table is right.
    substitutes: Vec<maglev::Member>,
}

impl OverrideTracker {
    /// Replaces the pool overrides, closed services and serving backups of an overlay.
    pub(super) fn plan(
        &mut self,
        catalog: &Catalog,
        state: &ClusterState,
        decision: &Decision,
        findings: &Findings,
        overlay: &mut Overlay,
    ) {
        let installed = std::mem::take(&mut overlay.pool_overrides);
        let progress_before = std::mem::take(&mut self.progress);
        overlay.closed.clear();
        overlay.on_backup.clear();
        // A change of members restarts the wait: a node that has left or lost its maps may have been the only one that
        // knew an old flow.
        let has_same_members = std::mem::replace(&mut self.members, state.members.clone()) == state.members;
        let mut closed_backends = closed_by_service(findings);
        let busy_pools: BTreeSet<PoolId> =
            findings.busy.iter().filter_map(|id| catalog.backends.get(id)?.pool).collect();

        for (&id, service) in &catalog.services {
            let mut closed = closed_backends.remove(&id).unwrap_or_default();
            // Closing a service moves its open UDP flows, and a busy backend must keep them.
            if service.is_tcp {
                let pools = [service.pool].into_iter().chain(catalog.pools[&service.pool].backup);
                for pool in pools.filter(|pool| busy_pools.contains(pool)) {
                    close_busy(catalog, decision, pool, &mut closed);
                }
            }
            let choice = choose(catalog, decision, service.pool, closed);
            let before = progress_before.get(&id);
            let mut progress = OverrideProgress::new(catalog, state, service, &choice, installed.get(&id));
            // Keep an override until it is committed, even if its cause is over. Its flows must stay tracked.
            let awaits_commit = installed.contains_key(&id) && before.is_none_or(|before| !before.is_committed);
            if !progress.is_needed() && !awaits_commit {
                continue;
            }
            if let Some(before) = before.filter(|_| has_same_members) {
                progress.resume(before);
            }

            // A node that has booted since the change would otherwise look for the flows at other owners than its peers.
            if state.previous_pools.get(&service.name).is_some_and(|committed| committed.was_scheduled) {
                overlay.scheduled.insert(id);
            }
            progress.was_scheduled = !service.is_scheduled && overlay.scheduled.contains(&id);

            let backup = catalog.pools[&service.pool].backup.filter(|backup| *backup != progress.previous);
            let next = PoolOverride {
                previous_pool: progress.previous.0,
                backup_pool: backup.map_or(0, |backup| backup.0),
                substitutes: maglev::build(&choice.substitutes, SUBSTITUTES).try_into().unwrap_or_default(),
                ..installed.get(&id).copied().unwrap_or_default()
            };
            overlay.pool_overrides.insert(id, next);
            overlay.on_backup.extend(choice.is_on_backup.then_some(id));
            for backend in choice.closed {
                overlay.closed.entry(backend).or_default().insert(id);
            }
            self.progress.insert(id, progress);
        }
        overlay.update_scheduled(catalog);
    }

    /// See [`BackendPolicy::handle_scan`](super::BackendPolicy::handle_scan).
    pub(super) fn handle_scan(
        &mut self,
        catalog: &Catalog,
        in_place: &BTreeSet<ServiceId>,
        is_incomplete: bool,
        now: Time,
    ) {
        for (service, progress) in &mut self.progress {
            let Some(pool) = catalog.pools.get(&progress.previous) else { continue };
            let Some(spec) = catalog.services.get(service) else { continue };
            let rules = pool.rules.with_service(spec);
            // Only a pool that the service has left can have flows that no node knows.
            let has_moved = progress.previous != progress.own;
            let wait = if has_moved { rules.migration_time() } else { rules.settle };
            let may_miss_flows = has_moved && is_incomplete;

            let is_quiet = !progress.has_cause && !may_miss_flows && in_place.contains(service);
            progress.quiet_since = is_quiet.then(|| progress.quiet_since.unwrap_or(now));
            progress.can_end = progress.quiet_since.is_some_and(|since| now >= since + wait);
        }
    }

    /// Returns the names of the services with an override, and whether this node could end each.
    pub(super) fn report(&self, catalog: &Catalog) -> BTreeMap<String, bool> {
        let all = self.progress.iter();
        all.filter_map(|(id, progress)| Some((catalog.services.get(id)?.name.clone(), progress.can_end))).collect()
    }

    /// Returns the names of the services that have lost a scheduler during their override.
    pub(super) fn formerly_scheduled(&self, catalog: &Catalog) -> BTreeSet<String> {
        let scheduled = self.progress.iter().filter(|(_, progress)| progress.was_scheduled);
        scheduled.filter_map(|(id, _)| Some(catalog.services.get(id)?.name.clone())).collect()
    }
}

impl OverrideProgress {
    fn new(
        catalog: &Catalog,
        state: &ClusterState,
        service: &ServiceSpec,
        choice: &NewFlowTarget,
        installed: Option<&PoolOverride>,
    ) -> Self {
        let committed = state.previous_pools.get(&service.name);
        let previous = match committed {
            Some(committed) if committed.pool == catalog.pools[&service.pool].name => Some(service.pool),
            Some(committed) => catalog.pool_id(&committed.pool),
            None => None,
        };
        // If the state and the catalog are a version apart and name the pool differently, keep what the maps have.
        let previous = previous.or(installed.map(|installed| PoolId(installed.previous_pool)));
        Self {
            previous: previous.unwrap_or(service.pool),
            own: service.pool,
            has_cause: choice.is_on_backup || !choice.substitutes.is_empty() || service.canary.is_some(),
            is_committed: committed.map_or(installed.is_some(), |committed| committed.has_override),
            was_scheduled: false,
            quiet_since: None,
            can_end: false,
        }
    }

    fn is_needed(&self) -> bool {
        self.has_cause || self.previous != self.own || self.is_committed
    }

    /// Continues the wait for the end, unless flows may have been displaced again.
    fn resume(&mut self, before: &Self) {
        if !self.has_cause && self.previous == before.previous && self.own == before.own {
            self.quiet_since = before.quiet_since;
            self.can_end = before.can_end;
        }
    }
}

/// Returns the backends on which each service is closed.
fn closed_by_service(findings: &Findings) -> BTreeMap<ServiceId, BTreeSet<BackendId>> {
    let mut backends: BTreeMap<ServiceId, BTreeSet<BackendId>> = BTreeMap::new();
    for (&backend, services) in &findings.closed {
        for &service in services {
            backends.entry(service).or_default().insert(backend);
        }
    }
    backends
}

/// Adds a pool's busy backends to those that are `closed` for a service, if another backend of the pool or of its backup
/// can take the new flows.
fn close_busy(catalog: &Catalog, decision: &Decision, pool: PoolId, closed: &mut BTreeSet<BackendId>) {
    let backends = &catalog.pools[&pool].backends;
    let of_backup = catalog.pools[&pool].backup.iter().flat_map(|backup| &catalog.pools[backup].backends);
    let has_alternative = backends.iter().chain(of_backup).filter(|id| !closed.contains(id)).any(|id| {
        let record = &decision.records[id];
        record.verdict() == BackendVerdict::Up
            && matches!(record.admin, AdminState::Active { weight: 1.. })
            && matches!(record.rotation, Rotation::In | Rotation::SlowStart(_))
    });
    if has_alternative {
        closed.extend(backends.iter().filter(|id| decision.records[id].verdict() == BackendVerdict::Busy));
    }
}

/// Chooses where the new flows of a service go. `own` is its configured pool.
fn choose(catalog: &Catalog, decision: &Decision, own: PoolId, closed: BTreeSet<BackendId>) -> NewFlowTarget {
    let is_bypassed = decision.pool_modes.get(&own) == Some(&PoolMode::Bypassed);
    if closed.is_empty() && !is_bypassed && !decision.frozen_pools.contains(&own) {
        return NewFlowTarget::default();
    }

    let needs_backup =
        is_bypassed || in_rotation(catalog, decision, own).iter().all(|member| closed.contains(&BackendId(member.id)));
    let backup = catalog.pools[&own].backup.filter(|_| needs_backup);
    let pool = backup.unwrap_or(own);
    let mut substitutes = in_rotation(catalog, decision, pool);
    substitutes.retain(|member| !closed.contains(&BackendId(member.id)));
    if substitutes.is_empty() {
        // The service is closed on all backends, so avoiding any of them would not help.
        return NewFlowTarget { is_on_backup: backup.is_some(), ..NewFlowTarget::default() };
    }
    // In panic mode, a backend that only this node cannot reach is written as draining, but keeps its Maglev entries.
    let is_in_table = |id: &BackendId| {
        let record = &decision.records[id];
        record.admin.is_active()
            && matches!(record.packet_state(), BackendState::Active | BackendState::Draining)
            && !matches!(record.rotation, Rotation::Out | Rotation::Joining)
    };
    let avoids_any = catalog.pools[&pool].backends.iter().any(|id| closed.contains(id) && is_in_table(id));
    if !avoids_any && !decision.frozen_pools.contains(&pool) {
        substitutes.clear();
    }
    NewFlowTarget { is_on_backup: backup.is_some(), closed, substitutes }
}

/// Returns the backends of a pool that get new flows.
fn in_rotation(catalog: &Catalog, decision: &Decision, pool: PoolId) -> Vec<maglev::Member> {
    let mut members = Vec::new();
    for (id, backend) in catalog.backends_of(pool) {
        let record = &decision.records[&id];
        if let AdminState::Active { weight } = record.admin
            && record.packet_state() == BackendState::Active
            && record.rotation != Rotation::Joining
        {
            members.push(maglev::Member { hash: maglev::stable_hash(&backend.name.backend), weight, id: id.0 });
        }
    }
    members
}
