//! Split-brain protection for pools with `one_active`, in which only one backend may get traffic at a time.
//!
//! Only the Raft leader changes the active backend. A node that misses that change would keep using the old one. So a
//! node pauses these pools when it loses [`Trust`] in its copy of the committed state.
//!
//! It then hands over its VIPs and slots, and its packets are passed on. Without a peer, it rejects new clients, and
//! drops the packets of open connections.

use std::collections::BTreeSet;
use std::time::Duration;

use redirector_types::node::NodeId;
use redirector_types::time::Time;

use crate::state::ClusterState;

/// An isolation, or its end, must last this long before the trust changes. An election must not interrupt connections.
const SETTLE_TIME: Duration = Duration::from_secs(1);

/// A new agent has this long to connect to the quorum.
const START_TIME: Duration = Duration::from_secs(5);

/// Whether a node can rely on the active backends in its committed state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Trust {
    /// The agent has just started, and its log may be old. An active backend stays, and no other one starts.
    #[default]
    Unknown,
    /// The other nodes cannot switch the active backend without this node learning of it.
    Full,
    /// The other nodes can commit without this one, so all backends are paused. Connections are not reset, since there
    /// may have been no switch.
    Lost,
}

/// What heartbeats say about the other voters.
#[derive(Clone, Copy, Debug)]
pub struct Voters {
    /// Whether the voters that this node does not hear are a quorum.
    unheard_are_quorum: bool,
    /// Whether a live peer has a newer state.
    is_any_ahead: bool,
}

impl Voters {
    /// Evaluates the heartbeats. `is_alive` must be true for this node, and false for witnesses, which send no
    /// heartbeats. `ahead` are the peers with a newer state.
    pub fn new(state: &ClusterState, is_alive: impl Fn(NodeId) -> bool, ahead: BTreeSet<NodeId>) -> Self {
        let unheard = state.voters().filter(|id| !is_alive(*id)).count();
        Self { unheard_are_quorum: unheard * 2 > state.voters().count(), is_any_ahead: ahead.into_iter().any(is_alive) }
    }
}

/// Derives this node's [`Trust`] from its contact with the other voters.
#[derive(Debug, Default)]
pub(super) struct TrustTracker {
    pub(super) trust: Trust,
    /// Whether the others can commit without this node.
    is_isolated: bool,
    /// When `is_isolated` last changed. `None` before the first observation.
    since: Option<Time>,
}

impl TrustTracker {
    pub(super) fn observe(&mut self, has_quorum: bool, voters: Voters, now: Time) {
        let is_isolated = !has_quorum && (voters.unheard_are_quorum || voters.is_any_ahead);
        if is_isolated != self.is_isolated {
            self.is_isolated = is_isolated;
            self.since = None;
        }

        let elapsed = now - *self.since.get_or_insert(now);
        let delay = if self.trust == Trust::Unknown { START_TIME } else { SETTLE_TIME };
        if is_isolated && elapsed >= delay {
            self.trust = Trust::Lost;
        } else if !is_isolated && !voters.is_any_ahead && elapsed >= SETTLE_TIME {
            self.trust = Trust::Full;
        }
    }

    /// Returns whether the trust is lost, or is about to be.
    pub(super) fn is_in_doubt(&self) -> bool {
        self.trust == Trust::Lost || self.is_isolated
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each letter is half a second: as a `m`ember of a quorum, the same but `b`ehind, and without one while the unheard
    /// voters are `f`ew, or `s`o many that they are a quorum, or a peer is `a`head.
    fn trust_after(times: &str) -> Trust {
        let mut trust_tracker = TrustTracker::default();
        for (letter, step) in times.chars().zip(0u32..) {
            let voters = Voters { unheard_are_quorum: letter == 's', is_any_ahead: "ab".contains(letter) };
            trust_tracker.observe("mb".contains(letter), voters, Time::ZERO + step * Duration::from_millis(500));
        }
        trust_tracker.trust
    }

    #[test]
    fn trust_ends_when_the_others_can_commit_alone() {
        for (times, trust, case) in [
            ("mm", Trust::Unknown, "consensus claims a quorum at its start"),
            ("mmssssss", Trust::Unknown, "a new agent still connects"),
            ("mmsssssssssss", Trust::Lost, "a new agent finds no quorum"),
            ("mbbbb", Trust::Unknown, "its log is old"),
            ("mbbbbm", Trust::Full, "it has caught up"),
            ("mmmssmss", Trust::Full, "two elections"),
            ("mmmsss", Trust::Lost, "a partition"),
            ("mmmaaa", Trust::Lost, "only the agents are isolated"),
            ("mmmffffffff", Trust::Full, "one of two nodes is dead"),
            ("fff", Trust::Full, "one of two nodes starts alone"),
            ("mmmsssbbbb", Trust::Lost, "it has not caught up after a partition"),
            ("mmmsssmmm", Trust::Full, "it has caught up after a partition"),
        ] {
            assert_eq!(trust_after(times), trust, "{case}");
        }
    }
}
