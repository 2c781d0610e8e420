//! Notices that the controller's own Node may be faulty. Its plans would then blame healthy Nodes, and refuse valid Services.

use std::collections::BTreeSet;

use super::Resources;
use crate::agent::Committed;
use crate::controller::service::family_of;
use crate::controller::survey::Findings;
use crate::node;
use crate::settings::Settings;

/// Returns why a controller on another Node should take over.
pub(crate) fn own_fault(
    own_node: &str,
    settings: &Settings,
    resources: &Resources,
    committed: &Committed,
    findings: &Findings,
) -> Option<&'static str> {
    if lacks_subnet(settings, resources, committed) {
        Some("it has no subnet in an IP family that the pools and other Nodes have")
    } else if findings.has_faulty_link(own_node) {
        Some("its link is faulty")
    } else if reaches_only_itself(own_node, findings) {
        Some("its checks fail on all other Nodes")
    } else {
        None
    }
}

/// Returns whether this Node lacks a subnet in a needed IP family. The controller knows only its own Node's subnets.
fn lacks_subnet(settings: &Settings, resources: &Resources, committed: &Committed) -> bool {
    let own: BTreeSet<_> = committed.subnets.iter().map(|subnet| family_of(subnet.addr())).collect();
    let all: BTreeSet<_> =
        resources.nodes.iter().flat_map(|node| node::internal_addresses(node)).map(family_of).collect();
    let ranges = settings.pools.iter().filter(|pool| pool.needs_subnet()).flat_map(|pool| &pool.addresses);
    ranges.map(|range| family_of(range.first)).any(|family| all.contains(family) && !own.contains(family))
}

/// One faulty Node is more likely than several. With only one other Node, either may be the faulty one.
fn reaches_only_itself(own_node: &str, findings: &Findings) -> bool {
    let mut others: BTreeSet<&str> =
        findings.ways.values().flat_map(|ways| ways.by_node.keys()).map(String::as_str).collect();
    let reaches_itself = others.remove(own_node) && !findings.are_most_ways_broken(own_node);
    reaches_itself && others.len() >= 2 && others.iter().all(|node| findings.are_most_ways_broken(node))
}
