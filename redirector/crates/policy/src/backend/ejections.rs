//! Applies the ejections of all nodes' passive checks (outlier detection): a service's new flows avoid the ejected
//! backends. At most half of a pool is ejected, rounded up, and none if the passive checks eject all.

use std::collections::{BTreeMap, BTreeSet};

use super::catalog::{AdminState, BackendId, Catalog, ServiceId};
use super::findings::{CheckResults, Findings};
use super::record::{BackendRecord, Rotation};

/// Closes services on their ejected backends. `records` are those of the last decision.
pub(super) fn close_ejected(
    findings: &mut Findings,
    catalog: &Catalog,
    checks: &CheckResults,
    records: &BTreeMap<BackendId, BackendRecord>,
) {
    let mut ejections: BTreeMap<_, BTreeSet<BackendId>> = BTreeMap::new();
    for (&id, services) in checks.ejected.iter().chain(&checks.ejected_by_peers) {
        let Some(pool) = catalog.backends.get(&id).and_then(|backend| backend.pool) else { continue };
        for &service in services {
            ejections.entry((pool, service)).or_default().insert(id);
        }
    }
    for ((pool, service), ejected) in ejections {
        let backends = catalog.backends_of(pool).map(|(id, _)| id);
        let serving: Vec<_> = backends.filter(|id| gets_new_flows(*id, service, findings, records)).collect();
        if serving.iter().all(|id| ejected.contains(id)) {
            continue;
        }
        // In an overloaded pool, each ejection would overload the next backend.
        for id in serving.iter().filter(|id| ejected.contains(id)).take(serving.len().div_ceil(2)) {
            findings.closed.entry(*id).or_default().insert(service);
        }
    }
}

/// Returns whether a backend gets a service's new flows. False with `one_active`, where no other backend could serve.
fn gets_new_flows(
    id: BackendId,
    service: ServiceId,
    findings: &Findings,
    records: &BTreeMap<BackendId, BackendRecord>,
) -> bool {
    let Some(record) = records.get(&id) else { return false };
    matches!(record.admin, AdminState::Active { weight: 1.. })
        && matches!(record.rotation, Rotation::In | Rotation::SlowStart(_))
        && !findings.failures.contains_key(&id)
        && !findings.is_closed(id, service)
}
