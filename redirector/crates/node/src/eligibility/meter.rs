//! Measures loss and reachability on this node's links by *pings*: link echoes, ARP, ND or ICMP requests from the
//! agent. Heartbeats are too few for that, and do not show which end loses them.
//!
//! Each interface pings a few *targets*. Only the loss that all responding targets have in common counts, since this
//! node's link is the only hop that their paths share.
//!
//! The unit of loss is the *gap*: one or more missing replies between two that have arrived. There is no timeout, so a
//! late reply is no loss. A death, a restart or a partition is one gap, however long it lasts.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::ops::Range;
use std::time::Duration;

use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::grade::{LOSSY_GAPS, Reach};

/// Time between two rounds of pings.
pub const INTERVAL: Duration = Duration::from_millis(40);
/// One target without gaps proves that the link works. The others then get a ping only once in this many rounds.
const IDLE_ROUNDS: u64 = 5;
/// The same for a [remote](Role::Remote) target that replies.
const REMOTE_ROUNDS: u64 = 20;
/// How long a gap counts.
const WINDOW: Duration = Duration::from_secs(30);
/// Loss is heavy if [`LOSSY_GAPS`] fall within this time. That takes about 8 % loss.
const HEAVY_WINDOW: Duration = Duration::from_secs(4);
/// How long a gap counts as a first sign of loss.
const SUSPICION_WINDOW: Duration = Duration::from_millis(1500);
/// A target is clean after this time without a gap. At 2 % of loss, that is rare.
const CLEAN_AFTER: Duration = Duration::from_secs(6);
/// Up to this many gaps look like short outages instead of loss. They are forgotten as soon as their target is clean.
const OUTAGE_GAPS: usize = 2;
/// Unanswered pings in a row after which a target is unreachable.
const MISSES: u32 = 8;
/// The limit for a target that has never replied, and may still wait for ARP. Any target with this many misses is also
/// left out of the measurement of loss.
const MISSES_MAX: u32 = 50;
/// How long a reply shows that an upstream is reachable.
const REPLY_LIFETIME: Duration = Duration::from_millis(600);
/// This many replies in a row prove that a target has no rate limit, which would cause gaps too.
const PROOF_REPLIES: u32 = 50;

/// Why a host gets pings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// A peer. Its XDP program replies.
    Peer(NodeId),
    /// A witness or a next hop. Like a peer, it only helps to measure loss.
    Neighbour,
    /// A default router.
    Router,
    /// An address of `track` in a segment of this node.
    Tracked,
    /// A tracked address behind a router. Only ICMP reaches it, and hosts rate-limit that. So it gets few pings, and
    /// does not count for loss.
    Remote,
    /// A peer or a client on an interface that leads to clients, but to no upstream. Such hosts come and go, so any one
    /// reply is enough, and they say nothing about loss.
    ClientSide,
}

impl Role {
    /// Returns whether clients depend on the host.
    pub fn is_upstream(self) -> bool {
        matches!(self, Self::Router | Self::Tracked | Self::Remote)
    }

    /// Returns whether its missing replies show that a link loses frames.
    pub fn counts_for_loss(self) -> bool {
        !matches!(self, Self::Remote | Self::ClientSide)
    }
}

/// A host that gets pings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// The interface that leads to it.
    pub interface: String,
    /// Its address. No two targets have the same.
    pub address: IpAddr,
    /// Why it gets pings.
    pub role: Role,
}

/// The state of this node's links.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkReading {
    /// Whether it reaches its upstreams.
    pub reach: Reach,
    /// Recent gaps on its worst interface.
    pub gaps: u16,
    /// Whether an interface still loses frames, and a single neighbour's link cannot be the cause.
    pub is_losing: bool,
    /// Whether the last few seconds alone have enough gaps to make a link lossy.
    pub is_heavy: bool,
    /// Whether loss seems to have just begun, and is not measured yet.
    pub is_unsteady: bool,
    /// Whether the node's own receive queues overflow, which may be the cause.
    pub has_receive_drops: bool,
    /// The longest time between two checks of a backend.
    pub check_interval: Duration,
}

/// The kind of a [`LinkFinding`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkSymptom {
    /// Frames are lost at random.
    Loss,
    /// An upstream does not reply.
    Unreachable,
    /// Large frames are lost, to all hosts or to an upstream.
    LargeFrames,
}

/// A fault, for `status`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkFinding {
    pub symptom: LinkSymptom,
    /// A description for the operator.
    pub cause: String,
    /// An address that the operator can ping to see the fault.
    pub address: IpAddr,
    /// Whether pings have worked before, or are configured. Otherwise a firewall may be the only cause.
    pub is_certain: bool,
}

