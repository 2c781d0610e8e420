//! Schedules the announcements of VIPs: gratuitous ARP and unsolicited neighbour advertisements. Without I/O.
//!
//! Switches drop bursts of ARP and neighbour discovery, so all VIPs of a node share one rate limit. Frames of VIPs that
//! were announced less often go first: no VIP waits for the repetitions of another one.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::net::IpAddr;
use std::time::Duration;

use redirector_types::net::announcement_len;
use redirector_types::time::Time;

/// Average interval between two frames. The CPUs of common switches accept 400 to 1,000 ARP packets per second. The
/// manual of keepalived has the same interval as its example of `vrrp_garp_interval`.
const FRAME_INTERVAL: Duration = Duration::from_millis(1);

/// Most frames that are sent at once. The pause after a full batch equals that between two announcements of a VIP, so a
/// node with few VIPs is never delayed.
const BATCH: usize = 25;

/// Number of announcements at the start, since frames may be lost.
const FIRST_ANNOUNCEMENTS: usize = 5;

/// How an address is repeated after its first five announcements.
///
/// In a partition that also cuts ARP, both sides take all addresses. Once it heals, neighbours use the MAC address of
/// the last announcement. Any node can serve a VIP, but each source NAT address belongs to one member, and only that
/// member knows its new flows. So that member must announce last; while it drains, its temporary holder must.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Repetition {
    /// Once a second for ten seconds, for hosts that were not ready. Then once a minute.
    #[default]
    Vip,
    /// As `Vip`, but twice a second for twelve seconds. A node with a quorum uses it while a member is unreachable. That
    /// member may announce the VIP too, and must not keep the clients: no peer would notice its death.
    ContestedVip,
    /// Every 100 ms for two seconds, since a peer may notice a partition later. Then as a VIP, but at least every ten
    /// seconds.
    OwnSource,
    /// As `OwnSource`, but at least every second. It applies while a member is unreachable, since that member may hold
    /// and announce the address too. The first 600 ms repeat every 25 ms: a node that loses most peers at once takes
    /// their addresses one heartbeat timeout later.
    ContestedSource,
    /// No repetitions, so that the address's own member announces last.
    PeerSource,
}

impl Repetition {
    /// Returns the pause after this many announcements; `None` after the last one.
    fn pause(self, announcements: usize) -> Option<Duration> {
        match (self, announcements) {
            (_, ..FIRST_ANNOUNCEMENTS) | (Self::ContestedSource, ..25) => Some(Duration::from_millis(25)),
            (Self::OwnSource, ..25) | (Self::ContestedSource, ..40) => Some(Duration::from_millis(100)),
            (Self::Vip, ..15) | (Self::OwnSource, ..35) | (Self::ContestedSource, _) => Some(Duration::from_secs(1)),
            (Self::ContestedVip, ..29) => Some(Duration::from_millis(500)),
            (Self::OwnSource, _) => Some(Duration::from_secs(10)),
            (Self::Vip | Self::ContestedVip, _) => Some(Duration::from_secs(60)),
            (Self::PeerSource, _) => None,
        }
    }
}

/// Schedule of the announcements of all VIPs that a node holds.
#[derive(Debug)]
pub(super) struct AnnouncementSchedule {
    vips: BTreeMap<IpAddr, VipSchedule>,
    /// The repetition of each address. Those without an entry use [`Repetition::Vip`].
    pub(super) repetitions: BTreeMap<IpAddr, Repetition>,
    /// The addresses of which only the first announcements are sent.
    pub(super) unrepeated: BTreeSet<IpAddr>,
    /// When the rate limit allows the next frames.
    next_batch: Time,
}

/// Schedule of one VIP: five announcements within 100 ms, and then its [`Repetition`]. The most urgent one sorts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct VipSchedule {
    /// Number of frames sent.
    sent: usize,
    /// When the next frame is due.
    next: Time,
}

impl AnnouncementSchedule {
    /// Creates a schedule without VIPs.
    pub(super) fn new(now: Time) -> Self {
        Self { vips: BTreeMap::new(), repetitions: BTreeMap::new(), unrepeated: BTreeSet::new(), next_batch: now }
    }

    /// Starts or restarts the announcements of a VIP.
    pub(super) fn start(&mut self, vip: IpAddr, now: Time) {
        let schedule = self.vips.entry(vip).or_insert(VipSchedule { sent: 0, next: now });
        // A VIP that still waits for its first announcement keeps its place.
        if schedule.sent > 0 {
            *schedule = VipSchedule { sent: 0, next: now };
        }
    }

