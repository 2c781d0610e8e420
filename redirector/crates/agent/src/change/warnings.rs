//! What an operator should know before a change.

use std::net::IpAddr;

use crate::reconcile::next_hops;

/// The warnings about a change. Some need responses from the network, for which the agent's loop does not wait.
#[derive(Default)]
pub(crate) struct Warnings {
    pub(crate) known: Vec<String>,
    /// New next hops with the indices of their interfaces, and the nodes behind them.
    pub(super) hops: Vec<((u32, IpAddr), String)>,
}

impl Warnings {
    /// Asks the new next hops by ARP or ND, and returns all warnings.
    pub(crate) async fn collect(self) -> Vec<String> {
        let Self { mut known, hops } = self;
        let unreachable = next_hops::unreachable(hops.iter().map(|(hop, _)| *hop).collect()).await;
        for ((_, address), node) in hops.into_iter().filter(|(hop, _)| unreachable.contains(hop)) {
            known.push(format!(
                "{address}, the next hop of {node}, does not answer ARP or ND here: packets to {node} would be lost"
            ));
        }
        known
    }
}