/// The pings of one target. Their numbers start at 1.
#[derive(Debug)]
struct PingSeries {
    target: Target,
    sent: u64,
    sent_at: Time,
    /// The highest number with a reply.
    answered: u64,
    /// When the last ping before that reply was sent. A stalled agent reads replies much later.
    answered_at: Time,
    /// When it began to reply, after a time in which it did not.
    replies_since: Time,
    /// Pings since that reply.
    misses: u32,
    /// Replies since the last gap. It stays at [`PROOF_REPLIES`].
    reply_streak: u32,
    gaps: VecDeque<(Time, Range<u64>)>,
}

impl PingSeries {
    fn new(target: Target) -> Self {
        Self {
            target,
            sent: 0,
            sent_at: Time::ZERO,
            answered: 0,
            answered_at: Time::ZERO,
            replies_since: Time::ZERO,
            misses: 0,
            reply_streak: 0,
            gaps: VecDeque::new(),
        }
    }

    fn is_replying(&self) -> bool {
        self.answered > 0 && self.misses < MISSES_MAX
    }

    fn is_unreachable(&self) -> bool {
        self.misses > if self.answered > 0 { MISSES } else { MISSES_MAX }
    }

    fn is_remote(&self) -> bool {
        self.target.role == Role::Remote
    }

    fn is_reached(&self, now: Time) -> bool {
        let lifetime = if self.is_remote() { 2 * REPLY_LIFETIME } else { REPLY_LIFETIME };
        self.answered > 0 && now - self.answered_at < lifetime
    }

    fn is_clean(&self, now: Time) -> bool {
        self.gaps.back().is_none_or(|(at, _)| now - *at >= CLEAN_AFTER)
    }

    fn has_recent_gap(&self, now: Time) -> bool {
        self.gaps.back().is_some_and(|(at, _)| now - *at < SUSPICION_WINDOW)
    }

    fn forget_old_gaps(&mut self, now: Time) {
        self.gaps.retain(|(at, _)| now - *at < WINDOW);

        // A short outage is not loss. If its gaps stayed, a lossy peer would need many more before it hands over.
        if self.gaps.len() <= OUTAGE_GAPS && self.is_clean(now) {
            self.gaps.clear();
        }

        // A repaired link must soon look good again. It counts as repaired once it has been free of gaps for twice the
        // time that its last gaps spanned.
        let many = usize::from(LOSSY_GAPS);
        if self.gaps.len() >= many
            && self.is_clean(now)
            && let Some(&(first, _)) = self.gaps.get(self.gaps.len().saturating_sub(2 * many))
            && let Some(&(last, _)) = self.gaps.back()
            && now - last >= 2 * (last - first)
        {
            self.gaps.clear();
        }
    }

    fn handle_reply(&mut self, number: u64, now: Time) {
        if number <= self.answered {
            // The replies were reordered, so the gap that contains this ping was no loss.
            return self.gaps.retain(|(_, missing)| !missing.contains(&number));
        }
        if !self.is_replying() {
            self.replies_since = now;
        }
        let has_gap = self.answered > 0 && number > self.answered + 1;
        if has_gap {
            self.gaps.push_back((now, self.answered + 1..number));
        }
        if self.reply_streak < PROOF_REPLIES {
            self.reply_streak = if has_gap { 0 } else { self.reply_streak + 1 };
        }
        self.answered = number;
        self.answered_at = self.sent_at;
        self.misses = 0;
    }
}

/// The targets of an interface that reply.
struct Replying<'a>(Vec<&'a PingSeries>);

impl<'a> Replying<'a> {
    /// Leaves out a target that has only just joined the others. It has no gaps yet, so a backend that boots would make a
    /// lossy link look clean.
    fn of(all: &'a [PingSeries], now: Time) -> Self {
        let replying = all.iter().filter(|series| series.is_replying() && series.target.role.counts_for_loss());
        let first = replying.clone().map(|series| series.replies_since).min().unwrap_or(now);
        let settled = replying
            .filter(|series| now - series.replies_since >= CLEAN_AFTER || series.replies_since - first <= CLEAN_AFTER);
        Self(settled.collect())
    }

    /// Estimates the gaps that the own link has caused. It is the mean of all targets, which reacts sooner than their
    /// minimum. But it is at most twice the minimum, so that one lossy target does not count.
    fn gaps_since(&self, start: Time) -> u16 {
        let counts = self.0.iter().map(|series| series.gaps.iter().filter(|(at, _)| *at >= start).count());
        let mean = counts.clone().sum::<usize>() / self.0.len().max(1);
        u16::try_from(mean.min(2 * counts.min().unwrap_or(0))).unwrap_or(u16::MAX)
    }

