//! A node's record for availability reports: the *spans* in which its agent ran, and the service outages that it saw.

use std::collections::{BTreeMap, BTreeSet};

use redirector_policy::event::Moment;
use redirector_types::node::NodeId;
use serde::{Deserialize, Serialize};

/// How long records are kept, in ms. A whole year can still be shown in the January after it.
const KEEP_MS: u64 = 400 * 86_400_000;

/// Most outages and most spans that are kept. Each save writes all of them.
const RECORDS_MAX: usize = 5000;

/// Most names of services in all outages together.
const NAMES_MAX: usize = 100_000;

/// Services whose outages start within the same step of this length share a record, in ms. A large site has thousands.
const TOGETHER_MS: u64 = 100;

/// Longest agent pause across which an outage continues, in ms. A busy host stalls for seconds. In a longer pause, a
/// service may have returned and failed again.
const STALL_MAX_MS: u64 = 10_000;

/// The records of one node. Time outside of its spans and outages is unknown.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutageLog {
    /// The oldest comes first.
    pub spans: Vec<ObservedSpan>,
    /// In the order in which they were noticed.
    pub outages: Vec<RecordedOutage>,
    /// The configured services, and since when this node has known each.
    pub services: BTreeMap<String, Moment>,
    /// The oldest comes first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub off_times: Vec<OffTime>,
}

/// A time in which a node had no data plane: its host was off, or the data plane was unloaded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OffTime {
    /// When the data plane was last seen.
    pub start: Moment,
    /// Time until it was loaded again.
    pub length_ms: u64,
    /// The node that was off.
    pub node: NodeId,
    /// The other nodes of that time. Each of them may have served.
    pub peers: BTreeSet<NodeId>,
}

/// A time in which the agent ran without a pause.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObservedSpan {
    pub start: Moment,
    pub length_ms: u64,
}

impl ObservedSpan {
    fn ends_shortly_before(&self, next: Moment) -> bool {
        self.start.boot == next.boot && next.uptime_ms <= self.start.uptime_ms + self.length_ms + STALL_MAX_MS
    }
}

/// A time in which services were down, as one node saw it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedOutage {
    /// When the service was last seen up.
    pub start: Moment,
    /// Its length so far.
    pub length_ms: u64,
    /// Time until the node noticed it.
    pub detect_ms: u64,
    /// Whether it grows with the last span.
    pub is_open: bool,
    /// Why they were down.
    pub cause: OutageCause,
    /// Their names.
    pub services: BTreeSet<String>,
}

/// Why a service is down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum OutageCause {
    /// It is not up. Each node that observes the service records that.
    NoBackend,
    /// The holder of its VIP had failed. Only the next holder records that.
    NoHolder,
}

impl OutageLog {
    /// Starts a span, and ends the outages that are still open.
    pub fn begin_span(&mut self, now: Moment) {
        self.end_span();
        self.spans.push(ObservedSpan { start: now, length_ms: 0 });
    }

    /// Starts a span after a pause of the agent. Outages continue across a short pause. After a long one, those of the
    /// services that are still `down` start again.
    pub fn resume(&mut self, down: impl IntoIterator<Item = (String, u64)>, now: Moment) {
        if !self.spans.last().is_some_and(|span| span.ends_shortly_before(now)) {
            self.begin_span(now);
            return self.open(down, now);
        }
        self.spans.push(ObservedSpan { start: now, length_ms: 0 });
        self.advance(now);
    }

    /// Ends the outages, since nothing is known about the time after the last span.
    pub fn end_span(&mut self) {
        self.outages.iter_mut().for_each(|outage| outage.is_open = false);
    }

    /// Extends the last span and the open outages until `now`.
    pub fn advance(&mut self, now: Moment) {
        let since = |start: Moment| now.uptime_ms.saturating_sub(start.uptime_ms);
        if let Some(span) = self.spans.last_mut() {
            span.length_ms = since(span.start);
        }
        for outage in self.outages.iter_mut().filter(|outage| outage.is_open) {
            outage.length_ms = since(outage.start);
        }
    }