    /// Stops announcing a VIP.
    pub(super) fn stop(&mut self, vip: IpAddr) {
        self.vips.remove(&vip);
    }

    /// Returns when [`AnnouncementSchedule::take_due`] must be called next.
    pub(super) fn due(&self) -> Option<Time> {
        self.vips.values().map(|schedule| schedule.next).min().map(|next| next.max(self.next_batch))
    }

    /// Returns the frames to send now, and counts them as sent. Each is a VIP and an index into the frames of its
    /// announcement.
    pub(super) fn take_due(&mut self, now: Time) -> Vec<(IpAddr, usize)> {
        let mut frames = Vec::new();
        if now < self.next_batch {
            return frames;
        }
        let due = self.vips.iter().filter(|(_, schedule)| schedule.next <= now);
        let mut due: BinaryHeap<_> = due.map(|(vip, schedule)| Reverse((*schedule, *vip))).collect();
        while frames.len() < BATCH
            && let Some(Reverse((schedule, vip))) = due.pop()
        {
            let frames_per_announcement = announcement_len(vip);
            if !self.unrepeated.contains(&vip) || schedule.sent / frames_per_announcement < FIRST_ANNOUNCEMENTS {
                frames.push((vip, schedule.sent % frames_per_announcement));
            }
            let repetition = self.repetitions.get(&vip).copied().unwrap_or_default();
            let Some(schedule) = schedule.after_frame(frames_per_announcement, repetition, now) else {
                self.stop(vip);
                continue;
            };
            self.vips.insert(vip, schedule);
            if schedule.next <= now {
                due.push(Reverse((schedule, vip)));
            }
        }
        self.next_batch = now + FRAME_INTERVAL * frames.len() as u32;
        frames
    }
}

