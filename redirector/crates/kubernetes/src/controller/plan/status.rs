//! Maps the problems of `redirector status` to the Services that they affect, mostly by their subject.

use crate::agent::{ClusterProblem, CommittedBundle};
use crate::events::Reason;

/// The kinds that keep all clients from a Service.
const OUTAGES: [&str; 4] = ["router-unreachable", "service-down", "vip-conflict", "vip-not-held"];

/// The kinds whose subject is a node or the network, and that cost clients of any Service.
const SHARED: [&str; 9] = [
    "checksums-unfinished",
    "config-not-applied",
    "driver-drops",
    "flow-table-full",
    "host-policy",
    "network-faulty",
    "node-drops",
    "node-overloaded",
    "router-unreachable",
];

/// Returns whether a problem is on the way from the clients to the addresses of a Service.
pub(super) fn concerns_addresses(problem: &ClusterProblem, bundle: &CommittedBundle) -> bool {
    // If a node's uplink is down, its VIPs fail over. But the interface of an address pool may be down on all nodes.
    let has_own_interface = bundle.vips().iter().any(|vip| vip.interface.is_some());
    SHARED.contains(&problem.kind.as_str())
        || (problem.kind == "interface-down" && has_own_interface)
        || bundle.vips().iter().any(|vip| problem.address() == Some(vip.address))
}

/// Returns whether the subject of a problem is a service of this Service, its pool, or an active backend there. The status
/// is some seconds old, so it may still name a worker that the Service's pods have left.
pub(super) fn concerns_pool(problem: &ClusterProblem, bundle: &CommittedBundle) -> bool {
    problem.subjects().any(|subject| match subject.split_once('/') {
        Some((pool, backend)) => bundle.active_backends(pool).any(|name| name == backend),
        None => bundle.has_service(subject) || bundle.pool_names().any(|pool| pool == subject),
    })
}

/// Returns the reason and the note of the Event.
pub(super) fn describe(problem: &ClusterProblem) -> (Reason, String) {
    let ClusterProblem { kind, subject, cause, next, seen_by, .. } = problem;
    let reason = if OUTAGES.contains(&kind.as_str()) { Reason::Unavailable } else { Reason::Degraded };
    // If one node alone sees a fault of another, the cause may as well be on that node.
    let reporter = match seen_by.as_slice() {
        [node] if node != subject => format!("seen only by {node}; "),
        _ => String::new(),
    };
    (reason, format!("{kind} of {subject}: {cause} ({reporter}next: {next})"))
}
