//! What a node reports about its backends.

use std::collections::{BTreeMap, BTreeSet};

use redirector_base::clock::TimeExt as _;
use redirector_ebpf::tables::names::kind;
use redirector_node::path_health::backends::{Backends, PathChecks as _};
use redirector_policy::backend::BackendId;
use redirector_policy::backend::drain::DrainStatus;
use redirector_policy::backend::record::{BackendPhase, BackendRecord, Rotation};
use redirector_policy::state::SLOW_START_STEPS;
use redirector_status::backend_state;
use redirector_tables::desired::DesiredTables;
use redirector_tables::desired::ids::Registry;
use redirector_types::time::Time;
use serde::{Deserialize, Serialize};

use crate::backend::checker::Paths;
use crate::port_usage::PortUsageWatch;

/// State of a backend, for `get backends`.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct BackendStatus {
    /// Backend id.
    pub backend: u16,
    /// Its state.
    pub state: BackendPhase,
    /// Why it is not alive, or how far slow start or drain is.
    pub reason: Option<String>,
    /// Progress of the drain, if it drains.
    #[serde(default)]
    pub drain: Option<DrainStatus>,
    /// Time without a working path, in ms.
    pub state_age_ms: Option<u64>,
    /// In mode `snat`, the share of this node's source ports for it that is in use, from 0 to 1, by protocol. It is an
    /// estimate, and some seconds old.
    pub snat_port_usage: BTreeMap<String, f64>,
}

/// Returns the ids of a pool's backends, or of all. It goes by their names, since backends may outlive their pool.
pub fn backend_ids(registry: &Registry, pool: Option<&str>) -> BTreeSet<u16> {
    let prefix = pool.map(|pool| format!("{pool}/")).unwrap_or_default();
    let backends = registry.of(kind::BACKEND).into_iter();
    backends.filter(|(_, name)| name.starts_with(&prefix)).map(|(id, _)| id as u16).collect()
}

/// Returns the state of a backend. `None` if it is unknown.
pub fn backend_status(
    backends: &Backends,
    id: BackendId,
    desired: &DesiredTables,
    paths: &Paths,
    ports: &PortUsageWatch,
) -> Option<BackendStatus> {
    let now = Time::now();
    let record = backends.policy.records().get(&id)?;
    let own_paths = &desired.registry.backends.get(&id.0)?.paths;
    let phase = backends.phase(id, now)?;
    let state = if paths.states.have_answered(own_paths) { phase } else { backend_state::without_checks(phase) };
    let drain = backends.drains.status(id, now);
    let reason = match &drain {
        _ if record.failure.is_some() && state == BackendPhase::Standby && !record.is_out_for_fault() => {
            Some("it responds, but has another role than its probe selects".to_owned())
        }
        _ if record.failure.is_some() => why_failed(paths, own_paths),
        Some(drain) if !record.is_out_for_fault() => Some(drain.why()),
        _ if record.is_busy => Some("its probe finds it at its limit".to_owned()),
        _ => paths
            .states
            .why_closed(own_paths)
            .or_else(|| why_ejected(backends, id, desired))
            .or_else(|| why_in_rotation(record)),
    };
    let state_age_ms = record.failure.map(|failure| (now - failure.since).as_millis() as u64);
    Some(BackendStatus { backend: id.0, state, reason, drain, state_age_ms, snat_port_usage: ports.of(id.0) })
}

/// Says which check fails. Paths are only mentioned if the backend has several.
fn why_failed(paths: &Paths, own_paths: &[u16]) -> Option<String> {
    let why = paths.states.first_fault(own_paths)?;
    match own_paths.iter().filter(|path| **path != 0).count() {
        0 | 1 => Some(why),
        count => Some(format!("all its {count} paths fail; the first: {why}")),
    }
}

/// Names a service that avoids the backend because of the passive check of any node.
fn why_ejected(backends: &Backends, id: BackendId, desired: &DesiredTables) -> Option<String> {
    let services = backends.checks.ejected.get(&id).or(backends.checks.ejected_by_peers.get(&id))?;
    let service = desired.catalog.services.get(services.first()?)?;
    Some(format!("its passive check fails for {}; it is tried again later", service.name))
}

/// Explains the share of new flows of a backend that passes its checks.
fn why_in_rotation(record: &BackendRecord) -> Option<String> {
    let why = match record.rotation {
        Rotation::SlowStart(step) => &format!("slow start: it has {step}/{SLOW_START_STEPS} of its weight"),
        Rotation::LastResort => "its node drains",
        Rotation::Active => "no other backend of its pool gets packets",
        Rotation::Fenced => "no check fails, but it is not the active backend",
        Rotation::Paused => "this node has no quorum, and the others may have switched",
        Rotation::In | Rotation::Joining | Rotation::Leaving | Rotation::Out | Rotation::Orphaned => return None,
    };
    Some(why.to_owned())
}

#[cfg(test)]
mod tests {
    use redirector_ebpf::tables::names::NameKey;

    use super::*;

    #[test]
    fn only_the_backends_of_the_named_pool_are_selected() {
        let names = (1..).zip(["web/a", "web2/a", "web/b@10.0.0.7"]);
        let registry = Registry::new(names.map(|(id, name)| (NameKey { kind: kind::BACKEND, id }, name.to_owned())));
        assert_eq!(backend_ids(&registry, Some("web")), [1, 3].into());
        assert_eq!(backend_ids(&registry, Some("we")), [].into());
        assert_eq!(backend_ids(&registry, None), [1, 2, 3].into());
    }
}
