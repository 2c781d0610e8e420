//! Keeps a node that returns from isolation from taking clients before it can serve them.
//!
//! An isolated node holds all VIPs and announces all routes, since it may be the last one. When its peers respond again, it
//! lacks their flows for some seconds, and does not forward to them yet. Its peers lack its flows too, so clients must stay
//! where they are:
//!
//! ```text
//! connected ─► isolated ─ a peer responds ─┬─ this node has clients, or its peers may have none ─► connected
//!                                          └─► withdrawn ─ a peer marks it alive, or none serves ─► connected
//!
//! connected ─ a stall ─► resumed ─┬─ its peers have gone on without it ─► withdrawn
//!                                 └─ no sign of that for 1.5 s ─► connected
//! ```
//!
//! A host that has stalled, such as a paused virtual machine, was isolated without noticing it. It withdraws too, if its
//! peers have gone on without it.

use std::time::Duration;

use redirector_types::time::Time;

/// A shorter pause between two packets does not show that the clients have left.
pub(crate) const IDLE_MIN: Duration = Duration::from_millis(500);

/// Once the first backend responds over a repaired link, peers and the other health checks follow within this time.
/// A resumed node waits as long for fresh heartbeats.
const RECOVERY_TIME: Duration = Duration::from_millis(1500);

/// Time limit of a withdrawal. The peers may never mark this node alive, as behind a firewall that passes only
/// heartbeats.
const WITHDRAWN_MAX: Duration = Duration::from_secs(10);

/// The state of the peers on the other side of a partition, once they respond again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum OtherSide {
    /// No peer can serve in this node's place, or a peer already considers this node alive.
    NotServing,
    /// A peer serves, but it may have been isolated too.
    Serving,
    /// The peers had contact with each other, or a quorum. So they will not withdraw.
    Connected,
}

/// The input of one step.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Observation {
    pub(crate) is_isolated: bool,
    /// Whether the agent has not run for [`IDLE_MIN`]. It cannot tell whether the whole host has stalled.
    pub(crate) has_stalled: bool,
    pub(crate) reaches_no_backend: bool,
    /// Counts the packets that this node has sent to backends. The value may be stale unless the node is isolated.
    pub(crate) served_packets: u64,
}

/// Whether this node leaves the clients to its peers.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum Rejoin {
    #[default]
    Connected,
    Isolated(Isolation),
    /// The first heartbeats after a stall have waited in a queue, so only later ones show what the peers have done.
    Resumed {
        at: Time,
    },
    Withdrawn {
        isolation: Isolation,
        until: Time,
    },
}

/// What a node has seen since it lost its last peer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Isolation {
    since: Time,
    served_packets: u64,
    served_at: Time,
    reached_no_backend_at: Option<Time>,
}

impl Isolation {
    fn new(now: Time) -> Self {
        Self { since: now, served_packets: 0, served_at: now, reached_no_backend_at: None }
    }

    fn observe(mut self, seen: Observation, now: Time) -> Self {
        if seen.served_packets != self.served_packets {
            self.served_packets = seen.served_packets;
            self.served_at = now;
        }
        if seen.reaches_no_backend {
            self.reached_no_backend_at = Some(now);
        }
        self
    }

    /// Returns whether no backend responded until a moment ago, so that this node's own link was probably the fault.
    fn had_dead_link(&self, now: Time) -> bool {
        self.reached_no_backend_at.is_some_and(|at| now - at <= RECOVERY_TIME)
    }

    fn has_lost_clients_to(&self, other_side: OtherSide, now: Time) -> bool {
        // Clients that send rarely leave long pauses, so the pause must also cover the second half of the isolation.
        let is_idle = now - self.served_at >= IDLE_MIN.max((now - self.since) / 2);
        match other_side {
            OtherSide::NotServing => false,
            // Idleness is not enough here: on a quiet site both nodes are idle, and both would withdraw.
            OtherSide::Serving => self.had_dead_link(now),
            OtherSide::Connected => self.had_dead_link(now) || is_idle,
        }
    }
}

