//! Finds the TCP services that no backend serves, so that XDP can let their clients wait for a restart.
//!
//! This node decides by its own checks: waiting for a vote would get clients refused, and a mistake only delays them.

use std::collections::BTreeMap;
use std::time::Duration;

use redirector_ebpf::tables::outage::cause;
use redirector_ebpf::tables::{BackendState, Outage};
use redirector_types::time::Time;

use super::catalog::{AdminState, Catalog, PoolId, ServiceId};
use super::decision::Decision;
use super::findings::Findings;
use super::overlay::Overlay;
use super::record::Rotation;

/// How long clients wait for a backend, as with the three retries of HAProxy.
const QUEUE_TIME: Duration = Duration::from_secs(3);

/// Clients wait for busy backends only once in this time. Otherwise a server near its limit, whose probes pass and fail
/// in turn, would get no clients for half of the time.
const BUSY_INTERVAL: Duration = Duration::from_secs(30);

/// The state that is kept between the outages of a service.
#[derive(Debug, Default)]
pub(super) struct OutageTracker {
    /// When the clients of each service last began to wait for busy backends.
    busy_at: BTreeMap<ServiceId, Time>,
}

impl OutageTracker {
    /// Replaces the outages of an overlay.
    pub(super) fn plan(
        &mut self,
        catalog: &Catalog,
        decision: &Decision,
        findings: &Findings,
        overlay: &mut Overlay,
        now: Time,
    ) {
        self.busy_at.retain(|_, at| now < *at + BUSY_INTERVAL);
        let installed = std::mem::take(&mut overlay.outages);
        for (&id, service) in catalog.services.iter().filter(|(_, service)| service.is_tcp) {
            let backup = catalog.pools[&service.pool].backup.filter(|_| overlay.on_backup.contains(&id));
            let Some(cause) = find_cause(catalog, decision, findings, id, backup.unwrap_or(service.pool)) else {
                continue;
            };
            // An outage would also delay the clients of a canary that works.
            if service.canary.is_some_and(|canary| find_cause(catalog, decision, findings, id, canary.pool).is_none()) {
                continue;
            }
            // Each cause has its own wait: a server that listens again must still pass its checks for a while.
            let outage = match installed.get(&id) {
                Some(known) if known.cause == cause => *known,
                _ => self.begin(id, cause, now),
            };
            overlay.outages.insert(id, outage);
        }
    }

    fn begin(&mut self, service: ServiceId, cause: u64, now: Time) -> Outage {
        let since = if cause == cause::BUSY { *self.busy_at.entry(service).or_insert(now) } else { now };
        Outage { queue_until: (since + QUEUE_TIME).as_nanos(), cause }
    }
}

/// Returns why no backend of a pool serves a service. `None` if one does.
fn find_cause(
    catalog: &Catalog,
    decision: &Decision,
    findings: &Findings,
    service: ServiceId,
    pool: PoolId,
) -> Option<u64> {
    let mut found = cause::NOT_READY;
    for (id, _) in catalog.backends_of(pool) {
        let record = &decision.records[&id];
        let state = record.packet_state();
        let has_no_share =
            record.rotation == Rotation::Joining || matches!(record.admin, AdminState::Active { weight: 0 });
        if !matches!(state, BackendState::Active | BackendState::Closed) || has_no_share {
            continue;
        }
        match record.failure {
            Some(failure) if failure.verdict.is_refusal() => found = found.max(cause::REFUSING),
            None if findings.is_closed(id, service) => found = found.max(cause::REFUSING),
            None if record.is_busy => found = cause::BUSY,
            None if state == BackendState::Active => return None,
            _ => {}
        }
    }
    Some(found)
}
