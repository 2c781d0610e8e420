//! Plans the pool overrides of services.
//!
//! ```text
//! no override ─ a node sets one ─► override ─ no node needs that ─► previous pool = its pool ─ again ─► no override
//! ```
//!
//! The end takes two steps for the same reason as that of a [migration](crate::maglev::migration).

use std::collections::BTreeMap;

use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::{NodeReport, Planner, PlannerInput};
use crate::state::{ClusterState, Command, PreviousPool, PreviousPoolUpdate};

impl Planner {
    /// Plans the next step of each service.
    pub(super) fn previous_pools(&mut self, view: &PlannerInput<'_>, now: Time) -> Option<Command> {
        let state = view.state;
        let pools = view.service_pools?;
        let version = state.config.version;
        if self.previous_pools_version == version
            && self.previous_pools_revision == state.managed.revision
            && self.reports.values().all(|(_, report)| report.overridden.is_empty())
        {
            return None;
        }
        let removed = state.previous_pools.keys().filter(|service| !pools.contains_key(*service));
        let mut previous_pools: BTreeMap<_, _> = removed.map(|service| (service.clone(), None)).collect();
        for (service, pool) in pools {
            let next = match state.previous_pools.get(service) {
                None => Some((pool, false)),
                Some(previous) if !state.pools.contains_key(&previous.pool) => Some((pool, previous.has_override)),
                Some(previous) => self.plan_previous_pool(state, service, previous, pool, now),
            };
            if let Some((pool, has_override)) = next {
                previous_pools.insert(service.clone(), Some(PreviousPoolUpdate { pool: pool.clone(), has_override }));
            }
        }
        if previous_pools.is_empty() {
            self.previous_pools_version = version;
            self.previous_pools_revision = state.managed.revision;
            return None;
        }
        Some(Command::SetPreviousPools { version, previous_pools })
    }

    /// Returns whether the node with this report has all pool overrides that serving nodes have. They may have begun
    /// without a quorum. A node that does not know would send the open connections of a stateless service to other
    /// backends.
    pub(super) fn has_all_pool_overrides(&self, state: &ClusterState, own: &NodeReport, now: Time) -> bool {
        let reports = state.members.keys().filter(|id| state.is_up(**id)).filter_map(|id| self.report(*id, now));
        let mut overridden = reports.flat_map(|report| report.overridden.keys());
        overridden.all(|service| own.overridden.contains_key(service) || !state.previous_pools.contains_key(service))
    }

    /// Returns the new value for the previous pool of a service with this configured `pool`, and whether it has a pool
    /// override then.
    fn plan_previous_pool<'a>(
        &self,
        state: &ClusterState,
        service: &str,
        previous: &'a PreviousPool,
        pool: &'a String,
        now: Time,
    ) -> Option<(&'a String, bool)> {
        let could_stop = |id: NodeId| {
            let report = self.report(id, now).filter(|report| report.installed >= previous.since)?;
            report.overridden.get(service).copied()
        };
        let mut nodes = state.members.keys().copied();
        if !previous.has_override {
            return nodes.any(|id| could_stop(id).is_some()).then_some((&previous.pool, true));
        }
        nodes.all(|id| !state.is_present(id) || could_stop(id) == Some(true)).then_some((pool, previous.pool != *pool))
    }
}
