//! Warnings for the operator about configuration changes that are allowed, but may have unintended effects.

use std::net::IpAddr;

use redirector_config::{Config, Drain};
use redirector_types::net::interface::Interface;
use redirector_types::node::{NodeId, name};

use crate::backend::BackendPolicy;
use crate::state::ClusterState;

/// Returns a warning if a file has left members out. The operator may have meant to remove them.
pub fn unlisted_members(file: &str, unlisted: &[String]) -> Option<String> {
    let names = unlisted.join(", ");
    (!unlisted.is_empty()).then(|| {
        format!("members that {file} does not list stay: {names}. Only `redirector remove member` removes one")
    })
}

/// Returns a warning if backends stay drained although a configuration would let them serve.
pub fn kept_drains(drains: &[Drain]) -> Option<String> {
    still_drained("backends", drains.iter().map(Drain::name).collect())
}

/// Returns a warning if nodes are drained, which no configuration changes.
pub fn drained_nodes(state: &ClusterState) -> Option<String> {
    let drained = state.members.keys().filter(|id| state.is_draining(**id) && !state.is_drained_by_rollout(**id));
    still_drained("nodes", drained.map(|id| name(*id)).collect())
}

fn still_drained(kind: &str, names: Vec<String>) -> Option<String> {
    (!names.is_empty()).then(|| format!("these {kind} stay drained until `redirector undrain`: {}", names.join(", ")))
}

/// Returns what an operator has to do for each node that a change removes. A change that removes all is refused.
pub fn removals(running: &Config, next: &Config) -> Vec<String> {
    if next.members.is_empty() {
        return Vec::new();
    }
    let removed = running.voters().map(|(id, _)| id).filter(|id| next.voters().all(|(listed, _)| listed != *id));
    removed.map(advice_after_removal).collect()
}

fn advice_after_removal(id: NodeId) -> String {
    let node = name(id);
    format!("if {node} still runs, stop its agent once it has left the cluster, and run `redirector unload` there")
}

/// Returns a warning for each pool that a new configuration would bring into panic mode.
pub fn panics(policy: &BackendPolicy, next: &Config) -> impl Iterator<Item = String> {
    next.pools.iter().filter_map(|pool| {
        let share = policy.panic_after(pool)?;
        let name = &pool.name;
        Some(format!(
            "{share} % of pool {name} would be healthy, since backends are down: panic mode would use those too"
        ))
    })
}

/// Returns the next hops of other nodes that a change adds, by interface index and address, with the node's name. It
/// leaves out those with a `vlan`, for which the host may have no interface.
pub fn new_next_hops(running: &Config, next: &Config, interfaces: &[Interface]) -> Vec<((u32, IpAddr), String)> {
    let mut hops = Vec::new();
    for member in next.members.iter().filter(|member| member.id != next.node.id && member.vlan == 0) {
        let mut running_members = running.members.iter();
        let is_known = running_members.any(|old| old.interface == member.interface && old.next_hop == member.next_hop);
        if !is_known && let Some(interface) = interfaces.iter().find(|it| it.name == member.interface.as_str()) {
            hops.push(((interface.index, member.next_hop), member.name.clone()));
        }
    }
    hops
}
