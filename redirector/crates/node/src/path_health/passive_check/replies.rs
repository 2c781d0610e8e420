//! Tells the passive check whether this node would have seen a backend's reply, so that a missing one is a failure.
//!
//! In mode `nat`, a reply passes the backend's gateway, which may not be the node that has sampled its request. So the
//! nodes exchange their counts of replies.

use std::time::Duration;

use redirector_types::time::Time;

/// How the replies on a path reach their clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ReplyRoute {
    /// By direct server return, so no node sees them.
    #[default]
    Direct,
    /// Through the node that has sent the request.
    SameNode,
    /// Through any node. A count does not show which requests were answered: it includes ACKs, or other services.
    Gateway,
    /// Through any node, and all are datagrams of one service. So each one stands for an answered request.
    GatewayOfOneUdpService,
}

/// The replies on one path.
#[derive(Debug, Default)]
pub(crate) struct Replies {
    pub(crate) route: ReplyRoute,
    own_count: u64,
    peer_count: u64,
    /// When the count of the peers last changed.
    passed_peer_at: Time,
    /// The counts may lack later replies.
    counted_until: Time,
    /// The replies since the last round.
    recent: u64,
}

impl Replies {
    /// Records the totals of this node and of its peers.
    pub(crate) fn count(&mut self, own_count: u64, peer_count: u64, counted_until: Time, now: Time) {
        if peer_count != self.peer_count {
            self.passed_peer_at = now;
        }
        let growth =
            own_count.saturating_sub(self.own_count).saturating_add(peer_count.saturating_sub(self.peer_count));
        self.recent = self.recent.saturating_add(growth);
        self.own_count = own_count;
        self.peer_count = peer_count;
        self.counted_until = counted_until;
    }

    /// Returns how many datagrams were answered since the last call, as far as the counts show.
    pub(super) fn take_answers(&mut self) -> usize {
        let recent = std::mem::take(&mut self.recent);
        if self.route == ReplyRoute::GatewayOfOneUdpService { recent as usize } else { 0 }
    }

    /// Returns for how long after a request this node would have learned of its response.
    pub(super) fn watched_for(&self, sent_at: Time, now: Time) -> Duration {
        match self.route {
            ReplyRoute::Direct => Duration::ZERO,
            ReplyRoute::SameNode => now - sent_at,
            ReplyRoute::Gateway if self.passed_peer_at >= sent_at => Duration::ZERO,
            ReplyRoute::Gateway | ReplyRoute::GatewayOfOneUdpService => self.counted_until - sent_at,
        }
    }
}
