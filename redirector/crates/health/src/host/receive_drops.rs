//! Computes the share of received packets that the NIC or its driver lost before XDP saw them.

use std::collections::{BTreeMap, VecDeque};

use redirector_base::netlink::Received;

/// The share of drops refers to at least this many packets. Otherwise an idle interface would look faulty: the kernel
/// counts each spanning tree frame, one every two seconds, as dropped.
const MIN_PACKETS: u64 = 500;

/// The packets that XDP has counted on all interfaces.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct XdpPackets {
    pub all: u64,
    /// Those that it has dropped on purpose.
    pub denied: u64,
}

/// Received packets by interface index, and XDP's counts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Counts {
    received: BTreeMap<u32, Received>,
    xdp: XdpPackets,
}

/// Computes the share of lost packets from successive counts.
///
/// Some drivers include XDP's drops in the dropped packets, others do not. So XDP's drops are subtracted. They are
/// counted over a longer window, since the two counters are not read at the same moment. During a flood that XDP drops,
/// other drops can therefore stay unnoticed. Losses of a full ring still show: they are counted separately.
#[derive(Clone, Debug, Default)]
pub(super) struct ReceiveDrops {
    /// The last three counts.
    counts: VecDeque<Counts>,
}

impl ReceiveDrops {
    pub(super) fn observe(&mut self, received: BTreeMap<u32, Received>, xdp: XdpPackets) {
        self.counts.push_back(Counts { received, xdp });
        if self.counts.len() > 3 {
            self.counts.pop_front();
        }
    }

    /// The share lost between the first two of the last three counts, in per cent. `None` before there are three, or if
    /// no interface is in both.
    pub(super) fn lost_percent(&self) -> Option<f64> {
        let [first, second, third] = self.counts.iter().collect::<Vec<_>>().try_into().ok()?;
        // Skip interfaces that are new.
        let both = second.received.iter().filter_map(|(index, after)| Some((first.received.get(index)?, after)));
        let both: Vec<_> = both.collect();
        if both.is_empty() {
            return None;
        }
        let mut received = 0;
        let mut missed = 0;
        let mut dropped = 0;
        for (before, after) in both {
            received += after.packets.saturating_sub(before.packets);
            // Drivers count a full ring in one of these counters or in both.
            let overruns = after.overruns.saturating_sub(before.overruns);
            missed += after.missed.saturating_sub(before.missed).max(overruns);
            dropped += after.dropped.saturating_sub(before.dropped);
        }
        // mlx5 counts only what XDP passes to the kernel. Generic XDP counts merged packets as one.
        let received = received.max(second.xdp.all.saturating_sub(first.xdp.all));
        let lost = missed + dropped.saturating_sub(third.xdp.denied.saturating_sub(first.xdp.denied));
        Some((lost as f64 * 100.0 / (received + missed).max(MIN_PACKETS) as f64).min(100.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn received(packets: u64, missed: u64, overruns: u64, dropped: u64) -> Received {
        Received { packets, missed, overruns, dropped }
    }

    fn denied(denied: u64) -> XdpPackets {
        XdpPackets { all: denied, denied }
    }

    #[test]
    fn packets_that_only_xdp_counts_are_received_too() {
        let mut arrivals = ReceiveDrops::default();
        for step in 0..3 {
            let xdp = XdpPackets { all: step * 999_900, denied: 0 };
            arrivals.observe([(3, received(step * 400, step * 100, 0, 0))].into(), xdp);
        }
        assert_eq!(arrivals.lost_percent(), Some(0.01));
    }

    #[test]
    fn ring_losses_count_and_drops_by_xdp_do_not() {
        // Received in a window; XDP's drops from its start to the end of the next window; the share lost.
        for (delta, by_xdp, share) in [
            (received(0, 0, 0, 0), 0, 0.0),
            (received(100_000, 0, 0, 0), 0, 0.0),
            (received(99_000, 1_000, 0, 0), 0, 1.0),
            // Both counters count the same packets.
            (received(99_000, 1_000, 1_000, 0), 0, 1.0),
            (received(99_500, 0, 500, 0), 0, 0.5),
            (received(10_000, 0, 0, 100), 0, 1.0),
            // A flood that XDP drops: a driver that counts these drops, and one that does not.
            (received(100_000, 0, 0, 90_000), 95_000, 0.0),
            (received(100_000, 0, 0, 0), 95_000, 0.0),
            (received(100_000, 0, 0, 99_000), 95_000, 4.0),
            (received(90_000, 10_000, 0, 0), 95_000, 10.0),
            // An idle interface that receives spanning tree frames.
            (received(1, 0, 0, 1), 0, 0.2),
            (received(0, 5_000, 0, 0), 0, 100.0),
        ] {
            let base = received(7, 7, 7, 7);
            let after = received(7 + delta.packets, 7 + delta.missed, 7 + delta.overruns, 7 + delta.dropped);
            let mut arrivals = ReceiveDrops::default();
            arrivals.observe([(3, base)].into(), denied(11));
            arrivals.observe([(3, after)].into(), denied(11));
            assert_eq!(arrivals.lost_percent(), None, "too early");
            arrivals.observe([(3, received(u64::MAX, 0, 0, 0))].into(), denied(11 + by_xdp));
            assert_eq!(arrivals.lost_percent(), Some(share), "{delta:?}, {by_xdp} dropped by XDP");
        }
    }

    #[test]
    fn new_or_reset_interface_has_no_losses() {
        let mut arrivals = ReceiveDrops::default();
        arrivals.observe([(3, received(5, 900, 0, 9))].into(), denied(50));
        arrivals.observe([(3, received(1, 1, 0, 1)), (4, received(1, 100_000, 0, 1))].into(), denied(50));
        arrivals.observe(BTreeMap::new(), denied(0));
        assert_eq!(arrivals.lost_percent(), Some(0.0));
        arrivals.observe(BTreeMap::new(), denied(0));
        assert_eq!(arrivals.lost_percent(), None, "nothing was counted");
    }
}
