//! Computes the record of each backend from the catalog, the committed state and the findings.

use std::collections::{BTreeMap, BTreeSet};

use redirector_config::DownAction;
use redirector_ebpf::tables::BackendState;

use super::catalog::{AdminState, BackendId, BackendSpec, Catalog, PoolId, PoolSpec};
use super::down_cause::DownCause;
use super::findings::{Failure, Findings};
use super::input::PolicyInput;
use super::pool_verdict::{Backend, PoolDecision, evaluate};
use super::record::{BackendRecord, PoolMode, Rotation};
use super::trust::Trust;
use crate::state::{ClusterState, Pool};

/// The decision about all backends and pools.
#[derive(Debug, Default)]
pub(super) struct Decision {
    pub(super) records: BTreeMap<BackendId, BackendRecord>,
    /// The pools with too few healthy backends.
    pub(super) pool_modes: BTreeMap<PoolId, PoolMode>,
    /// Pools whose Maglev tables name backends that are down, and cannot change without a quorum.
    pub(super) frozen_pools: BTreeSet<PoolId>,
    /// Backends that are out in the committed state. Each needs a good check to come back.
    pub(super) committed_down: BTreeSet<BackendId>,
    /// Backends that the leader uses only after a good check: added ones, and those of pools with `one_active`.
    pub(super) candidates: BTreeSet<BackendId>,
}

/// Which backends of a pool are down.
#[derive(Default)]
struct Verdict {
    /// The backends that get no new flows.
    out: BTreeSet<String>,
    /// The backends that will get none after the next step of the migration.
    leaving: BTreeSet<String>,
    /// The healthy share of the weight in per cent, if it is too small.
    shortage: Option<u8>,
}

impl Decision {
    pub(super) fn new(input: &PolicyInput<'_>, findings: &Findings) -> Self {
        let mut decision = Self::default();
        for (&id, pool) in &input.catalog.pools {
            match input.committed.and_then(|state| Some((state, state.pools.get(&pool.name)?))) {
                Some((state, committed)) => {
                    decision.add_pool(&CommittedPool { id, pool, state, committed }, input, findings);
                }
                None => decision.keep_pool(id, pool, input, findings),
            }
        }

        for (&id, backend) in input.catalog.backends.iter().filter(|(_, backend)| backend.pool.is_none()) {
            // The removal of its pool must not bring a dead or fenced backend back.
            let installed = input.installed.state(id);
            let keeps_connections = installed.keeps_connections() && installed != BackendState::Paused;
            let eviction = (!keeps_connections).then_some(DownAction::Rehash);
            let record =
                BackendRecord { rotation: Rotation::Orphaned, eviction, ..plain_record(id, backend, findings) };
            decision.records.insert(id, record);
        }
        decision
    }

    fn add_pool(&mut self, of: &CommittedPool<'_>, input: &PolicyInput<'_>, findings: &Findings) {
        let CommittedPool { pool, committed, .. } = of;
        // Only a quorum switches a pool with `one_active`.
        let is_local = findings.is_alone && !pool.rules.has_one_active;
        let verdict = if is_local { of.local_verdict(input.catalog, findings) } else { of.committed_verdict() };
        if committed.unreferenced(verdict.out.iter()).count() < verdict.out.len()
            || of.has_restored_backend_among(&verdict.out, input.catalog)
        {
            self.frozen_pools.insert(of.id);
        }
        let pool_mode = pool_mode(pool, verdict.shortage);
        if pool_mode != PoolMode::Normal {
            self.pool_modes.insert(of.id, pool_mode);
        }

        let timed_out: BTreeSet<&String> = of.state.drained(&pool.name).collect();
        for (id, backend) in input.catalog.backends_of(of.id) {
            let name = &backend.name.backend;
            if committed.down.contains(name) {
                self.committed_down.insert(id);
            }
            if committed.joining.contains(name) || committed.one_active.is_some() {
                self.candidates.insert(id);
            }
            let rotation = if pool.rules.has_one_active {
                role(committed.active() == Some(name), input.installed.state(id), findings)
            } else if is_orphaned(backend, pool, findings.failures.get(&id)) {
                Rotation::Orphaned
            } else {
                of.rotation(name, &verdict)
            };
            let action = if backend.admin == AdminState::Out { DownAction::Reset } else { pool.rules.on_drain_timeout };
            let eviction = (timed_out.contains(name) && action != DownAction::Keep).then_some(action);
            let on_down = pool.rules.on_down;
            let record =
                BackendRecord { rotation, pool_mode, on_down, eviction, ..plain_record(id, backend, findings) };
            self.records.insert(id, record);
        }

        if pool.rules.has_one_active && findings.is_current {
            let serving = pool.backends.iter().filter(|id| self.records[id].packet_state() == BackendState::Active);
            let allowed = usize::from(findings.trust != Trust::Lost);
            assert!(serving.count() <= allowed, "a pool with `one_active` must not risk a split brain");
        }
    }

    /// Follows the maps for a pool that the committed state lacks: the log is not read yet, or is a version ahead or
    /// behind. A guess could use a dead backend, or fence the active one.
    fn keep_pool(&mut self, id: PoolId, pool: &PoolSpec, input: &PolicyInput<'_>, findings: &Findings) {
        for (id, backend) in input.catalog.backends_of(id) {
            let rotation = match input.installed.state(id) {
                _ if pool.rules.has_one_active && findings.trust == Trust::Lost => Rotation::Paused,
                installed if pool.rules.has_one_active => installed_role(installed),
                BackendState::Active | BackendState::Draining => Rotation::In,
                _ => Rotation::Out,
            };
            let record = BackendRecord { rotation, on_down: pool.rules.on_down, ..plain_record(id, backend, findings) };
            self.records.insert(id, record);
        }
    }
}