    fn is_lossy(&self, now: Time) -> bool {
        self.gaps_since(now - WINDOW) >= LOSSY_GAPS && !self.0.iter().any(|series| series.is_clean(now))
    }

    fn shows_first_loss(&self, now: Time) -> bool {
        // The reply to the last ping may still come. Without any gap, the link is dead and not lossy.
        self.0.iter().all(|series| series.has_recent_gap(now) || series.misses > 1)
            && self.0.iter().any(|series| series.has_recent_gap(now))
    }

    /// Returns whether loss has begun within the last seconds. A single outage leaves only one gap for each target.
    fn is_unsteady(&self, now: Time) -> bool {
        let is_new = self.0.iter().any(|series| series.gaps.front().is_none_or(|(at, _)| now - *at < HEAVY_WINDOW));
        let is_repeated = self.0.iter().any(|series| series.gaps.len() + usize::from(series.misses > 1) > 1);
        self.shows_first_loss(now) && is_new && is_repeated
    }

    /// Returns whether a single neighbour replies, so that the loss could be on its link as well as on this node's.
    fn is_ambiguous(&self) -> bool {
        matches!(self.0[..], [only] if !only.target.role.is_upstream())
    }
}

/// Decides which pings to send, and evaluates their replies.
#[derive(Debug, Default)]
pub struct LinkMeter {
    interfaces: BTreeMap<String, Vec<PingSeries>>,
    rounds: u64,
}

impl LinkMeter {
    /// Sets the targets. The first one of each interface gets the most pings. Those that stay keep their results.
    pub fn set_targets(&mut self, targets: Vec<Target>) {
        let mut known: Vec<PingSeries> = std::mem::take(&mut self.interfaces).into_values().flatten().collect();
        for target in targets {
            let series = match known.iter().position(|series| series.target == target) {
                Some(index) => known.swap_remove(index),
                None => PingSeries::new(target),
            };
            self.interfaces.entry(series.target.interface.clone()).or_default().push(series);
        }
    }

    /// Handles the reply to the ping with this number.
    pub fn handle_reply(&mut self, from: IpAddr, number: u64, now: Time) {
        let series = self.interfaces.values_mut().flatten().find(|series| series.target.address == from);
        if let Some(series) = series.filter(|series| number <= series.sent) {
            series.handle_reply(number, now);
        }
    }

    /// Begins a round, after the caller has passed on all replies. Returns the due pings with their numbers.
    pub fn begin_round(&mut self, now: Time) -> Vec<(Target, u64)> {
        let mut due = Vec::new();
        let is_full_round = self.rounds.is_multiple_of(IDLE_ROUNDS);
        let is_remote_round = self.rounds.is_multiple_of(REMOTE_ROUNDS);
        self.rounds += 1;
        for all in self.interfaces.values_mut() {
            let first = all.iter().position(PingSeries::is_replying);
            // At any sign of loss, ping all targets. Fewer pings give fewer gaps, so this node would look too good.
            let is_in_doubt = first.is_some_and(|first| !all[first].gaps.is_empty() || all[first].misses > 0);
            for (index, series) in all.iter_mut().enumerate() {
                series.forget_old_gaps(now);
                let is_leading = Some(index) == first && matches!(series.target.role, Role::Peer(_) | Role::Neighbour);
                let is_needed = is_in_doubt || is_leading || series.misses > 0;
                let is_due = if series.is_remote() {
                    is_remote_round || (is_full_round && series.misses > 0)
                } else {
                    is_full_round || (is_needed && series.misses <= MISSES_MAX)
                };
                if is_due {
                    due.push((series.target.clone(), series.sent + 1));
                }
            }
        }
        due
    }

    /// Records that a due ping has left. Only then does a missing reply say anything about the network.
    pub fn handle_sent(&mut self, to: IpAddr, now: Time) {
        if let Some(series) = self.interfaces.values_mut().flatten().find(|series| series.target.address == to) {
            series.sent += 1;
            series.sent_at = now;
            series.misses = series.misses.saturating_add(1);
        }
    }

