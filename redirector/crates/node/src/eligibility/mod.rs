//! Decides whether this node keeps its traffic. VIPs, gateways, routes and slots all follow this one [`Verdict`].
//!
//! A fault alone is no reason to hand over: a peer must be clearly better. So the last node always serves, and a fault
//! that all nodes share moves nothing. The most severe fault comes first:
//!
//! | this node | hands over to a peer that |
//! |---|---|
//! | has no carrier towards the clients, misses an upstream or all backends, or loses large frames | has a better [`Reach`] |
//! | has a critical health score | has a higher score, or the same and a lower id |
//! | loses frames, see [`meter`] | has far fewer *gaps*: runs of lost pings |
//!
//! A peer that is draining or drained counts only while this node can serve no client at all.

mod grade;
pub mod large_frames;
pub mod links;
pub mod meter;
pub mod targets;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::time::Duration;

use redirector_config::{Config, L4CheckTiming};
use redirector_types::node::NodeId;
use redirector_types::time::Time;

use self::grade::loses_more;
pub use self::grade::{LinkGrade, Reach};
use self::meter::LinkReading;
use crate::flap_damping::FlapDamping;

/// How long a peer's report stays valid. On a lossy link, heartbeats often time out, but rarely for this long.
pub(crate) const REPORT_LIFETIME: Duration = Duration::from_millis(1500);
/// A node takes its traffic back after this time without a peer that could serve it.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_millis(500);
/// A longer time between two steps is a stall of the agent, if a handover is pending.
const STALL: Duration = Duration::from_millis(200);
/// How much later a peer may notice that an upstream (a default router or tracked address) is unreachable.
const UPSTREAM_DWELL: Duration = Duration::from_millis(800);
/// The longest extra wait after a shared fault. A restarted peer has measured the fault again by then.
const SHARED_WAIT_MAX: Duration = Duration::from_secs(10);
/// How long a node must serve no client before a drained peer counts. That peer lacks the flows, so a handover can break
/// connections that would survive a shorter outage.
const DRAINED_DWELL: Duration = Duration::from_secs(5);
/// How long a node stays out after its first fault has ended.
const HOLD_DOWN: Duration = Duration::from_secs(2);
/// The longest hold-down, after repeated faults.
const HOLD_DOWN_MAX: Duration = Duration::from_secs(60);
/// Extra gaps needed to hand over for light loss. By chance, a peer with the same loss may see none for many seconds.
const LIGHT_LOSS_MARGIN: u16 = 6;
/// A peer with at most this health score may be unable to serve. A node keeps its traffic rather than hand it to that
/// peer.
const FAILING_HEALTH: u8 = 50;

/// What this node knows about itself.
#[derive(Clone, Copy, Debug)]
pub struct OwnCondition {
    pub node: NodeId,
    /// Its health score, 0 to 100.
    pub health: u8,
    /// Whether its health score is so low that it should give up all slots and VIPs.
    pub is_critical: bool,
    /// Whether it sheds load.
    pub is_overloaded: bool,
    /// The state of its links.
    pub links: LinkReading,
}

/// What a peer that serves, or drains, has last said about itself.
#[derive(Clone, Copy, Debug)]
pub struct PeerCondition {
    pub node: NodeId,
    /// Its health score, 0 to 100.
    pub health: u8,
    /// The state of its links.
    pub links: LinkGrade,
    /// Whether this node considers it alive and in sync.
    pub is_alive: bool,
    /// Whether an operator drains it, or has drained it.
    pub is_draining: bool,
    /// Whether that drain is complete. Otherwise it still serves, or serves again as the last resort.
    pub is_drained: bool,
    /// When the peer's agent made this report. `None` if that is longer ago than [`REPORT_LIFETIME`].
    pub reported_at: Option<Time>,
}

/// Whether this node keeps its traffic, or why it does not.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Verdict {
    /// No peer is clearly better.
    #[default]
    Serves,
    /// A peer is healthier.
    Unhealthy,
    /// A peer has better links, or had them a moment ago.
    LinkFault,
    /// As `LinkFault`, and frames are lost now. So this node must not conclude much from timeouts.
    Lossy,
}

impl Verdict {
    /// Returns whether the node hands over because of its links.
    pub fn is_link_fault(self) -> bool {
        matches!(self, Self::LinkFault | Self::Lossy)
    }
}

/// A fault of the links. Each has its own timers, so that a shared one does not delay the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Reach(Reach),
    Loss,
}

impl Fault {
    const ALL: [Self; 7] = [
        Self::Reach(Reach::NoCarrier),
        Self::Reach(Reach::NoHost),
        Self::Reach(Reach::Nothing),
        Self::Reach(Reach::NoBackend),
        Self::Reach(Reach::Partial),
        Self::Reach(Reach::SmallFrames),
        Self::Loss,
    ];