impl Rejoin {
    /// Advances the state machine in the module's diagram. `other_side` is called only after an isolation or a stall.
    pub(crate) fn step(&mut self, seen: Observation, other_side: impl Fn() -> OtherSide, now: Time) {
        *self = match *self {
            Self::Isolated(isolation) if seen.is_isolated => Self::Isolated(isolation.observe(seen, now)),
            _ if seen.is_isolated => Self::Isolated(Isolation::new(now)),
            Self::Isolated(isolation) if isolation.has_lost_clients_to(other_side(), now) => {
                tracing::info!("node was isolated: leaving the VIPs to its peers until it has their flows");
                Self::Withdrawn { isolation, until: now + WITHDRAWN_MAX }
            }
            Self::Withdrawn { isolation, until } if now < until && other_side() != OtherSide::NotServing => {
                Self::Withdrawn { isolation: isolation.observe(seen, now), until }
            }
            _ if seen.has_stalled => Self::Resumed { at: now },
            Self::Resumed { .. } if other_side() == OtherSide::Connected => {
                tracing::info!("node has stalled: leaving the VIPs to its peers until it has their flows");
                Self::Withdrawn { isolation: Isolation::new(now), until: now + WITHDRAWN_MAX }
            }
            Self::Resumed { at } if now - at < RECOVERY_TIME => Self::Resumed { at },
            _ => Self::Connected,
        };
    }

    /// Returns whether this node's health checks still reflect its dead link. It must not own slots yet: it would
    /// record different backends for new flows than the peers to which it passes them on.
    pub(crate) fn awaits_checks(&self, now: Time) -> bool {
        match self {
            Self::Connected | Self::Resumed { .. } => false,
            Self::Isolated(isolation) | Self::Withdrawn { isolation, .. } => isolation.had_dead_link(now),
        }
    }

    pub(crate) fn is_isolated_without_clients(&self, now: Time) -> bool {
        matches!(self, Self::Isolated(isolation) if now - isolation.served_at >= IDLE_MIN)
    }

    pub(crate) fn is_withdrawn(&self) -> bool {
        matches!(self, Self::Withdrawn { .. })
    }
}

#[cfg(test)]
mod tests {
    use super::OtherSide::{Connected, NotServing, Serving};
    use super::*;

    const BACK: Observation =
        Observation { is_isolated: false, has_stalled: false, reaches_no_backend: false, served_packets: 0 };

    /// Returns the state after an isolation of 10 s, with clients for its first seconds.
    fn after_isolation(busy_s: u64, reaches_no_backend: bool, other_side: OtherSide) -> Rejoin {
        let mut rejoin = Rejoin::default();
        for second in 0..=10 {
            let seen =
                Observation { is_isolated: true, reaches_no_backend, served_packets: second.min(busy_s), ..BACK };
            rejoin.step(seen, || other_side, Time::from_secs(second));
            assert!(!rejoin.is_withdrawn(), "the last node serves");
        }
        rejoin.step(BACK, || other_side, Time::from_secs(10));
        rejoin
    }

    #[test]
    fn node_withdraws_only_if_its_peers_have_the_clients() {
        for case @ (busy_s, has_dead_link, other_side, withdraws) in [
            (0, true, NotServing, false),
            (0, true, Serving, true),
            (10, true, Connected, true),
            (0, false, Serving, false),
            (2, false, Connected, true),
            (8, false, Connected, false),
        ] {
            assert_eq!(after_isolation(busy_s, has_dead_link, other_side).is_withdrawn(), withdraws, "{case:?}");
        }
    }

    #[test]
    fn withdrawal_ends_without_a_serving_peer_or_at_its_timeout() {
        for (other_side, second, lasts) in [(Serving, 19, true), (Serving, 20, false), (NotServing, 11, false)] {
            let mut rejoin = after_isolation(0, true, Serving);
            rejoin.step(BACK, || other_side, Time::from_secs(second));
            assert_eq!(rejoin.is_withdrawn(), lasts, "{other_side:?} at {second} s");
        }
    }
}
