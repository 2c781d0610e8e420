//! Computes the [`BackendRecord`] of each backend from the configuration, the committed state and this node's checks.
//!
//! With a quorum, the committed state says which backends are down. Without one, this node's [`Findings`] do.

use std::collections::{BTreeMap, BTreeSet};

use redirector_config::{DownAction, Mode};
use redirector_ebpf::tables::BackendState;

use super::catalog::{AdminState, BackendId, BackendSpec, Catalog, PoolId, PoolRules, PoolSpec};
use super::drain;
use super::findings::{Failure, Findings, RESET_AFTER};
use super::input::PolicyInput;
use super::pool_verdict::{Backend, PoolDecision, evaluate};
use super::record::{BackendRecord, Closed, PoolMode, Rotation};
use super::trust::Trust;
use super::verdict::BackendVerdict;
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
    /// Backends that are unreachable from this node, but not from a majority.
    pub(super) lost_paths: BTreeSet<BackendId>,
    /// Backends that must pass a check before they are used: added backends, backends whose role (such as primary) the
    /// leader must know, and all backends of a pool that rejects its clients.
    pub(super) candidates: BTreeSet<BackendId>,
}

/// Which backends of a pool are down, according to the leader or, without a quorum, to this node.
#[derive(Default)]
struct DownBackends {
    /// The backends that get no new flows.
    out: BTreeSet<String>,
    /// The backends that will get none after the next step of the migration.
    leaving: BTreeSet<String>,
    /// In panic mode, the healthy share of the weight in per cent.
    panic_share: Option<u8>,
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
                BackendRecord { rotation: Rotation::Orphaned, eviction, ..default_record(id, backend, findings) };
            decision.records.insert(id, record);
        }
        decision
    }

    fn add_pool(&mut self, view: &CommittedPool<'_>, input: &PolicyInput<'_>, findings: &Findings) {
        let CommittedPool { pool, committed, .. } = view;
        // Only a quorum may switch a pool with `one_active`: a local decision could cause a split brain.
        let is_local = findings.is_alone && !pool.rules.has_one_active;
        let down_backends = if is_local {
            view.down_by_own_checks(input.catalog, findings)
        } else {
            view.down_by_commit(input.catalog)
        };
        // If the Maglev table still names a backend that is out, a pool override must keep new flows off it.
        let is_any_still_in_table = committed.unreferenced(down_backends.out.iter()).count() < down_backends.out.len();
        if is_any_still_in_table || view.has_restored_backend_among(&down_backends.out, input.catalog) {
            self.frozen_pools.insert(view.id);
        }
        let pool_mode = if pool.backup.is_some() && committed.is_drained() {
            PoolMode::Bypassed
        } else {
            pool_mode(pool, down_backends.panic_share)
        };
        if pool_mode != PoolMode::Normal {
            self.pool_modes.insert(view.id, pool_mode);
        }

        let are_all_hosts_off = !is_local && view.are_all_hosts_off(input.catalog, findings);
        let needs_roles = committed.one_active.is_some() || view.state.awaits_role(&pool.name);
        for (id, backend) in input.catalog.backends_of(view.id) {
            let name = &backend.name.backend;
            if committed.down.contains(name) {
                self.committed_down.insert(id);
            }
            if committed.joining.contains(name) || needs_roles || pool_mode == PoolMode::Rejecting {
                self.candidates.insert(id);
            }
            // A healthy backend whose drain ends must keep its UDP flows until the leader has reopened the pool.
            let has_kept_working = findings.verified.contains(&id) && !committed.down.contains(name);
            let pool_mode =
                if pool_mode == PoolMode::Rejecting && has_kept_working { PoolMode::Normal } else { pool_mode };
            let rotation = if pool.rules.has_one_active {
                role(committed.active() == Some(name), input.installed.state(id), findings)
            } else if is_orphaned(backend, pool, findings.failures.get(&id)) {
                Rotation::Orphaned
            } else {
                view.rotation(name, &down_backends)
            };
            let action = if backend.admin == AdminState::Out { DownAction::Reset } else { pool.rules.on_drain_timeout };
            let eviction = (drain::is_over(backend, view.state) && action != DownAction::Keep).then_some(action);
            let mut record = BackendRecord { rotation, pool_mode, eviction, ..record_in(pool, id, backend, findings) };
            record.are_all_hosts_off = are_all_hosts_off;
            record.is_only_path_lost = !is_local
                && !pool.rules.has_one_active
                && record.verdict().is_unreachable()
                && !committed.unreachable.contains(name);
            record.keeps_only_tcp =
                matches!(input.installed.state(id), BackendState::Refusing | BackendState::Orphaned);
            self.lost_paths.extend(record.is_only_path_lost.then_some(id));
            if let Some(failure) = &mut record.failure
                && down_backends.panic_share == Some(0)
            {
                decide_reset_in_dead_pool(failure, pool, findings);
            }
            self.records.insert(id, record);
        }

        if pool.rules.has_one_active && findings.is_current {
            let serving = pool.backends.iter().filter(|id| self.records[id].packet_state() == BackendState::Active);
            let allowed = usize::from(findings.trust != Trust::Lost);
            assert!(serving.count() <= allowed, "a pool with `one_active` must not risk a split brain");
        }
    }

    /// Keeps the states in the maps for a pool that the committed state lacks, because the log is not read yet or is at
    /// a different version. A guess could use a dead backend, or fence the active one.
    fn keep_pool(&mut self, id: PoolId, pool: &PoolSpec, input: &PolicyInput<'_>, findings: &Findings) {
        for (id, backend) in input.catalog.backends_of(id) {
            let installed = input.installed.state(id);
            let rotation = match installed {
                _ if pool.rules.has_one_active && findings.trust == Trust::Lost => Rotation::Paused,
                _ if pool.rules.has_one_active => installed_role(installed),
                BackendState::Active | BackendState::Draining => Rotation::In,
                _ => Rotation::Out,
            };
            // A backend that is merely out still gets the new flows for which the Maglev table names it.
            let is_rejecting =
                !pool.rules.has_one_active && matches!(installed, BackendState::Closed | BackendState::Fenced);
            let pool_mode = if is_rejecting { PoolMode::Rejecting } else { PoolMode::Normal };
            let record = BackendRecord { rotation, pool_mode, ..record_in(pool, id, backend, findings) };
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
    fn down_by_commit(&self, catalog: &Catalog) -> DownBackends {
        let out: BTreeSet<String> = self.committed.unreferenced_backends().cloned().collect();
        let leaving = &self.committed.down - &out;
        // After a change removes the last healthy backend, the table falls back to the backends that are down. Reject
        // new flows at once, without waiting for the leader.
        let must_close =
            self.pool.rules.panic_threshold == 0 && leaving.iter().any(|name| self.committed.latest().has_weight(name));
        // Likewise, switch to the backup at once, also if this node has reverted the change that added the healthy one.
        let needs_backup = self.pool.backup.is_some() && self.are_all_down(catalog);
        let committed_share = self.state.pools_in_panic.get(&self.pool.name).copied();
        DownBackends { out, leaving, panic_share: committed_share.or((must_close || needs_backup).then_some(0)) }
    }

    /// Returns whether this node's Maglev table has backends, and all of them are committed as down.
    fn are_all_down(&self, catalog: &Catalog) -> bool {
        let mut weighted = catalog.backends_of(self.id).filter(|(_, backend)| self.weight(backend) > 0).peekable();
        weighted.peek().is_some() && weighted.all(|(_, backend)| self.committed.down.contains(&backend.name.backend))
    }

    /// Returns whether the hosts of all backends with a weight are off, for this node and for a majority.
    fn are_all_hosts_off(&self, catalog: &Catalog, findings: &Findings) -> bool {
        // A firewall that drops only the checks looks the same to a probe, and behind a tunnel, where ARP and ND do not
        // reach. Such pools fail open.
        if self.pool.rules.lacks_l4_checks || matches!(self.pool.rules.mode, Mode::Ipip | Mode::Gue) {
            return false;
        }
        let is_off = |(id, backend): (BackendId, &BackendSpec)| {
            findings.failures.get(&id).is_some_and(|failure| failure.is_lasting)
                && self.committed.unreachable.contains(&backend.name.backend)
        };
        let mut weighted = catalog.backends_of(self.id).filter(|(_, backend)| self.weight(backend) > 0).peekable();
        weighted.peek().is_some() && weighted.all(is_off)
    }

    /// Decides as the leader would if all nodes had this node's findings.
    fn down_by_own_checks(&self, catalog: &Catalog, findings: &Findings) -> DownBackends {
        let awaits_role = self.state.awaits_role(&self.pool.name);
        let mut backends = Vec::new();
        for (id, backend) in catalog.backends_of(self.id) {
            let name = &backend.name.backend;
            let verdict = match findings.failures.get(&id) {
                Some(failure) => failure.verdict,
                // After a reboot there are no results yet. A backend that is committed as down stays down until it
                // passes a check.
                None if (awaits_role || self.committed.down.contains(name)) && !findings.verified.contains(&id) => {
                    BackendVerdict::Down
                }
                None => BackendVerdict::Up,
            };
            backends.push(Backend { name, weight: self.weight(backend), verdict });
        }
        let PoolDecision { out, panic_share } = evaluate(backends, self.pool.rules.panic_threshold);
        DownBackends { out, panic_share, ..DownBackends::default() }
    }

    /// Returns the weight of a backend in this node's Maglev table. It differs from the committed weight if this node
    /// has reverted an unconfirmed version on its own.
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
        if !self.state.history.is_unconfirmed() {
            return false;
        }
        catalog.backends_of(self.id).any(|(_, backend)| {
            let name = &backend.name.backend;
            names.contains(name) && self.weight(backend) > 0 && self.committed.weight(name) == 0
        })
    }

    fn rotation(&self, backend: &str, down_backends: &DownBackends) -> Rotation {
        if down_backends.out.contains(backend) {
            Rotation::Out
        } else if down_backends.leaving.contains(backend) {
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

/// Decides whether to reset a backend's connections in a pool without a healthy backend, where no other host may be
/// left to prove that the network works.
fn decide_reset_in_dead_pool(failure: &mut Failure, pool: &PoolSpec, findings: &Findings) {
    // If several backends have failed together, the network is the likelier cause, and their connections may survive.
    let failures = pool.backends.iter().filter_map(|id| findings.failures.get(id));
    let mut recent = failures.filter(|other| other.since + RESET_AFTER > failure.since);
    let has_failed_alone = recent.nth(1).is_none();

    if pool.rules.on_down == DownAction::Reset || has_failed_alone {
        failure.is_dead |= failure.is_reset_due;
    } else if matches!(pool.rules.mode, Mode::Ipip | Mode::Gue) {
        // ARP and ND do not cross routers, so nothing rules out a firewall that drops only the checks.
        failure.is_reset_due = false;
    }
}

/// Returns whether a backend is removed and has no L4 check, so that its UDP flows could fail unnoticed.
fn is_orphaned(backend: &BackendSpec, pool: &PoolSpec, failure: Option<&Failure>) -> bool {
    // The connections of a dead host must still be reset.
    let is_dead = failure.is_some_and(|failure| failure.is_dead);
    let is_unchecked = backend.admin == AdminState::Removed && pool.rules.lacks_l4_checks;
    is_unchecked && pool.rules.on_down == DownAction::Auto && !is_dead
}

/// Returns a backend's record with the settings of its pool, and with defaults for all that the cluster decides.
fn record_in(pool: &PoolSpec, id: BackendId, backend: &BackendSpec, findings: &Findings) -> BackendRecord {
    let closed = match findings.closed.get(&id) {
        None => Closed::None,
        Some(closed) if closed.len() == pool.services.len() && pool.services.iter().all(|id| closed.contains(id)) => {
            Closed::All
        }
        Some(_) => Closed::Some,
    };
    let PoolRules { on_down, probe_selects_role, serves_dns, .. } = pool.rules;
    BackendRecord { closed, probe_selects_role, serves_dns, on_down, ..default_record(id, backend, findings) }
}

/// Returns a backend's record with defaults for all that depends on its pool.
fn default_record(id: BackendId, backend: &BackendSpec, findings: &Findings) -> BackendRecord {
    BackendRecord {
        admin: backend.admin,
        rotation: Rotation::In,
        pool_mode: PoolMode::Normal,
        are_all_hosts_off: false,
        failure: findings.failures.get(&id).copied(),
        is_only_path_lost: false,
        keeps_only_tcp: false,
        is_busy: findings.busy.contains(&id),
        closed: Closed::None,
        probe_selects_role: false,
        serves_dns: false,
        on_down: DownAction::Auto,
        eviction: None,
    }
}

fn pool_mode(pool: &PoolSpec, panic_share: Option<u8>) -> PoolMode {
    match panic_share {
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
        // The log is older than the maps, and would undo a later switch.
        _ if !findings.is_current => installed_role(installed),
        _ if !is_chosen => Rotation::Fenced,
        Trust::Full => Rotation::Active,
        // A restart of the agent must not interrupt the service.
        Trust::Unknown if installed == BackendState::Active => Rotation::Active,
        // After a reboot, the log may name a former primary. Pause instead of fencing, which would reset the
        // connections even if the log is right.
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