    /// Returns the *dwell time*: how long to wait before a handover, since a peer may notice the same fault later.
    fn dwell(self, own: &OwnCondition) -> Duration {
        match self {
            Self::Reach(Reach::NoCarrier) | Self::Loss => Duration::from_millis(250),
            // The only backend may have died, and the peer has not checked it since.
            Self::Reach(Reach::NoBackend) => own.links.check_interval * 7 / 5,
            Self::Reach(Reach::NoHost) => UPSTREAM_DWELL.max(own.links.check_interval * 7 / 5),
            Self::Reach(Reach::SmallFrames) => large_frames::INTERVAL + UPSTREAM_DWELL,
            Self::Reach(_) => UPSTREAM_DWELL,
        }
    }

    fn affects(self, own: &OwnCondition) -> bool {
        match self {
            Self::Reach(reach) => own.links.reach == reach,
            Self::Loss => own.links.is_losing,
        }
    }

    fn is_absent_on(self, peer: &PeerCondition, own: &OwnCondition) -> bool {
        match self {
            Self::Reach(reach) => peer.links.reach.is_better_than(reach),
            // Loss from overload would follow the traffic, and leave fewer nodes for it.
            Self::Loss if own.is_overloaded && own.links.has_receive_drops => false,
            Self::Loss if own.links.is_heavy => loses_more(own.links.gaps, peer.links.gaps),
            Self::Loss => loses_more(own.links.gaps.saturating_sub(LIGHT_LOSS_MARGIN), peer.links.gaps),
        }
    }
}

/// A fault that this node has now.
#[derive(Clone, Copy, Debug)]
struct ActiveFault {
    since: Time,
    /// Whether a peer has reported it too. In a partition there are no reports, which must not count as a shared fault.
    was_shared: bool,
    /// The same for the draining peers alone.
    was_shared_with_drained: bool,
    /// Since when some peer does not have it.
    unshared_since: Option<Time>,
    /// Whether this node has handed over because of it.
    is_confirmed: bool,
}

impl ActiveFault {
    /// Confirms the fault as this node's own once a peer has been free of it for `dwell`. `unaffected_at` is the time
    /// of the newest report of such a peer. `may_be_ending` says that this peer may have had the fault too.
    fn observe(&mut self, dwell: Duration, unaffected_at: Option<Time>, may_be_ending: bool, now: Time) {
        let Some(unaffected_at) = unaffected_at else {
            self.unshared_since = None;
            return;
        };
        let unshared_since = *self.unshared_since.get_or_insert(now);
        // A shared fault does not end on all nodes at once. The longer it was shared, the longer this node waits.
        let shared_for =
            if may_be_ending { (unshared_since - self.since).min(SHARED_WAIT_MAX) } else { Duration::ZERO };
        self.is_confirmed |= unaffected_at >= unshared_since + dwell + shared_for;
    }
}

/// Compares this node with its peers.
#[derive(Debug, Default)]
pub(crate) struct EligibilityRule {
    /// In the order of [`Fault::ALL`].
    faults: [Option<ActiveFault>; Fault::ALL.len()],
    damping: FlapDamping,
    /// When there last was a peer that could serve instead.
    successor_at: Time,
    stepped_at: Time,
    /// Since when this node has missed all upstreams or all backends.
    cut_off_since: Option<Time>,
    has_left_to_drained_peer: bool,
}

impl EligibilityRule {
    /// Returns whether this node keeps its traffic.
    pub(crate) fn step(&mut self, own: &OwnCondition, peers: &[PeerCondition], now: Time) -> Verdict {
        self.skip_stall(now);
        self.cut_off_since = own.links.reach.misses_one_side().then(|| self.cut_off_since.unwrap_or(now));
        let usable: Vec<PeerCondition> = peers.iter().copied().filter(|peer| self.may_use(peer, now)).collect();
        let successors = usable.iter().filter(|peer| can_take_over(peer, own));
        if successors.clone().next().is_some() {
            self.successor_at = now;
        }
        let has_successor = now - self.successor_at < SUCCESSOR_TIMEOUT;

        let was_confirmed = self.is_confirmed();
        for (fault, active) in Fault::ALL.into_iter().zip(&mut self.faults) {
            // Without a successor this node must serve, even with a confirmed fault.
            let must_serve_anyway = !has_successor && active.is_some_and(|active| active.is_confirmed);
            if !fault.affects(own) || must_serve_anyway {
                *active = None;
                continue;
            }
            let unaffected = successors.clone().filter(|peer| fault.is_absent_on(peer, own));
            let active = active.get_or_insert(ActiveFault {
                since: now,
                was_shared: false,
                was_shared_with_drained: false,
                unshared_since: None,
                is_confirmed: false,
            });
            let is_affected = |peer: &PeerCondition| peer.reported_at.is_some() && !fault.is_absent_on(peer, own);
            active.was_shared |= usable.iter().any(is_affected);
            active.was_shared_with_drained |= peers.iter().any(|peer| peer.is_draining && is_affected(peer));
            // The wait for a drained peer must not count as time for which that peer has shared the fault.
            let needs_drained = unaffected.clone().all(|peer| peer.is_draining);
            let may_be_ending = if needs_drained { active.was_shared_with_drained } else { active.was_shared };
            active.observe(fault.dwell(own), unaffected.filter_map(|peer| peer.reported_at).max(), may_be_ending, now);
        }

        self.damping.decay(now);
        if !has_successor {
            self.damping = FlapDamping::new(now);
        } else if was_confirmed && !self.is_confirmed() {
            self.damping.record_failure(now, HOLD_DOWN, HOLD_DOWN_MAX);
        }

        let is_out = self.is_confirmed() || self.damping.holds(now);
        self.has_left_to_drained_peer = is_out && successors.clone().any(|peer| peer.is_draining);
        if is_out {
            // Heavy loss can make all targets but one look unreachable, and the meter then no longer blames this link. The
            // node must still distrust its timeouts, or it would take the VIPs back at each lost heartbeat.
            if own.links.is_losing || own.links.is_heavy { Verdict::Lossy } else { Verdict::LinkFault }
        } else if own.is_critical && usable.iter().any(|peer| is_healthier(peer, own)) {
            Verdict::Unhealthy
        } else {
            Verdict::Serves
        }
    }

