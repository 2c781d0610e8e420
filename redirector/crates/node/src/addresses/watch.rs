//! Finds VIPs for which no node answers. It uses no clock or socket.
//!
//! Heartbeats show that a holder is alive, not that the interface of its VIPs works. So each node *watches* the VIPs
//! that it would take over next, by ARP or ND probes. These are broadcasts, so a round probes only one further VIP,
//! until probes time out.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use redirector_types::time::Time;

/// Time between two rounds of probes.
const INTERVAL: Duration = Duration::from_millis(200);
/// The same for the first rounds of a node that replaces another watcher.
const SHORT_INTERVAL: Duration = Duration::from_millis(20);
/// Unanswered probes in a row after which a VIP is unreachable. Default heartbeats notice a death much sooner.
const MISSES: u8 = 4;
/// Time from the round before the first unanswered probe until a VIP is unreachable.
pub const UNREACHABLE_AFTER: Duration = INTERVAL.saturating_mul(MISSES as u32 + 1);
/// Further VIPs in each round while a holder seems unreachable. With the repeated probes, a switch gets 500 per second.
const BATCH: usize = 25;

/// Extra probes per round for the VIPs that have missed two, so that packet loss alone causes no takeover. A holder
/// with a lossy link hands over by itself, and a takeover before that would move its VIP three times.
const EXTRA_PROBES: usize = 6;

/// The result of a round.
#[derive(Debug, Default)]
pub struct Round {
    /// VIPs to probe for now.
    pub probes: Vec<IpAddr>,
    /// VIPs for which no node answers.
    pub unreachable: Vec<IpAddr>,
}

/// The open probes of a node.
#[derive(Debug)]
pub(crate) struct HolderWatch {
    /// Number of probes since the last response.
    unanswered: BTreeMap<IpAddr, u8>,
    /// Position of the next VIP to ask for.
    cursor: usize,
    /// Number of rounds that are left with the short interval.
    short_rounds: u8,
    /// The VIPs that those rounds are for.
    inherited: BTreeSet<IpAddr>,
    due: Time,
}

impl HolderWatch {
    /// Creates a watch without open probes.
    pub(crate) fn new(now: Time) -> Self {
        Self { unanswered: BTreeMap::new(), cursor: 0, short_rounds: 0, inherited: BTreeSet::new(), due: now }
    }

    /// Returns when the next round is due.
    pub(crate) fn due(&self) -> Time {
        self.due
    }

    /// Takes over the watch of `vips` from a node that is out, with fast rounds at first. Their holder may have been
    /// unreachable for long, or that node may have held them, so clients must not wait for the usual rounds again.
    pub(crate) fn replace_watcher(&mut self, vips: BTreeSet<IpAddr>, now: Time) {
        self.inherited = vips;
        self.short_rounds = MISSES;
        self.due = now;
    }

    /// Forgets the open probes of a VIP: a node has answered, or they could not be sent.
    pub(crate) fn forget(&mut self, vip: IpAddr) {
        self.unanswered.remove(&vip);
    }

    /// Runs a round for the VIPs that this node watches now.
    pub(crate) fn run_round(&mut self, watched: &BTreeSet<IpAddr>, now: Time) -> Round {
        let is_short = self.short_rounds > 0;
        self.short_rounds = self.short_rounds.saturating_sub(1);
        self.due = now + if is_short { SHORT_INTERVAL } else { INTERVAL };
        self.unanswered.retain(|vip, _| watched.contains(vip));

        // Batches in short rounds would exceed the rate that a switch accepts.
        let has_timeouts = self.unanswered.values().any(|probes| *probes > 1);
        let added = if has_timeouts && !is_short { BATCH } else { 1 };
        // Short rounds cover only the inherited VIPs. The node that is out may have held others, and this node would
        // take them before their successor does.
        let candidates = watched.iter().filter(|vip| !is_short || self.inherited.contains(vip));
        for vip in candidates.cycle().skip(self.cursor).take(added) {
            self.unanswered.entry(*vip).or_default();
        }
        self.cursor = (self.cursor + added) % watched.len().max(1);

        let mut round = Round::default();
        for (vip, probes) in &mut self.unanswered {
            *probes += 1;
            if *probes > MISSES { round.unreachable.push(*vip) } else { round.probes.push(*vip) }
        }
        self.unanswered.retain(|_, probes| *probes <= MISSES);
        let doubtful = self.unanswered.iter().filter(|(_, probes)| **probes > 2).map(|(vip, _)| *vip);
        round.probes.extend(doubtful.cycle().take(EXTRA_PROBES));
        round
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs 20 rounds over 100 VIPs. Returns the number of probes, and the last bytes of the unreachable VIPs.
    fn watch(responds: impl Fn(u32, u8) -> bool) -> (usize, BTreeSet<u8>) {
        let mut vips: BTreeMap<IpAddr, u8> = (0..100).map(|last| (IpAddr::from([192, 0, 2, last]), last)).collect();
        let mut watch = HolderWatch::new(Time::from_secs(1000));
        let mut probes = 0;
        let mut unreachable = BTreeSet::new();
        for number in 0..20 {
            let round = watch.run_round(&vips.keys().copied().collect(), watch.due());
            probes += round.probes.len();
            round.probes.into_iter().filter(|vip| responds(number, vips[vip])).for_each(|vip| watch.forget(vip));
            unreachable.extend(round.unreachable.iter().filter_map(|vip| vips.remove(vip)));
        }
        (probes, unreachable)
    }

    #[test]
    fn healthy_holders_cost_one_probe_per_round() {
        assert_eq!(watch(|_, _| true), (20, BTreeSet::new()));
    }

    #[test]
    fn three_lost_probes_move_nothing() {
        assert_eq!(watch(|round, _| round % 4 == 3).1, BTreeSet::new());
    }

    #[test]
    fn all_vips_of_an_unreachable_holder_are_found() {
        assert_eq!(watch(|_, last| last % 2 == 1).1, (0..100).step_by(2).collect());
    }

    #[test]
    fn new_watcher_hurries_only_for_the_vips_that_it_has_inherited() {
        let [other, inherited] = [1, 2].map(|last| IpAddr::from([192, 0, 2, last]));
        let start = Time::from_secs(1000);
        let mut watch = HolderWatch::new(start);
        watch.replace_watcher([inherited].into(), start);
        let mut unreachable = Vec::new();
        while watch.due() < start + INTERVAL {
            unreachable.extend(watch.run_round(&[other, inherited].into(), watch.due()).unreachable);
        }
        assert_eq!(unreachable, [inherited]);
    }

    #[test]
    fn holder_that_answers_one_probe_in_ten_keeps_its_vip() {
        let vip = IpAddr::from([192, 0, 2, 1]);
        let mut watch = HolderWatch::new(Time::from_secs(1000));
        let mut numbers = 1..;
        for _ in 0..50 {
            let round = watch.run_round(&[vip].into(), watch.due());
            assert!(round.unreachable.is_empty());
            if numbers.by_ref().take(round.probes.len()).any(|number| number % 10 == 0) {
                watch.forget(vip);
            }
        }
    }
}