    /// Returns the state of the links, as far as pings show it.
    pub fn reading(&self, now: Time) -> LinkReading {
        let mut reading = LinkReading { reach: self.reach(now), ..LinkReading::default() };
        for replying in self.replying(now) {
            reading.gaps = reading.gaps.max(replying.gaps_since(now - WINDOW));
            reading.is_heavy |= replying.gaps_since(now - HEAVY_WINDOW) >= LOSSY_GAPS;
            reading.is_unsteady |= replying.is_unsteady(now) && !replying.is_ambiguous();
            reading.is_losing |= replying.is_lossy(now) && !replying.is_ambiguous();
        }
        reading
    }

    /// Returns whether a link of this node seems to lose frames. That is known seconds before traffic may move.
    pub fn suspects_loss(&self, now: Time) -> bool {
        self.replying(now).any(|replying| replying.shows_first_loss(now) && !replying.is_ambiguous())
    }

    /// Returns the targets that have stopped replying.
    pub fn unreachable_targets(&self) -> impl Iterator<Item = IpAddr> {
        self.all().filter(|series| series.answered > 0 && series.is_unreachable()).map(|series| series.target.address)
    }

    /// Describes the present faults.
    pub fn findings(&self, now: Time) -> Vec<LinkFinding> {
        let mut findings = Vec::new();
        for replying in self.replying(now).filter(|replying| replying.is_lossy(now)) {
            let Some(first) = replying.0.first() else { continue };
            let Target { interface, address, role } = &first.target;
            let cause = if replying.is_ambiguous() {
                format!("frames are lost between {interface} and {address}, and no third host shows at which end")
            } else {
                format!("{interface} loses frames")
            };
            let is_certain = first.reply_streak >= PROOF_REPLIES || matches!(role, Role::Peer(_));
            findings.push(LinkFinding { symptom: LinkSymptom::Loss, cause, address: *address, is_certain });
        }
        for series in self.upstreams().filter(|series| series.is_unreachable()) {
            let Target { address, role, .. } = series.target;
            let what = if role == Role::Router { "its router" } else { "the tracked address" };
            // On a busy host, replies may be late for a moment.
            let is_lasting = series.misses > MISSES_MAX || series.is_remote();
            let is_certain = is_lasting && (role != Role::Router || series.answered > 0);
            let cause = format!("it does not reach {what} {address}");
            findings.push(LinkFinding { symptom: LinkSymptom::Unreachable, cause, address, is_certain });
        }
        if let Some(Target { interface, address, .. }) = self.unreachable_client_side(now) {
            let cause = format!("it reaches no host on {interface}");
            // The fault may be at the peer's end.
            findings.push(LinkFinding {
                symptom: LinkSymptom::Unreachable,
                cause,
                address: *address,
                is_certain: false,
            });
        }
        findings
    }

    fn replying(&self, now: Time) -> impl Iterator<Item = Replying<'_>> {
        self.interfaces.values().map(move |all| Replying::of(all, now))
    }

    fn upstreams(&self) -> impl Iterator<Item = &PingSeries> {
        self.all().filter(|series| series.target.role.is_upstream())
    }

    fn reach(&self, now: Time) -> Reach {
        let all = self.upstreams().count();
        match self.upstreams().filter(|series| series.is_unreachable()).count() {
            0 if all == 0 => self.reach_of_client_side(now),
            0 if self.upstreams().all(|series| series.is_reached(now)) => Reach::All,
            0 => Reach::Unknown,
            missing if missing < all => Reach::Partial,
            _ => Reach::Nothing,
        }
    }

    fn reach_of_client_side(&self, now: Time) -> Reach {
        let mut targets = self.all().filter(|series| series.target.role == Role::ClientSide).peekable();
        if self.unreachable_client_side(now).is_some() {
            Reach::Partial
        } else if targets.peek().is_some() && targets.all(|series| self.has_reply_on(&series.target.interface, now)) {
            Reach::All
        } else {
            Reach::Unknown
        }
    }

    /// Returns a target on the clients' side, if no host replies on its interface.
    fn unreachable_client_side(&self, now: Time) -> Option<&Target> {
        // This needs a live peer: dead peers would explain the timeouts, and the last node must not count as isolated.
        self.all().find(|series| matches!(series.target.role, Role::Peer(_)) && series.is_reached(now))?;
        let unreachable = self.all().filter(|series| series.target.role == Role::ClientSide && series.is_unreachable());
        unreachable.map(|series| &series.target).find(|target| !self.has_reply_on(&target.interface, now))
    }

    fn has_reply_on(&self, interface: &str, now: Time) -> bool {
        self.interfaces[interface].iter().any(|series| series.is_reached(now))
    }

    fn all(&self) -> impl Iterator<Item = &PingSeries> {
        self.interfaces.values().flatten()
    }
}
