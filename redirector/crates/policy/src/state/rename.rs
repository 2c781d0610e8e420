//! Moves the state of services and pools to their new names.

use std::collections::BTreeMap;
use std::sync::Arc;

use redirector_config::{Objects, Renames};

use super::ClusterState;

impl ClusterState {
    /// Returns this state with the names of the `next` configuration.
    pub(super) fn renamed(&self, renames: &Renames, next: &Objects) -> Self {
        let mut state = self.clone();
        rename_keys(&mut state.pools, &renames.pools);
        rename_keys(&mut state.slow_start, &renames.pools);
        rename_keys(&mut state.drains, &renames.pools);
        rename_keys(&mut state.pools_in_panic, &renames.pools);

        let resolved = renames.pools.iter().map(|(old, new)| (new.clone(), self.resolved.of(old).to_vec()));
        state.resolved = self.resolved.updated(&resolved.collect(), next.pools());

        let services = Arc::make_mut(&mut state.previous_pools);
        rename_keys(services, &renames.services);
        for service in services.values_mut() {
            if let Some(new) = renames.pools.get(&service.pool) {
                service.pool.clone_from(new);
            }
        }
        state
    }
}

fn rename_keys<V>(map: &mut BTreeMap<String, V>, new_names: &BTreeMap<String, String>) {
    for (old, new) in new_names {
        if let Some(value) = map.remove(old) {
            map.insert(new.clone(), value);
        }
    }
}