    /// Returns whether this node is out, and its successor may be a drained peer.
    pub(crate) fn has_left_to_drained_peer(&self) -> bool {
        self.has_left_to_drained_peer
    }

    /// Returns whether a peer's drain lets it be a successor.
    fn may_use(&self, peer: &PeerCondition, now: Time) -> bool {
        let dwell = if peer.is_drained { DRAINED_DWELL } else { Duration::ZERO };
        // It stays one during the hold-down, or a reach that flaps would move the VIPs back and forth.
        !peer.is_draining
            || self.has_left_to_drained_peer
            || self.cut_off_since.is_some_and(|since| now - since >= dwell)
    }

    /// Returns whether a peer looks better, so that the next step should follow soon.
    pub(crate) fn is_pending(&self) -> bool {
        self.faults.iter().flatten().any(|active| active.unshared_since.is_some())
    }

    /// Restarts the dwell times after a stall. A stalled agent sends no pings, so its results are older than its
    /// peers'.
    fn skip_stall(&mut self, now: Time) {
        let pause = now - std::mem::replace(&mut self.stepped_at, now);
        let has_stalled = pause > STALL;
        // Loss is exempt, since gaps count for many seconds. An agent on overloaded CPUs stalls all the time, and must
        // still hand over.
        let of_reach = Fault::ALL.iter().zip(&mut self.faults).filter(|(fault, _)| **fault != Fault::Loss);
        for active in of_reach.filter_map(|(_, active)| active.as_mut()) {
            if has_stalled && let Some(unshared_since) = &mut active.unshared_since {
                active.since += now - *unshared_since;
                *unshared_since = now;
            }
        }
    }

    fn is_confirmed(&self) -> bool {
        self.faults.iter().flatten().any(|active| active.is_confirmed)
    }
}

/// Returns how much later another node may notice that a backend is dead.
fn check_interval(config: &Config) -> Duration {
    let intervals = config.pools.iter().map(|pool| {
        let probe = pool.probe.as_ref().map(|probe| probe.interval);
        let interval = pool.health.l4_check.map(|timing| timing.interval).or(probe).unwrap_or_default();
        // On a busy host, faster checks are late by more than their interval.
        interval.max(L4CheckTiming::DEFAULT.interval)
    });
    intervals.max().unwrap_or_default()
}

/// Returns whether there are peers, and all of them lose far more frames than a node with `own_gaps`.
pub(crate) fn are_all_lossier(peers: &[LinkGrade], own_gaps: u16) -> bool {
    !peers.is_empty() && peers.iter().all(|peer| loses_more(peer.gaps, own_gaps))
}

/// Returns whether a peer would serve no worse than this node with its faulty link.
fn can_take_over(peer: &PeerCondition, own: &OwnCondition) -> bool {
    let is_failing = peer.health <= FAILING_HEALTH && peer.health < own.health;
    let reaches_less = own.links.reach.is_better_than(peer.links.reach);
    let is_lossier = loses_more(peer.links.gaps, own.links.gaps) && !peer.links.reach.is_better_than(own.links.reach);
    peer.reported_at.is_some() && !peer.links.is_out && !is_failing && !reaches_less && !is_lossier
}

/// On a tie, the lower id counts as healthier. So at least one node always keeps its slots.
fn is_healthier(peer: &PeerCondition, own: &OwnCondition) -> bool {
    let reaches_less = own.links.reach.is_better_than(peer.links.reach);
    peer.is_alive && !reaches_less && (peer.health, Reverse(peer.node)) > (own.health, Reverse(own.node))
}
