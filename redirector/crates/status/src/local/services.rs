//! Services that have no healthy backend, or too few.

use std::collections::{BTreeMap, BTreeSet};

use redirector_node::path_health::backends::Backends;
use redirector_policy::backend::record::BackendPhase;
use redirector_policy::backend::verdict::BackendVerdict;

use super::NodeFacts;
use crate::problem::{ClusterProblem, PROBLEMS_PER_KIND, ProblemKind};

impl NodeFacts<'_> {
    pub(super) fn down_services(&self, managed_pools: &BTreeSet<&str>) -> Vec<ClusterProblem> {
        let empty = self.config.services_without_backends();
        let empty_pools: BTreeMap<&String, &String> = empty.map(|service| (&service.name, &service.pool)).collect();
        let mut problems = Vec::new();
        for service in self.node.backends().policy.summary().down_services.iter().take(PROBLEMS_PER_KIND) {
            let fails_open = self.fails_open(service);
            let (cause, next) = match empty_pools.get(service) {
                Some(pool) if managed_pools.contains(pool.as_str()) => {
                    ("its controller has found no backend", "kubectl get endpointslices -A".to_owned())
                }
                Some(pool) => {
                    ("its pool has no backend", format!("redirector add backend {pool}/NAME address=ADDRESS"))
                }
                None if self.has_paused(service) => (
                    "a node without a quorum has paused its pool, which has `one_active`",
                    "redirector get nodes".to_owned(),
                ),
                None if fails_open => (
                    "no backend of its pool passes the checks, so the pool fails open: if they are wrong, clients are \
                     still served",
                    "redirector get backends".to_owned(),
                ),
                None => ("no backend of its pool passes the checks", "redirector get backends".to_owned()),
            };
            problems.push(ClusterProblem {
                fails_open,
                ..ClusterProblem::new(ProblemKind::ServiceDown, service, cause, next)
            });
        }
        problems
    }

    /// Returns whether a service's pool is in panic mode, and has a backend that may serve although it fails its checks.
    fn fails_open(&self, name: &str) -> bool {
        let catalog = &self.desired.catalog;
        let Some((&service, spec)) = catalog.services.iter().find(|(_, spec)| spec.name == name) else { return false };
        let Backends { policy, checks, .. } = self.node.backends();
        // A probe may go to another port, so only an L4 check shows that clients are refused.
        let refuses_clients =
            |id| checks.failed_l4_checks.contains(&id) || checks.closed_on_failed.contains(&(id, service));

        let backends = catalog.backends_of(spec.pool).filter_map(|(id, _)| Some((id, policy.records().get(&id)?)));
        let mut used = backends.filter(|(_, record)| record.phase() == BackendPhase::Panic);
        used.any(|(id, record)| match record.verdict() {
            BackendVerdict::Down => false,
            verdict => !verdict.is_refusal() || !refuses_clients(id),
        })
    }

    /// Returns whether this node stops a service to avoid a split brain. Its backends may all be healthy.
    fn has_paused(&self, name: &str) -> bool {
        let catalog = &self.desired.catalog;
        let mut named = catalog.services.values().filter(|service| service.name == name);
        self.node.backends().policy.is_paused()
            && named.any(|service| catalog.pools[&service.pool].rules.has_one_active)
    }

    /// Names the services that are up, but in panic mode or on their backup.
    pub(super) fn degraded_services(&self) -> impl Iterator<Item = ClusterProblem> {
        let catalog = &self.desired.catalog;
        let down = &self.node.backends().policy.summary().down_services;
        let in_panic =
            catalog.services.iter().filter(|(_, service)| self.desired.overlay.panic_pools.contains(&service.pool));
        in_panic.filter(|(_, service)| !down.contains(&service.name)).map(|(id, service)| {
            let pool = &catalog.pools[&service.pool].name;
            let cause = if self.desired.overlay.on_backup.contains(id) {
                format!("all backends of pool {pool} fail or drain, so its backup serves")
            } else {
                format!("panic mode: too few backends of pool {pool} are healthy, so unhealthy ones serve too")
            };
            ClusterProblem::new(ProblemKind::ServiceDegraded, &service.name, cause, "redirector get backends")
        })
    }
}
