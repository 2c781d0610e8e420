//! Plans the [pool overrides](redirector_ebpf::tables::PoolOverride) of services. A service's *previous pool* is the
//! pool that has its untracked flows.
//!
//! 1. A node reports an override. The leader commits it, so that all nodes track the service's flows.
//! 2. When no node needs it any more, the previous pool becomes the configured pool.
//! 3. When all nodes have installed that, the override ends.
//!
//! The end takes two steps for the same reason as that of a [migration](crate::maglev::migration).

use std::collections::BTreeMap;

use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::{NodeReport, Planner, PlannerInput};
use crate::state::{ClusterState, Command, PreviousPool, PreviousPoolUpdate};

impl Planner {
    /// Plans the next step of each service.
    pub(super) fn previous_pools(&mut self, input: &PlannerInput<'_>, now: Time) -> Option<Command> {
        let state = input.state;
        let pools = input.service_pools?;
        let version = state.config.version;
        // Skip the loop over thousands of services if none has changed and no node has an override.
        if self.previous_pools_version == version
            && self.previous_pools_revision == state.managed.revision
            && self.reports.values().all(|(_, report)| report.overridden.is_empty())
        {
            return None;
        }

        let removed = state.previous_pools.keys().filter(|service| !pools.contains_key(*service));
        let mut previous_pools: BTreeMap<_, _> = removed.map(|service| (service.clone(), None)).collect();
        for (service, pool) in pools {
            let update = match state.previous_pools.get(service) {
                None => Some(PreviousPoolUpdate { pool: pool.clone(), has_override: false, was_scheduled: false }),
                Some(&PreviousPool { pool: ref removed, has_override, was_scheduled, .. })
                    if !state.pools.contains_key(removed) =>
                {
                    Some(PreviousPoolUpdate { pool: pool.clone(), has_override, was_scheduled })
                }
                Some(previous) => self.plan_previous_pool(state, service, previous, pool, now),
            };
            if update.is_some() {
                previous_pools.insert(service.clone(), update);
            }
        }
        if previous_pools.is_empty() {
            self.previous_pools_version = version;
            self.previous_pools_revision = state.managed.revision;
            return None;
        }
        Some(Command::SetPreviousPools { version, previous_pools })
    }

    /// Returns whether the node with the report `own` has all pool overrides of the serving nodes, which may have begun
    /// without a quorum. Without them, it would send open connections of stateless services to the wrong backends.
    pub(super) fn has_all_pool_overrides(&self, state: &ClusterState, own: &NodeReport, now: Time) -> bool {
        let reports = state.members.keys().filter(|id| state.is_up(**id)).filter_map(|id| self.report(*id, now));
        let mut overridden = reports.flat_map(|report| report.overridden.keys());
        overridden.all(|service| own.overridden.contains_key(service) || !state.previous_pools.contains_key(service))
    }

    /// Returns the next step for a service whose configured pool is `pool`, if one is due.
    fn plan_previous_pool(
        &self,
        state: &ClusterState,
        service: &str,
        previous: &PreviousPool,
        pool: &str,
        now: Time,
    ) -> Option<PreviousPoolUpdate> {
        let reports = state.members.keys().filter_map(|id| self.report_since(*id, previous, now));
        let was_scheduled =
            previous.was_scheduled || reports.clone().any(|report| report.formerly_scheduled.contains(service));
        if !previous.has_override || was_scheduled != previous.was_scheduled {
            let is_reported = reports.clone().any(|report| report.overridden.contains_key(service));
            return is_reported.then(|| PreviousPoolUpdate {
                pool: previous.pool.clone(),
                has_override: true,
                was_scheduled,
            });
        }
        let can_end = state.present_nodes().all(|id| {
            self.report_since(id, previous, now).is_some_and(|report| report.overridden.get(service) == Some(&true))
        });
        let has_override = previous.pool != pool;
        can_end.then(|| PreviousPoolUpdate {
            pool: pool.to_owned(),
            has_override,
            was_scheduled: was_scheduled && has_override,
        })
    }

    /// Returns a node's report, if the node has installed the last step.
    fn report_since(&self, id: NodeId, previous: &PreviousPool, now: Time) -> Option<&NodeReport> {
        self.report(id, now).filter(|report| report.installed >= previous.since)
    }
}
