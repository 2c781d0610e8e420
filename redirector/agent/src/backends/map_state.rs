//! The states of backends that packets follow, see [`redirector_ebpf::pipeline::old_flow`].

use std::collections::{BTreeMap, BTreeSet};

use redirector_config::DownAction;
use redirector_dataplane::desired::DesiredTables;
use redirector_ebpf::tables::BackendState;
use redirector_ebpf::tables::names::kind;
use redirector_policy::backend::down_cause::DownCause;
use redirector_policy::state::ClusterState;

use super::verdicts::{DownCauses, Verdicts};

/// Sets the states of all backends that are not active. What "down" means for a backend's flows depends on the cause
/// that this node sees: its checks use the same paths as its packets. If it still reaches the backend, its flows stay.
pub(crate) fn set(desired: &mut DesiredTables, state: &ClusterState, verdicts: &Verdicts, causes: &DownCauses) {
    let mut is_active = vec![false; usize::from(u16::MAX) + 1];
    desired.pools.values().flat_map(|pool| &pool.members).for_each(|member| is_active[usize::from(member.id)] = true);
    let (mut states, mut drained) = (BTreeMap::new(), BTreeSet::new());
    for &id in desired.registry.backends.keys().filter(|id| !is_active[usize::from(**id)]) {
        let has_pool = desired.pool_of(id).is_some_and(|pool| desired.pools.contains_key(&pool));
        states.insert(id, if has_pool { BackendState::Draining } else { BackendState::Rehashed });
    }
    let pool = |name: &String| desired.pools.get_key_value(&(desired.registry.id(kind::POOL, name)? as u16));
    // A pool without a healthy backend has none that is out. They are down all the same if it gets no new flows.
    let exhausted = verdicts.panics.iter().filter(|(_, healthy)| **healthy == 0).filter_map(|(name, _)| pool(name));
    let with_service: BTreeSet<&u16> = desired.service_pools.values().collect();
    let is_idle = |pool: &u16| desired.backups.contains_key(pool) || !with_service.contains(pool);
    let idle: BTreeMap<_, _> = exhausted.filter(|(id, _)| is_idle(id)).collect();
    for (id, cause) in causes {
        if let Some(target) = desired.registry.backends.get(id).and_then(|backend| idle.get(&backend.pool)) {
            states.insert(*id, when_down(target.on_down, Some(*cause)));
        }
    }
    for (name, down) in &verdicts.down {
        let Some((_, target)) = pool(name) else { continue };
        let ids = down.iter().filter_map(|backend| desired.backend_id(name, backend));
        states.extend(ids.map(|id| (id, when_down(target.on_down, causes.get(&id).copied()))));
    }
    // Without panic mode and without a backup, the Maglev table names backends that must get no new flows.
    let lacking = verdicts.panics.keys().filter_map(pool);
    for (_, target) in lacking.filter(|(id, target)| target.panic_threshold == 0 && !desired.backups.contains_key(*id))
    {
        for id in target.members.iter().map(|member| member.id) {
            let keeps_connections = when_down(target.on_down, causes.get(&id).copied()).keeps_connections();
            states.insert(id, if keeps_connections { BackendState::Closed } else { BackendState::Fenced });
        }
    }
    // If a backend is both, the drain action wins: the user set a timeout to end its flows.
    for name in state.drains.keys() {
        let Some((_, target)) = pool(name) else { continue };
        let ids = state.drained(name).filter_map(|backend| desired.backend_id(name, backend));
        for id in ids.filter(|id| target.drain_action(*id) != DownAction::Keep) {
            states.insert(id, when_down(target.drain_action(id), None));
            drained.insert(id);
        }
    }
    (desired.backend_states, desired.drained) = (states, drained);
}

/// Sets the states of the backends of pools with `one_active`.
pub(super) fn fence(desired: &mut DesiredTables, backends: &[(u16, BackendState)]) {
    for &(id, state) in backends {
        if state == BackendState::Active {
            desired.backend_states.remove(&id);
        } else {
            desired.backend_states.insert(id, state);
        }
    }
}

/// Returns the state of a backend that is down.
fn when_down(action: DownAction, cause: Option<DownCause>) -> BackendState {
    match (action, cause) {
        (DownAction::Keep, _) | (DownAction::Auto, None | Some(DownCause::Unwell)) => BackendState::Unwell,
        // Both keep TCP connections, and move other flows.
        (DownAction::Auto, Some(DownCause::Uncertain | DownCause::Refusing)) => BackendState::Refusing,
        (DownAction::Reset, _) | (DownAction::Auto, Some(DownCause::Silent)) => BackendState::Silent,
        (DownAction::Rehash, _) => BackendState::Rehashed,
    }
}
