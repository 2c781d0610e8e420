//! Detects MTU black holes: links that lose only large frames. Heartbeats and health checks are too small to notice.
//!
//! Each target gets a large ping every second. After a missed one, a small ping follows each large one at once. A loss
//! counts only if the small ping is answered, so neither a dead host nor a rate limit looks like this fault.
//!
//! These are the only ICMP pings that a router gets. So they also reveal a router that answers ARP, but drops all IP.

use std::net::IpAddr;
use std::time::Duration;

use redirector_types::time::Time;

use super::grade::Reach;
use super::meter::{LinkFinding, LinkSymptom, Role, Target};

/// Time between two pings while the result is certain.
pub(super) const INTERVAL: Duration = Duration::from_secs(1);
/// Time between two pings after a missed one.
const RETRY_INTERVAL: Duration = Duration::from_millis(160);
/// Most pings at [`RETRY_INTERVAL`].
const RETRIES: u64 = 8;
/// Most targets in one round. More replies could overflow the socket, which would look like loss.
const ROUND_TARGETS_MAX: usize = 8;
/// Losses in a row after which large frames count as not reaching a target.
const LOSSES: u64 = 5;
/// A reply stays valid for this many further pings.
const REPLY_LIFETIME: u64 = 3;

/// Unanswered pings of both sizes after which a reliable upstream counts as dropping all IP packets.
const UNANSWERED_MAX: u64 = RETRIES + 2;
/// Replies in a row that make a target reliable.
const RELIABLE_STREAK: u64 = 3;

/// The size of a ping.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrameSize {
    /// As long as a heartbeat.
    Small,
    /// As long as a client's full-sized packet.
    Large,
}

/// The pings of one target. Their numbers start at 1.
#[derive(Debug)]
struct PingSeries {
    target: Target,
    sent: u64,
    sent_at: Time,
    last_large_reply: u64,
    last_small_reply: u64,
    losses: u64,
    /// When the ping with the last large reply was sent.
    passed_at: Time,
    /// When the first of the `losses` was sent.
    losing_since: Time,
    /// Pings in a row with a reply of either size, up to the last reply. A host that limits pings has few.
    reply_streak: u64,
}

impl PingSeries {
    fn passes_large_frames(&self) -> bool {
        self.last_large_reply > 0 && self.sent - self.last_large_reply <= REPLY_LIFETIME
    }

    fn is_due(&self, now: Time) -> bool {
        let is_retry = (1..=RETRIES).contains(&(self.sent - self.last_large_reply));
        now - self.sent_at >= if is_retry { RETRY_INTERVAL } else { INTERVAL }
    }

    fn last_reply(&self) -> u64 {
        self.last_large_reply.max(self.last_small_reply)
    }

    /// Returns the number of unanswered pings of an upstream that has replied before.
    fn unanswered(&self) -> u64 {
        if self.target.role.is_upstream() && self.last_reply() > 0 { self.sent - self.last_reply() } else { 0 }
    }

    fn loses_large_frames(&self) -> bool {
        self.losses >= LOSSES && self.sent - self.last_small_reply <= REPLY_LIFETIME
    }
}

/// Decides which pings to send, and evaluates their replies.
#[derive(Debug, Default)]
pub struct LargeFrameMeter(Vec<PingSeries>);

impl LargeFrameMeter {
    /// Sets the targets. Those that stay keep their results.
    pub fn set_targets(&mut self, targets: &[Target]) {
        self.0.retain(|series| targets.contains(&series.target));
        for target in targets.iter().filter(|target| target.role.counts_for_loss()) {
            if self.0.iter().all(|series| series.target != *target) {
                let target = target.clone();
                self.0.push(PingSeries {
                    target,
                    sent: 0,
                    sent_at: Time::ZERO,
                    last_large_reply: 0,
                    last_small_reply: 0,
                    losses: 0,
                    passed_at: Time::ZERO,
                    losing_since: Time::ZERO,
                    reply_streak: 0,
                });
            }
        }
    }

    /// Handles the reply to the ping with this size and number.
    pub fn handle_reply(&mut self, from: IpAddr, size: FrameSize, number: u64) {
        let Some(series) = self.0.iter_mut().find(|series| series.target.address == from) else { return };
        if number > series.sent {
            return;
        }
        match number.saturating_sub(series.last_reply()) {
            0 => {}
            1 => series.reply_streak += 1,
            2..=UNANSWERED_MAX => series.reply_streak = 0,
            // A long outage is no sign of a rate limit. Keep the target reliable, so that its next outage is noticed
            // too.
            _ => {}
        }
        match size {
            FrameSize::Large => {
                series.last_large_reply = number;
                series.losses = 0;
                series.passed_at = series.sent_at;
            }
            FrameSize::Small => {
                series.last_small_reply = number;
                if series.losses == 0 {
                    series.losing_since = series.sent_at;
                }
                series.losses += u64::from(series.last_large_reply < number);
            }
        }
    }

    /// Sends the pings that are due, after the caller has passed on all replies.
    pub fn run_round(&mut self, now: Time, mut send: impl FnMut(&Target, FrameSize, u64)) {
        for series in self.0.iter_mut().filter(|series| series.is_due(now)).take(ROUND_TARGETS_MAX) {
            let missed = series.sent - series.last_large_reply;
            series.sent += 1;
            series.sent_at = now;
            send(&series.target, FrameSize::Large, series.sent);
            if missed > 0 {
                send(&series.target, FrameSize::Small, series.sent);
            }
        }
    }

    /// Returns whether this upstream has stopped answering ICMP.
    pub fn has_stopped_answering(&self, upstream: IpAddr) -> bool {
        let series = self.0.iter().find(|series| series.target.address == upstream);
        series.is_some_and(|series| series.reply_streak >= RELIABLE_STREAK && series.unanswered() > UNANSWERED_MAX)
    }

