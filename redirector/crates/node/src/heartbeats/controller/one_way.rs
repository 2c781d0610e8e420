//! Notices a peer that replies to heartbeats, but is isolated because its own requests are lost.
//!
//! XDP sends a reply back to the sender's MAC address, while a request follows the peer's routes and neighbour entries.
//! If one of these is wrong, only the peer sees a failure. It then treats this node as dead, and resets the connections
//! to backends on this node. So this node must forward no packets to it.

use std::collections::{BTreeMap, BTreeSet};

use redirector_ebpf::tables::liveness::NodeStatus;
use redirector_tables::liveness::LivenessTables;
use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::{LivenessController, reported_view};

/// A peer counts as isolated one way after this many replies without a request. A peer that returns from another kind
/// of isolation sends a request sooner. It must not be avoided, since it has flows that this node lacks.
const REPLIES_WITHOUT_REQUEST: u64 = 3;

/// An agent that has been inactive for this long has stalled. That explains its missing requests.
const STALLED_AGENT_AGE_MS: u32 = 150;

/// The counters of a link when the peer's last request arrived, or when the link or the peer's agent last resumed.
#[derive(Clone, Copy, Default)]
pub(super) struct LastRequest {
    request: u64,
    reply: u64,
}

impl LivenessController {
    /// Returns the peers that have an agent, see no other node alive, and only reply on each link that works.
    pub(super) fn peers_isolated_one_way(&mut self, maps: &impl LivenessTables, time: Time) -> BTreeSet<NodeId> {
        let mut only_replies = BTreeMap::new();
        for &(node, interface) in &self.links {
            let rx = maps.link_rx(node, interface);
            let responds = self.responds(maps, node, interface, time);
            let current = LastRequest { request: rx.last_peer_request.load(), reply: rx.last_reply.load() };
            let last = self.last_requests.entry((node, interface)).or_default();
            let has_stalled = NodeStatus::of(rx.node_status.load()).agent_age >= STALLED_AGENT_AGE_MS;
            if !responds || has_stalled || current.request != last.request {
                *last = current;
            }
            if responds {
                *only_replies.entry(node).or_insert(true) &= current.reply >= last.reply + REPLIES_WITHOUT_REQUEST;
            }
        }

        let mut isolated = BTreeSet::new();
        for (node, rx) in self.newest_heartbeats(maps).filter(|(node, _)| only_replies.get(node) == Some(&true)) {
            let view = reported_view(rx);
            let mut others = self.configured_peers.iter().chain([&self.me]).filter(|other| **other != node);
            let sees_peer = others.any(|other| view.is_alive(other.0));
            if !sees_peer && self.has_active_agent(node) {
                isolated.insert(node);
            }
        }
        isolated
    }
}