    /// Sets the configured services. Returns whether they have changed.
    pub fn set_services<'a>(&mut self, names: impl Iterator<Item = &'a String>, now: Moment) -> bool {
        let services = names.map(|name| (name.clone(), self.services.get(name).copied().unwrap_or(now))).collect();
        std::mem::replace(&mut self.services, services) != self.services
    }

    /// Opens outages of services without a backend. Each comes with the uptime at which it was last seen up.
    pub fn open(&mut self, services: impl IntoIterator<Item = (String, u64)>, now: Moment) {
        let earliest = self.observed_since(now).uptime_ms;
        let mut groups: BTreeMap<u64, (u64, BTreeSet<String>)> = BTreeMap::new();
        for (service, alive_at) in services {
            let alive_at = alive_at.max(earliest).min(now.uptime_ms);
            let (start, names) = groups.entry(alive_at / TOGETHER_MS).or_insert((alive_at, BTreeSet::new()));
            *start = alive_at.min(*start);
            names.insert(service);
        }
        self.outages.extend(groups.into_values().map(|(start, services)| RecordedOutage {
            start: now.at_uptime(start),
            length_ms: now.uptime_ms - start,
            detect_ms: now.uptime_ms - start,
            is_open: true,
            cause: OutageCause::NoBackend,
            services,
        }));
    }

    /// Returns the start of the spans that follow the last long pause.
    fn observed_since(&self, now: Moment) -> Moment {
        let recent = self.spans.chunk_by(|span, next| span.ends_shortly_before(next.start)).next_back();
        recent.and_then(<[_]>::first).map_or(now, |span| span.start)
    }

    /// Ends the outages of these services at the end of the last span.
    pub fn close(&mut self, back: &BTreeSet<String>) {
        let mut ended = Vec::new();
        for outage in self.outages.iter_mut().filter(|outage| outage.is_open && !outage.services.is_disjoint(back)) {
            if outage.services.is_subset(back) {
                outage.is_open = false;
            } else {
                let services = outage.services.extract_if(.., |service| back.contains(service)).collect();
                ended.push(RecordedOutage { is_open: false, services, ..*outage });
            }
        }
        self.outages.extend(ended);
    }

    /// Prepares the log for saving, and prunes old records. All times are corrected to the current wall clock, since
    /// uptimes mean nothing after a reboot.
    pub fn tidy(&mut self, now: Moment) {
        let spans = self.spans.iter_mut().map(|span| &mut span.start);
        let outages = self.outages.iter_mut().map(|outage| &mut outage.start);
        let off_times = self.off_times.iter_mut().map(|off| &mut off.start);
        for moment in spans.chain(outages).chain(off_times).chain(self.services.values_mut()) {
            *moment = moment.corrected(now);
        }
        self.off_times.drain(..self.off_times.len().saturating_sub(RECORDS_MAX));

        // The age of a span is the observed time since then, so that a wrong wall clock deletes nothing.
        let mut observed_ms = 0;
        let is_recent = |span: &&ObservedSpan| {
            observed_ms += span.length_ms;
            observed_ms - span.length_ms < KEEP_MS
        };
        let kept = self.spans.iter().rev().take(RECORDS_MAX).take_while(is_recent).count();
        self.spans.drain(..self.spans.len() - kept);

        let mut names: usize = self.outages.iter().map(|outage| outage.services.len()).sum();
        while (self.outages.len() > RECORDS_MAX || names > NAMES_MAX)
            && let Some(oldest) = self.outages.iter().position(|outage| !outage.is_open)
        {
            let outage = self.outages.remove(oldest);
            names -= outage.services.len();
            self.forget(&outage);
        }
    }

    /// Makes all time until the end of an outage unknown for its services. Without the record, it would count as up.
    fn forget(&mut self, outage: &RecordedOutage) {
        let end = outage.start.at_uptime(outage.start.uptime_ms + outage.length_ms);
        for service in &outage.services {
            if let Some(since) = self.services.get_mut(service).filter(|since| since.at_ms < end.at_ms) {
                *since = end;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(uptime_ms: u64) -> Moment {
        Moment { at_ms: 1_000_000 + uptime_ms, uptime_ms, boot: 1 }
    }

    fn outages(outage_log: &OutageLog) -> Vec<(u64, u64, bool, String)> {
        let names = |outage: &RecordedOutage| outage.services.iter().cloned().collect();
        outage_log.outages.iter().map(|one| (one.start.uptime_ms, one.length_ms, one.is_open, names(one))).collect()
    }

    #[test]
    fn services_that_fail_together_can_return_apart() {
        let mut outage_log = OutageLog::default();
        outage_log.begin_span(at(1000));
        outage_log.open([("a", 2010), ("b", 2020), ("c", 5)].map(|(name, at)| (name.to_owned(), at)), at(3000));
        outage_log.advance(at(4000));
        outage_log.close(&["a".to_owned(), "c".to_owned()].into());
        outage_log.advance(at(5000));
        let expected = [(1000, 3000, false, "c"), (2010, 2990, true, "b"), (2010, 1990, false, "a")];
        assert_eq!(
            outages(&outage_log),
            expected.map(|(start, length, open, name)| (start, length, open, name.into()))
        );
        outage_log.begin_span(at(9000));
        outage_log.advance(at(9500));
        assert_eq!(outages(&outage_log)[1], (2010, 2990, false, "b".into()), "the pause is unknown");
    }

    #[test]
    fn stall_of_the_agent_neither_delays_nor_splits_an_outage() {
        let mut outage_log = OutageLog::default();
        outage_log.begin_span(at(1000));
        outage_log.advance(at(2500));
        outage_log.resume([], at(4800));
        let down = || [("a".to_owned(), 2000)];
        outage_log.open(down(), at(5000));
        outage_log.advance(at(6000));
        outage_log.resume(down(), at(8300));
        assert_eq!(outages(&outage_log), [(2000, 6300, true, "a".into())]);

        outage_log.resume(down(), at(60_000));
        let expected = [(2000, 6300, false, "a".into()), (60_000, 0, true, "a".into())];
        assert_eq!(outages(&outage_log), expected, "a long pause is unknown");
    }

    #[test]
    fn dropped_outage_leaves_unknown_time() {
        let mut outage_log = OutageLog::default();
        let name = "a".to_owned();
        outage_log.begin_span(at(0));
        outage_log.set_services([&name].into_iter(), at(0));
        for second in 0..=RECORDS_MAX as u64 {
            outage_log.open([(name.clone(), second * 1000)], at(second * 1000 + 300));
            outage_log.close(&[name.clone()].into());
        }
        outage_log.tidy(at(6_000_000));
        assert_eq!((outage_log.outages.len(), outage_log.services[&name]), (RECORDS_MAX, at(300)));
    }

    #[test]
    fn records_of_this_boot_follow_the_wall_clock() {
        let mut outage_log = OutageLog::default();
        outage_log.begin_span(Moment { boot: 7, ..at(10) });
        outage_log.begin_span(at(20));
        outage_log.tidy(Moment { at_ms: 5_000_030, ..at(30) });
        assert_eq!(outage_log.spans.iter().map(|span| span.start.at_ms).collect::<Vec<_>>(), [1_000_010, 5_000_020]);
    }
}
