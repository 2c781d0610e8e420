//! Plans the pool overrides of services.
//!
//! ```text
//! no override ─ a node sets one ─► override ─ no node needs that ─► previous pool = its pool ─ again ─► no override
//! ```
//!
//! The end takes two steps for the same reason as that of a [migration](crate::maglev::migration).

use std::collections::BTreeMap;

use redirector_base::clock::Time;
use redirector_base::node::NodeId;

use super::{NodeReport, Planner, PlannerInput};
use crate::state::{ClusterState, Command, NextHome, ServiceHome};

impl Planner {
    /// Plans the next step of each service.
    pub(super) fn homes(&mut self, view: &PlannerInput<'_>, now: Time) -> Option<Command> {
        let (state, pools) = (view.state, view.service_pools?);
        let version = state.config.version;
        if self.homes_version == version && self.reports.values().all(|(_, report)| report.diverted.is_empty()) {
            return None;
        }
        let removed = state.homes.keys().filter(|service| !pools.contains_key(*service));
        let mut homes: BTreeMap<_, _> = removed.map(|service| (service.clone(), None)).collect();
        for (service, pool) in pools {
            let next = match state.homes.get(service) {
                None => Some((pool, false)),
                Some(home) if !state.pools.contains_key(&home.pool) => Some((pool, home.is_diverted)),
                Some(home) => self.next_home(state, service, home, pool, now),
            };
            if let Some((pool, is_diverted)) = next {
                homes.insert(service.clone(), Some(NextHome { pool: pool.clone(), is_diverted }));
            }
        }
        if homes.is_empty() {
            self.homes_version = version;
            return None;
        }
        Some(Command::SetHomes { version, homes })
    }

    /// Returns whether the node with this report has all pool overrides that serving nodes have. They may have begun
    /// without a quorum. A node that does not know would send the open connections of a stateless service to other
    /// backends.
    pub(super) fn has_all_diversions(&self, state: &ClusterState, own: &NodeReport, now: Time) -> bool {
        let reports = state.members.keys().filter(|id| state.is_up(**id)).filter_map(|id| self.report(*id, now));
        let mut diverted = reports.flat_map(|report| report.diverted.keys());
        diverted.all(|service| own.diverted.contains_key(service) || !state.homes.contains_key(service))
    }

    /// Returns the new value for the previous pool of a service with this configured `pool`, and whether it has a pool
    /// override then.
    fn next_home<'a>(
        &self,
        state: &ClusterState,
        service: &str,
        home: &'a ServiceHome,
        pool: &'a String,
        now: Time,
    ) -> Option<(&'a String, bool)> {
        let could_stop = |id: NodeId| {
            let report = self.report(id, now).filter(|report| report.installed >= home.since)?;
            report.diverted.get(service).copied()
        };
        let mut nodes = state.members.keys().copied();
        if !home.is_diverted {
            return nodes.any(|id| could_stop(id).is_some()).then_some((&home.pool, true));
        }
        nodes.all(|id| !state.is_present(id) || could_stop(id) == Some(true)).then_some((pool, home.pool != *pool))
    }
}
