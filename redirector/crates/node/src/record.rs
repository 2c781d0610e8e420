//! May this node serve? The [`NodeRecord`] has all facts that the answer depends on. What heartbeats, VIPs, slots and
//! `status` say about this node is derived from it.
//!
//! ```text
//!                           the cluster lists it as up             drain, removal, poor health,
//!                                                                  a faulty link, or outdated state
//! start ─► syncing ───────────────────────────────────────► serving ─────────────────────────► handing over
//!             ▲                                              │   ▲                                  │
//!             └────── the cluster lists it as down ──────────┘   └───────── the cause ends ─────────┘
//! ```
//!
//! A node that hands over still forwards the packets that reach it. An isolated node serves although it is not in sync,
//! since it may be the last one.

use redirector_ebpf::tables::liveness::state;

use crate::addresses::liveness::Eligibility;
use crate::eligibility::Verdict;

/// Whether this node has the flows that it needs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Readiness {
    /// It must not serve yet.
    #[default]
    Waiting,
    /// It serves the packets that reach it, since the cluster lists it as up. But peers that suspect it must not mark it
    /// alive yet: they may have served its slots, and it needs those flows first. After a dead link, it also needs
    /// new results of its health checks.
    CatchingUp,
    /// It has all flows, or the wait for them has timed out.
    Ready,
}

/// This node's state, as logs and events name it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SelfState {
    /// It does not have all its flows yet.
    Syncing,
    Active,
    /// No peer replies any more. Either this node is isolated, or it is the last one.
    Isolated,
}

/// The facts that decide whether this node may serve.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeRecord {
    /// Whether it has its flows.
    pub readiness: Readiness,
    /// Whether every peer that was alive is suspect, and no other peer replies.
    pub is_isolated: bool,
    /// Whether the cluster has committed to drain it.
    pub is_draining: bool,
    /// Whether the cluster's configuration lacks it, or the members refuse its connections.
    pub is_removed: bool,
    /// How its health and its links compare with those of its peers.
    pub verdict: Verdict,
    /// Whether its links are so bad that even a drained peer serves better. It is then no last resort itself.
    pub has_left_to_drained_peer: bool,
    /// Whether it has long received no committed state, although a peer has.
    pub is_outdated: bool,
}

impl NodeRecord {
    /// Returns the state for logs and events.
    pub fn state(&self) -> SelfState {
        match self.readiness {
            _ if self.is_isolated => SelfState::Isolated,
            Readiness::Waiting => SelfState::Syncing,
            Readiness::CatchingUp | Readiness::Ready => SelfState::Active,
        }
    }

    /// Returns whether the packets of clients may enter at this node.
    pub fn may_serve(&self) -> bool {
        self.state() != SelfState::Syncing
    }

    /// Returns whether an operator has drained or removed it.
    pub fn is_leaving(&self) -> bool {
        self.is_draining || self.is_removed
    }

    /// Returns whether it gives up its slots and VIPs by itself, since a peer serves better.
    pub fn is_impaired(&self) -> bool {
        self.verdict != Verdict::Serves || self.is_outdated
    }

    /// Returns whether its traffic moves to its peers, for either reason.
    pub(crate) fn hands_over(&self) -> bool {
        self.is_leaving() || self.is_impaired()
    }

    /// Returns whether it may be the Raft leader. A lossy link would delay every commit, also those that move its slots.
    pub fn may_lead(&self) -> bool {
        !self.is_removed && self.verdict != Verdict::Lossy
    }

    /// Returns the [`state`] in its heartbeats.
    pub(crate) fn heartbeat_state(&self) -> u8 {
        match self.readiness {
            Readiness::Waiting | Readiness::CatchingUp => state::SYNCING,
            Readiness::Ready if self.hands_over() => state::DRAINING,
            Readiness::Ready => state::ACTIVE,
        }
    }

    /// Returns whether it may hold VIPs and announce routes, provided that XDP is attached.
    pub(crate) fn vip_eligibility(&self) -> Eligibility {
        if !self.may_serve() {
            Eligibility::Ineligible
        } else if self.is_removed {
            Eligibility::Draining
        } else if self.verdict == Verdict::Lossy {
            Eligibility::Lossy
        } else if self.has_left_to_drained_peer {
            Eligibility::Draining
        } else if self.hands_over() {
            Eligibility::LastResort
        } else {
            Eligibility::Ready
        }
    }
}

#[cfg(test)]
mod tests {
    use Eligibility::{Draining, Ineligible, LastResort, Lossy, Ready};
    use state::{ACTIVE, DRAINING, SYNCING};

    use super::*;

    #[test]
    fn heartbeats_vips_and_leadership_follow_the_record() {
        let new = NodeRecord::default();
        let ready = NodeRecord { readiness: Readiness::Ready, ..new };
        for (record, heartbeat, vips, may_lead) in [
            (new, SYNCING, Ineligible, true),
            (NodeRecord { is_draining: true, ..new }, SYNCING, Ineligible, true),
            (NodeRecord { is_removed: true, ..new }, SYNCING, Ineligible, false),
            (NodeRecord { is_isolated: true, ..new }, SYNCING, Ready, true),
            (NodeRecord { readiness: Readiness::CatchingUp, ..new }, SYNCING, Ready, true),
            (ready, ACTIVE, Ready, true),
            (NodeRecord { is_isolated: true, ..ready }, ACTIVE, Ready, true),
            (NodeRecord { is_draining: true, ..ready }, DRAINING, LastResort, true),
            (NodeRecord { is_outdated: true, ..ready }, DRAINING, LastResort, true),
            (NodeRecord { verdict: Verdict::Unhealthy, ..ready }, DRAINING, LastResort, true),
            (NodeRecord { verdict: Verdict::LinkFault, ..ready }, DRAINING, LastResort, true),
            (NodeRecord { verdict: Verdict::Lossy, ..ready }, DRAINING, Lossy, false),
            (NodeRecord { verdict: Verdict::Lossy, is_draining: true, ..ready }, DRAINING, Lossy, false),
            (NodeRecord { is_removed: true, ..ready }, DRAINING, Draining, false),
            (NodeRecord { is_removed: true, is_isolated: true, ..ready }, DRAINING, Draining, false),
        ] {
            assert_eq!(record.heartbeat_state(), heartbeat, "{record:?}");
            assert_eq!(record.vip_eligibility(), vips, "{record:?}");
            assert_eq!(record.may_lead(), may_lead, "{record:?}");
        }
    }
}
