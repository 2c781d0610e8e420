//! Read-only queries on the last decision of the [`BackendPolicy`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use redirector_config::{BackendState, PoolConfig};
use redirector_types::time::Time;

use super::BackendPolicy;
use crate::backend::catalog::{BackendId, BackendSpec, Location};
use crate::backend::findings::{EJECTION_TIME, Failure};
use crate::backend::pool_verdict::{Backend, evaluate};
use crate::backend::record::{BackendPhase, BackendRecord};
use crate::backend::summary::BackendSummary;
use crate::backend::trust::Trust;
use crate::backend::verdict::BackendVerdict;

/// Health score of a node that has *missed* one backend behind NAT: it cannot reach the backend, but the cluster can.
/// The score is lower than that of any working node, and is divided by the number of missed backends.
const SCORE_WITH_ONE_MISSED: u8 = 50;

/// Time for the cluster to confirm the death of a backend whose ports were closed before. It is longer than usual,
/// because each node checks closed UDP ports only once a second.
const CONFIRMATION_TIME_AFTER_REFUSAL: Duration = Duration::from_secs(2);

impl BackendPolicy {
    /// Returns the records of all backends.
    pub fn records(&self) -> &BTreeMap<BackendId, BackendRecord> {
        &self.decision.records
    }

    /// Returns the backends, pools and services that are in an abnormal state. Each decision allocates a new summary.
    pub fn summary(&self) -> &Arc<BackendSummary> {
        &self.summary
    }

    /// Returns the backends that this node does not reach, although the cluster uses them.
    pub fn suspects(&self) -> impl Iterator<Item = (&BackendSpec, &Failure)> {
        let suspects = self.failures_in_use(|record| record.phase() == BackendPhase::Suspect);
        suspects.map(|(_, backend, failure)| (backend, failure))
    }

    /// Returns the failed backends whose records match, in pools that may get new flows.
    fn failures_in_use(
        &self,
        matches: fn(&BackendRecord) -> bool,
    ) -> impl Iterator<Item = (BackendId, &BackendSpec, &Failure)> {
        self.findings.failures.iter().filter_map(move |(id, failure)| {
            let backend = self.catalog.backends.get(id)?;
            let record = self.decision.records.get(id)?;
            // Skip unused pools: a rebooted peer does not check them, and so would look healthier than this node.
            (matches(record) && self.catalog.is_in_use(backend.pool?)).then_some((*id, backend, failure))
        })
    }

    /// Returns when this node last reached no backend at all, or had a faulty link.
    pub fn isolated_at(&self) -> Option<Time> {
        self.history.isolated_at
    }

    /// Returns whether this node has paused its pools with `one_active`.
    pub fn is_paused(&self) -> bool {
        self.findings.trust == Trust::Lost && self.has_one_active()
    }

    /// Returns a cap on this node's health score if it must give up its VIPs and slots. `None` if passing packets on is
    /// enough.
    ///
    /// A node hands over only to a healthier one. So the node that misses the fewest backends stays.
    pub fn handover_score(&self, now: Time) -> Option<u8> {
        // This node is about to pause its pools with `one_active`, so any other node serves them better.
        if self.history.trust_tracker.is_in_doubt() && self.has_one_active() {
            return Some(0);
        }

        // The replies of a backend behind NAT cannot be passed on, so another node must become its gateway.
        let is_isolated = self.isolated_at().is_some_and(|at| now - at < EJECTION_TIME);
        let missed = self.missed_behind_nat.values().filter(|due| is_isolated || now >= **due);
        // If no backend is missed, the division gives `None`.
        SCORE_WITH_ONE_MISSED.checked_div(u8::try_from(missed.count()).unwrap_or(u8::MAX))
    }

    /// Returns the new `missed_behind_nat`. `before` are the records of the previous decision.
    pub(super) fn find_missed_behind_nat(
        &self,
        before: &BTreeMap<BackendId, BackendRecord>,
        now: Time,
    ) -> BTreeMap<BackendId, Time> {
        // A backend that is removed or not ready still has connections.
        let missed = self.failures_in_use(|record| record.is_only_path_lost || record.phase() == BackendPhase::Suspect);
        let behind_nat = missed.filter(|(_, backend, _)| backend.location == Location::BehindNat);
        let unreachable = behind_nat.filter(|(_, _, failure)| failure.verdict.is_unreachable());
        // Count from now, not from the failure. When a dead backend returns, the nodes notice that one by one, and the
        // last node would otherwise hand over at once.
        let due = |id| match (self.missed_behind_nat.get(&id), before.get(&id)) {
            (Some(due), _) => *due,
            (None, Some(record)) if record.verdict().is_refusal() => now + CONFIRMATION_TIME_AFTER_REFUSAL,
            (None, _) => now + EJECTION_TIME,
        };
        unreachable.map(|(id, ..)| (id, due(id))).collect()
    }

    /// Returns the name of a service whose canary fails its checks, and the name of the backend or pool that does.
    pub fn failed_canary(&self) -> Option<(&str, String)> {
        for (&id, service) in &self.catalog.services {
            let Some(canary) = service.canary else { continue };
            for (backend, spec) in self.catalog.backends_of(canary.pool).filter(|(_, spec)| spec.admin.is_active()) {
                if self.decision.records[&backend].is_out_for_fault() || self.findings.is_closed(backend, id) {
                    return Some((&service.name, spec.name.to_string()));
                }
            }
            if self.decision.pool_modes.contains_key(&canary.pool) {
                return Some((&service.name, self.catalog.pools[&canary.pool].name.clone()));
            }
        }
        None
    }

    /// Returns the healthy share of a pool in per cent, if its `next` configuration would start panic mode.
    pub fn panic_after(&self, next: &PoolConfig) -> Option<u8> {
        if next.one_active || next.health.panic_threshold == 0 || self.summary.backends.is_empty() {
            return None;
        }
        let pool = self.catalog.pool_id(&next.name).filter(|id| !self.decision.pool_modes.contains_key(id))?;
        let records = self.catalog.backends_of(pool).map(|(id, spec)| (&spec.name.backend, self.decision.records[&id]));
        let down: BTreeMap<&String, BackendRecord> = records.filter(|(_, record)| record.is_out_for_fault()).collect();

        let active = next.backends.iter().filter(|backend| backend.state == BackendState::Active);
        let backends = active.map(|backend| {
            let failure = down.get(&backend.name).and_then(|record| record.failure);
            let verdict = failure.map_or(BackendVerdict::Up, |failure| failure.verdict);
            Backend { name: &backend.name, weight: backend.weight, verdict }
        });
        evaluate(backends, next.health.panic_threshold).panic_share
    }

    fn has_one_active(&self) -> bool {
        self.catalog.pools.values().any(|pool| pool.rules.has_one_active && !pool.backends.is_empty())
    }
}