impl VipSchedule {
    /// Returns the schedule after one more frame, or `None` if that was the last one.
    fn after_frame(self, frames_per_announcement: usize, repetition: Repetition, now: Time) -> Option<Self> {
        let sent = self.sent + 1;
        let is_complete = sent.is_multiple_of(frames_per_announcement);
        let pause = if is_complete { repetition.pause(sent / frames_per_announcement)? } else { Duration::ZERO };
        // Counted from now, so that a late announcement is not followed by two at once.
        Some(Self { sent, next: now + pause })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::net::{Ipv4Addr, Ipv6Addr};

    use super::*;

    const WINDOW: Duration = Duration::from_millis(10);

    type Frames = Vec<(Duration, IpAddr, usize)>;

    fn vips4(count: u32) -> Vec<IpAddr> {
        (1..=count).map(|number| Ipv4Addr::from(0x0a00_0000 + number).into()).collect()
    }

    fn start(schedule: &mut AnnouncementSchedule, vips: &[IpAddr], now: Time) {
        vips.iter().for_each(|vip| schedule.start(*vip, now));
    }

    /// Takes all frames that are due within `time`. Their times count from `begin`.
    fn run(schedule: &mut AnnouncementSchedule, begin: Time, time: Duration) -> Frames {
        let mut frames = Frames::new();
        while let Some(now) = schedule.due().filter(|due| *due <= begin + time) {
            let taken = schedule.take_due(now);
            assert!(!taken.is_empty(), "woken up for nothing");
            frames.extend(taken.into_iter().map(|(vip, frame)| (now - begin, vip, frame)));
        }
        frames
    }

    /// Returns when each frame of each VIP was sent, in milliseconds.
    fn times(frames: &Frames) -> BTreeMap<(IpAddr, usize), Vec<u128>> {
        let mut times: BTreeMap<_, Vec<u128>> = BTreeMap::new();
        frames.iter().for_each(|(at, vip, frame)| times.entry((*vip, *frame)).or_default().push(at.as_millis()));
        times
    }

    #[test]
    fn announcements_start_with_a_burst_and_slow_down() {
        let begin = Time::from_secs(1000);
        let mut vips = vips4(10);
        vips.extend((1..=5).map(|number| IpAddr::V6(Ipv6Addr::from(number))));
        let mut schedule = AnnouncementSchedule::new(begin);
        start(&mut schedule, &vips, begin);
        let times = times(&run(&mut schedule, begin, Duration::from_millis(130_100)));
        assert_eq!(times.len(), 25, "two frames for each IPv4 address, and one for each IPv6 address");
        for (frame, at) in times {
            assert_eq!(at.len(), 17, "{frame:?}");
            assert_eq!(at[..6], [0, 25, 50, 75, 100, 1_100], "{frame:?}");
            assert_eq!(at[13..17], [9_100, 10_100, 70_100, 130_100], "{frame:?}");
        }
    }

    #[test]
    fn member_has_the_last_word_about_its_source_address() {
        let [own, of_peer] = [Repetition::OwnSource, Repetition::PeerSource].map(|repetition| {
            let begin = Time::from_secs(1000);
            let source = IpAddr::from([192, 0, 2, 101]);
            let mut schedule = AnnouncementSchedule::new(begin);
            schedule.repetitions.insert(source, repetition);
            schedule.start(source, begin);
            times(&run(&mut schedule, begin, Duration::from_secs(300)))[&(source, 0)].clone()
        });
        for peer_delay_ms in [0, 230, 1_500] {
            let last = of_peer.last().unwrap() + peer_delay_ms;
            assert!(own.iter().any(|at| (last + 1..=last + 100).contains(at)), "{peer_delay_ms} ms");
        }
    }

    #[test]
    fn member_follows_an_isolated_node_at_once() {
        let begin = Time::from_secs(1000);
        let source = IpAddr::from([192, 0, 2, 101]);
        let mut schedule = AnnouncementSchedule::new(begin);
        schedule.repetitions.insert(source, Repetition::ContestedSource);
        schedule.start(source, begin);
        let times = times(&run(&mut schedule, begin, Duration::from_millis(600)));
        assert_eq!(times[&(source, 0)], Vec::from_iter((0..=600).step_by(25)));
    }

    #[test]
    fn many_vips_share_the_rate_limit() {
        let begin = Time::from_secs(1000);
        let vips = vips4(1_500);
        let mut schedule = AnnouncementSchedule::new(begin);
        start(&mut schedule, &vips, begin);
        let frames = run(&mut schedule, begin, Duration::from_secs(60));

        let within = |from: Duration| frames.iter().filter(|(at, ..)| (from..from + WINDOW).contains(at)).count();
        let most = frames.chunk_by(|one, next| one.0 == next.0).map(|batch| within(batch[0].0)).max();
        assert!(most <= Some(35), "{most:?} frames within {WINDOW:?}");

        let times = times(&frames);
        let last_first = vips.iter().map(|vip| times[&(*vip, 0)][0]).max();
        assert!(last_first <= Some(1_500), "the last VIP was announced after {last_first:?} ms");
        for (frame, at) in times {
            assert!(at.len() >= 15, "{frame:?} was sent only at {at:?}");
        }
    }

    #[test]
    fn new_vip_does_not_wait_for_repetitions() {
        let begin = Time::from_secs(1000);
        let old = vips4(1_000);
        let new = "192.0.2.1".parse().unwrap();
        let mut schedule = AnnouncementSchedule::new(begin);
        start(&mut schedule, &old, begin);
        run(&mut schedule, begin, Duration::from_secs(3));
        let now = begin + Duration::from_secs(3);
        schedule.start(new, now);
        let times = times(&run(&mut schedule, now, Duration::from_secs(1)));
        assert!(times[&(new, 0)][0] <= 25, "{:?}", times[&(new, 0)]);
    }

    #[test]
    fn restarted_vip_keeps_its_place_before_its_first_announcement() {
        let begin = Time::from_secs(1000);
        let vips = vips4(1_000);
        let mut schedule = AnnouncementSchedule::new(begin);
        let mut announced = BTreeSet::new();
        for ms in 0..1_000 {
            let now = begin + Duration::from_millis(ms);
            start(&mut schedule, &vips, now);
            announced.extend(schedule.take_due(now).into_iter().map(|(vip, _)| vip));
        }
        assert_eq!(announced.len(), vips.len());
    }

    #[test]
    fn released_vip_is_not_announced() {
        let begin = Time::from_secs(1000);
        let vips = vips4(100);
        let mut schedule = AnnouncementSchedule::new(begin);
        start(&mut schedule, &vips, begin);
        run(&mut schedule, begin, Duration::from_millis(50));
        let (released, held) = vips.split_at(50);
        released.iter().for_each(|vip| schedule.stop(*vip));
        let times = times(&run(&mut schedule, begin, Duration::from_secs(5)));
        assert!(released.iter().all(|vip| !times.contains_key(&(*vip, 0))));
        assert!(held.iter().all(|vip| times.contains_key(&(*vip, 0))));
        held.iter().for_each(|vip| schedule.stop(*vip));
        assert_eq!(schedule.due(), None);
    }
}
