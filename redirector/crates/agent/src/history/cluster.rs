//! Puts the histories of several nodes on this node's clock.

use redirector_policy::event::Moment;
use redirector_status::history::{ClusterHistory, NodeHistory, PlacedHistory};

use crate::request::{PeerResponse, Rejection};

/// Joins this node's history and those of its peers. Their `clocks` come from a separate, small request, since the
/// transfer time of a long history would distort the clock offsets.
pub fn cluster_history(
    own: NodeHistory,
    clocks: &[PeerResponse<Moment, Rejection>],
    peers: Vec<PeerResponse<NodeHistory, Rejection>>,
) -> ClusterHistory {
    let now = own.now;
    let own = PlacedHistory { history: own, there: now, here_ms: now.at_ms };
    let mut all = ClusterHistory { now_ms: now.at_ms, nodes: vec![own], unanswered: Vec::new() };
    for peer in peers {
        let clock = clocks.iter().find(|clock| clock.node == peer.node).map(|clock| (&clock.response, clock.midway_ms));
        match (peer.response, clock) {
            (Ok(history), Some((Ok(there), midway_ms))) => {
                let here_ms = now.at_uptime(midway_ms).at_ms;
                all.nodes.push(PlacedHistory { history, there: *there, here_ms });
            }
            // A witness rejects the request. It records no faults, so it does not count as unanswered.
            (Err(Rejection { is_temporary: false, .. }), _) => {}
            _ => all.unanswered.push(peer.name),
        }
    }
    all
}