    /// Lowers the reach that ARP and neighbour discovery show.
    pub fn lower(&self, reach: Reach) -> Reach {
        match reach {
            Reach::Unknown | Reach::All if self.has_faulty_interface() => Reach::SmallFrames,
            // An upstream has begun to time out. A peer may have noticed that a second earlier, and must not take this
            // node for a better one.
            Reach::All if self.0.iter().any(|series| series.unanswered() > REPLY_LIFETIME) => Reach::Unknown,
            reach => reach,
        }
    }

    fn has_faulty_interface(&self) -> bool {
        self.0.iter().any(|series| self.is_interface_at_fault(series))
    }

    /// Returns the hosts whose own links have begun to lose large frames. A host that never got one may only filter pings.
    pub fn faulty_hosts(&self) -> impl Iterator<Item = IpAddr> {
        let losing = self.0.iter().filter(|series| series.last_large_reply > 0 && series.loses_large_frames());
        // Blame a host only if another one has got a large ping since the loss began. Peers do not count, since their
        // XDP replies bypass ICMP filters.
        let faulty = losing.filter(|series| {
            let pinged = self.0.iter().filter(|other| !matches!(other.target.role, Role::Peer(_)));
            let mut same_interface = pinged.filter(|other| other.target.interface == series.target.interface);
            same_interface.any(|other| other.passes_large_frames() && other.passed_at > series.losing_since)
        });
        faulty.map(|series| series.target.address)
    }

    /// Describes the present fault.
    pub fn finding(&self) -> Option<LinkFinding> {
        let of_interface = self.0.iter().find(|series| self.is_interface_at_fault(series));
        let of_upstream = self.0.iter().find(|series| series.loses_large_frames() && series.target.role.is_upstream());
        let series = of_interface.or(of_upstream)?;
        let Target { interface, address, .. } = &series.target;
        let cause = match of_interface {
            Some(_) => format!("{interface} loses large frames"),
            None => format!("large frames are lost between {interface} and {address}"),
        };
        let is_certain = series.last_large_reply > 0;
        Some(LinkFinding { symptom: LinkSymptom::LargeFrames, cause, address: *address, is_certain })
    }

    /// Returns whether several targets on the interface of `series` lose large frames, and none gets them. The
    /// interface is then the only common cause.
    fn is_interface_at_fault(&self, series: &PingSeries) -> bool {
        let mut same_interface = self.0.iter().filter(|other| other.target.interface == series.target.interface);
        series.loses_large_frames()
            && same_interface.clone().filter(|other| other.loses_large_frames()).count() > 1
            && !same_interface.any(PingSeries::passes_large_frames)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a peer and a router for ten seconds. After two, only the pings pass that `passes` allows.
    fn reply_streak(passes: impl Fn(Role, FrameSize, u64) -> bool) -> LargeFrameMeter {
        let target =
            |role, last| Target { interface: "eth0".to_owned(), address: IpAddr::from([192, 0, 2, last]), role };
        let mut meter = LargeFrameMeter::default();
        meter.set_targets(&[target(Role::Neighbour, 2), target(Role::Router, 254)]);
        for ms in (0..10_000).step_by(40) {
            let mut replies = Vec::new();
            meter.run_round(Time::from_secs(1000) + Duration::from_millis(ms), |target, size, number| {
                replies.extend((ms < 2000 || passes(target.role, size, number)).then_some((
                    target.address,
                    size,
                    number,
                )));
            });
            replies.into_iter().for_each(|(from, size, number)| meter.handle_reply(from, size, number));
        }
        meter
    }

    fn measure(passes: impl Fn(Role, FrameSize, u64) -> bool) -> (bool, Option<String>) {
        let meter = reply_streak(passes);
        (meter.has_faulty_interface(), meter.finding().map(|finding| finding.cause))
    }

    #[test]
    fn own_interface_is_blamed_only_if_no_target_gets_large_frames() {
        assert_eq!(measure(|_, size, _| size == FrameSize::Small), (true, Some("eth0 loses large frames".to_owned())));
        assert_eq!(measure(|role, size, _| size == FrameSize::Small || role == Role::Router), (false, None));
        let at_router = Some("large frames are lost between eth0 and 192.0.2.254".to_owned());
        assert_eq!(measure(|role, size, _| size == FrameSize::Small || role != Role::Router), (false, at_router));
    }

    #[test]
    fn host_is_blamed_only_if_another_one_gets_large_frames() {
        let meter = reply_streak(|role, size, _| size == FrameSize::Small || role == Role::Router);
        assert_eq!(meter.faulty_hosts().collect::<Vec<_>>(), [IpAddr::from([192, 0, 2, 2])]);
        assert_eq!(reply_streak(|_, size, _| size == FrameSize::Small).faulty_hosts().count(), 0);
        assert_eq!(reply_streak(|role, _, _| role == Role::Router).faulty_hosts().count(), 0);
    }

    #[test]
    fn dead_hosts_and_rate_limits_are_no_such_fault() {
        assert_eq!(measure(|_, _, _| false), (false, None));
        assert_eq!(measure(|_, size, number| size == FrameSize::Large && number % 7 == 0), (false, None));
    }

    #[test]
    fn node_with_a_silent_router_never_looks_better_than_its_peers() {
        let router = IpAddr::from([192, 0, 2, 254]);
        let reliable = reply_streak(|_, _, number| number < 6);
        let unreliable = reply_streak(|_, _, number| number == 5);
        assert!(reliable.has_stopped_answering(router));
        assert!(!unreliable.has_stopped_answering(router));
        assert_eq!(unreliable.lower(Reach::All), Reach::Unknown);
    }
}
