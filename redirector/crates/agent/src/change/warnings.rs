//! Warnings about a valid change that may still do harm, such as a next hop or DNS name that does not resolve.

use std::collections::HashSet;
use std::net::IpAddr;

use redirector_config::Config;
use redirector_dataplane::network::next_hops;
use redirector_ebpf::tables::names::kind;
use redirector_tables::desired::DesiredTables;

use crate::dns::review::UnprovenNames;

/// The warnings about a change. Some need responses from the network, for which the agent's loop does not wait.
#[derive(Default)]
pub(crate) struct Warnings {
    pub(crate) known: Vec<String>,
    /// New next hops with the indices of their interfaces, and the nodes behind them.
    pub(super) hops: Vec<((u32, IpAddr), String)>,
    pub(super) names: Option<UnprovenNames>,
}

impl Warnings {
    /// Asks the new next hops by ARP or ND, looks up the new names, and returns all warnings.
    pub(crate) async fn collect(self) -> Vec<String> {
        let Self { mut known, hops, names } = self;
        let unreachable = next_hops::unreachable(hops.iter().map(|(hop, _)| *hop).collect()).await;
        for ((_, address), node) in hops.into_iter().filter(|(hop, _)| unreachable.contains(hop)) {
            known.push(format!(
                "{address}, the next hop of {node}, does not answer ARP or ND here: packets to {node} would be lost"
            ));
        }
        if let Some(names) = names {
            known.extend(names.warnings().await);
        }
        known
    }
}

/// Warns of each service that remains while the change removes a pool in which it has open connections.
pub(super) fn lost_pools(running: &DesiredTables, next: &Config) -> Vec<String> {
    let renamed = running.pool_inputs.renames_in(next).pools;
    let pools: HashSet<&str> =
        next.pools.iter().map(|pool| &pool.name).chain(renamed.keys()).map(String::as_str).collect();
    let mut warnings = Vec::new();
    for service in next.services.iter().map(|service| &service.name) {
        let Some(id) = running.registry.id(kind::SERVICE, service) else { continue };
        let mut used =
            running.pools_with_flows(id as u16).filter_map(|pool| running.registry.name(kind::POOL, pool.into()));
        if let Some(pool) = used.find(|pool| !pools.contains(pool)) {
            warnings.push(format!(
                "open connections of service {service} in pool {pool} may end: keep the pool until they are closed"
            ));
        }
    }
    warnings
}
