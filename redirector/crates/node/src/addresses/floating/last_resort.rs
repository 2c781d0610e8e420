//! With `last_resort`, a node whose local check fails gives its floating VIPs up only if another node passes its own.

use std::collections::BTreeMap;

use redirector_types::node::NodeId;

use super::HostEligibility;
use crate::addresses::liveness::ClusterLiveness;

/// What a peer has last said about a VIP group.
#[derive(Clone, Copy, Debug, Default)]
pub struct PeerReport {
    /// Whether its local checks pass. `None`: there is no result yet.
    pub passes_checks: Option<bool>,
    /// Whether it holds the group.
    pub is_held: bool,
}

/// Returns the eligibility of a host whose local check fails. `peers` are the other nodes of the group.
pub fn after_failure(peers: &BTreeMap<NodeId, PeerReport>, view: &ClusterLiveness) -> HostEligibility {
    let mut eligibility = HostEligibility::Eligible;
    for (&peer, report) in peers.iter().filter(|(peer, _)| view.alive.is_alive(peer.0)) {
        let can_take_over = view.can_take_over(peer);
        match report.passes_checks {
            Some(true) if can_take_over => return HostEligibility::Ineligible,
            Some(false) => {}
            // This node must not preempt a healthy holder whose agent restarts, or has not responded yet.
            _ if can_take_over || report.is_held => eligibility = HostEligibility::Pending,
            _ => {}
        }
    }
    eligibility
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_check_counts_only_while_a_peer_is_better() {
        use HostEligibility::{Eligible, Ineligible, Pending};
        for (state, passes_checks, is_held, expected) in [
            ("ready", Some(true), false, Ineligible),
            ("ready", Some(false), true, Eligible),
            ("ready", None, false, Pending),
            ("dead", Some(true), true, Eligible),
            ("drained", Some(true), false, Eligible),
            ("without agent", Some(true), true, Pending),
            ("without agent", None, false, Eligible),
        ] {
            let mut view = ClusterLiveness::default();
            view.alive.set(2, state != "dead");
            view.ineligible.set(2, state == "drained");
            view.without_agent.set(2, state == "without agent");
            let peers = [(NodeId(2), PeerReport { passes_checks, is_held })].into();
            assert_eq!(after_failure(&peers, &view), expected, "{state}: {peers:?}");
        }
    }
}