/// A pool, as the configuration and the committed state have it.
struct CommittedPool<'a> {
    id: PoolId,
    pool: &'a PoolSpec,
    state: &'a ClusterState,
    committed: &'a Pool,
}

impl CommittedPool<'_> {
    fn committed_verdict(&self) -> Verdict {
        let out: BTreeSet<String> = self.committed.unreferenced_backends().cloned().collect();
        let leaving = &self.committed.down - &out;
        Verdict { out, leaving, shortage: self.state.pools_in_panic.get(&self.pool.name).copied() }
    }

    /// Decides as the leader would if all nodes had this node's findings.
    fn local_verdict(&self, catalog: &Catalog, findings: &Findings) -> Verdict {
        let mut backends = Vec::new();
        for (id, backend) in catalog.backends_of(self.id) {
            let name = &backend.name.backend;
            let down = match findings.failures.get(&id) {
                Some(failure) => Some(failure.cause),
                // After a reboot, a dead backend has no result yet.
                None if self.committed.down.contains(name) && !findings.verified.contains(&id) => {
                    Some(DownCause::Unreachable)
                }
                None => None,
            };
            backends.push(Backend { name, weight: self.weight(backend), down });
        }
        match evaluate(backends, self.pool.rules.panic_threshold) {
            PoolDecision::Out(out) => Verdict { out, ..Verdict::default() },
            PoolDecision::Panic(share, out) => Verdict { out, shortage: Some(share), ..Verdict::default() },
        }
    }

    /// Returns the weight of a backend in this node's Maglev table. A node may have reverted an unconfirmed version by itself.
    fn weight(&self, backend: &BackendSpec) -> u32 {
        let name = &backend.name.backend;
        match backend.admin {
            _ if !self.state.history.is_unconfirmed() => self.committed.weight(name),
            AdminState::Active { weight } if !self.committed.joining.contains(name) => weight,
            _ => 0,
        }
    }

    /// Returns whether one of these backends has Maglev entries only because this node has reverted a version by itself.
    fn has_restored_backend_among(&self, names: &BTreeSet<String>, catalog: &Catalog) -> bool {
        let is_restored =
            |backend: &BackendSpec| self.weight(backend) > 0 && self.committed.weight(&backend.name.backend) == 0;
        self.state.history.is_unconfirmed()
            && catalog
                .backends_of(self.id)
                .any(|(_, backend)| names.contains(&backend.name.backend) && is_restored(backend))
    }

    fn rotation(&self, backend: &str, verdict: &Verdict) -> Rotation {
        if verdict.out.contains(backend) {
            Rotation::Out
        } else if verdict.leaving.contains(backend) {
            Rotation::Leaving
        } else if self.committed.joining.contains(backend) {
            Rotation::Joining
        } else if self.committed.last_resort.contains(backend) {
            Rotation::LastResort
        } else if let Some(step) = self.state.slow_start.get(&self.pool.name).and_then(|steps| steps.get(backend)) {
            Rotation::SlowStart(*step)
        } else {
            Rotation::In
        }
    }
}

/// Returns whether a backend is removed, and could stop serving its UDP flows unnoticed.
fn is_orphaned(backend: &BackendSpec, pool: &PoolSpec, failure: Option<&Failure>) -> bool {
    // The connections of a dead host must still be reset.
    let is_dead = failure.is_some_and(|failure| failure.lasting_cause == DownCause::Unreachable);
    let is_unchecked = backend.admin == AdminState::Removed && pool.rules.lacks_l4_checks;
    is_unchecked && pool.rules.on_down == DownAction::Auto && !is_dead
}

/// Returns the record of a backend about which nothing is decided.
fn plain_record(id: BackendId, backend: &BackendSpec, findings: &Findings) -> BackendRecord {
    BackendRecord {
        admin: backend.admin,
        rotation: Rotation::In,
        pool_mode: PoolMode::Normal,
        failure: findings.failures.get(&id).copied(),
        has_closed_services: findings.closed.contains_key(&id),
        on_down: DownAction::Auto,
        eviction: None,
    }
}

fn pool_mode(pool: &PoolSpec, shortage: Option<u8>) -> PoolMode {
    match shortage {
        None => PoolMode::Normal,
        Some(_) if pool.rules.panic_threshold == 0 && pool.backup.is_none() => PoolMode::Rejecting,
        Some(0) if pool.backup.is_some() || pool.services.is_empty() => PoolMode::Bypassed,
        Some(healthy_percent) => PoolMode::Panic { healthy_percent },
    }
}

/// Returns the role of a backend in a pool with `one_active`. `is_chosen`: the committed state has it as the active one.
fn role(is_chosen: bool, installed: BackendState, findings: &Findings) -> Rotation {
    match findings.trust {
        Trust::Lost => Rotation::Paused,
        // The maps have seen a later switch than the log has.
        _ if !findings.is_current => installed_role(installed),
        _ if !is_chosen => Rotation::Fenced,
        Trust::Full => Rotation::Active,
        // A restart of the agent must not interrupt the service.
        Trust::Unknown if installed == BackendState::Active => Rotation::Active,
        // After a reboot, the log may name a former primary. A fence would reset the connections if it does not.
        Trust::Unknown => Rotation::Paused,
    }
}

fn installed_role(installed: BackendState) -> Rotation {
    match installed {
        BackendState::Active => Rotation::Active,
        BackendState::Paused => Rotation::Paused,
        _ => Rotation::Fenced,
    }
}
