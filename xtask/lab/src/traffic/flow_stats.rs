//! Statistics of a flow of numbered datagrams. No I/O: the caller passes replies and times.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use serde::Serialize;

/// Results of a flow of numbered datagrams. Times are in microseconds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct FlowReport {
    pub source: SocketAddr,
    pub target: SocketAddr,
    pub sent: u64,
    /// Datagrams with a reply, each counted once.
    pub answered: u64,
    /// Datagrams without a reply.
    pub lost: u64,
    pub duplicated: u64,
    /// Replies that came after a later one.
    pub reordered: u64,
    /// Unexpected replies, and errors of the socket.
    pub wrong: u64,
    /// Longest time between two replies, or from the last reply to the last datagram.
    pub gap_max_us: u64,
    /// Start of that gap, since the start of the stream.
    pub gap_at_us: u64,
    pub backends: BTreeMap<String, u64>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct FlowStats {
    seen: Vec<bool>,
    answered: u64,
    duplicated: u64,
    reordered: u64,
    wrong: u64,
    last: Option<Duration>,
    gap: Duration,
    gap_at: Duration,
    backends: BTreeMap<String, u64>,
}

impl FlowStats {
    /// Returns the number of datagrams with a reply.
    pub(super) fn answered(&self) -> u64 {
        self.answered
    }

    /// Counts a reply that came at `at`, after `sent` datagrams were sent. A reply is a backend's name, a space, and
    /// the datagram's number. Returns whether it was valid and the first for its datagram.
    pub(super) fn count(&mut self, reply: &[u8], at: Duration, sent: u64) -> bool {
        let reply = std::str::from_utf8(reply).unwrap_or_default();
        let parts = reply.split_once(' ').and_then(|(name, number)| Some((name, number.parse::<u64>().ok()?)));
        let Some((backend, number)) = parts.filter(|(_, number)| *number < sent) else {
            self.wrong += 1;
            return false;
        };
        let number = number as usize;
        if self.seen.get(number) == Some(&true) {
            self.duplicated += 1;
            return false;
        }
        if number < self.seen.len() {
            self.reordered += 1;
        } else {
            self.seen.resize(number + 1, false);
        }
        self.seen[number] = true;
        self.answered += 1;
        match self.backends.get_mut(backend) {
            Some(count) => *count += 1,
            None => drop(self.backends.insert(backend.to_owned(), 1)),
        }
        self.update_gap(at);
        self.last = Some(at);
        true
    }

    pub(super) fn error(&mut self) {
        self.wrong += 1;
    }

    fn update_gap(&mut self, at: Duration) {
        if let Some(last) = self.last
            && at.saturating_sub(last) > self.gap
        {
            self.gap = at - last;
            self.gap_at = last;
        }
    }

    /// Returns the results of a flow that sent `sent` datagrams from `started` to `end`.
    pub(super) fn report(
        &self,
        ends: (SocketAddr, SocketAddr),
        sent: u64,
        started: Duration,
        end: Duration,
    ) -> FlowReport {
        let mut stats = self.clone();
        // Without any reply, the gap starts with the stream.
        stats.last.get_or_insert(started);
        stats.update_gap(end);
        FlowReport {
            source: ends.0,
            target: ends.1,
            sent,
            answered: self.answered,
            lost: sent.saturating_sub(self.answered),
            duplicated: self.duplicated,
            reordered: self.reordered,
            wrong: self.wrong,
            gap_max_us: stats.gap.as_micros() as u64,
            gap_at_us: stats.gap_at.saturating_sub(started).as_micros() as u64,
            backends: stats.backends,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn report(stats: &FlowStats, sent: u64, end: Duration) -> FlowReport {
        let address = SocketAddr::from(([10, 0, 0, 1], 1));
        stats.report((address, address), sent, Duration::ZERO, end)
    }

    #[test]
    fn lost_duplicated_reordered_and_wrong_replies_are_counted() {
        let mut stats = FlowStats::default();
        for (number, at, new) in [(0, 1, true), (1, 2, true), (1, 3, false), (4, 30, true), (3, 31, true)] {
            assert_eq!(stats.count(format!("b1 {number}").as_bytes(), MS * at, 6), new, "{number}");
        }
        for wrong in ["b1 6", "b1 x", "b1", "", "b1 -1", "b1 99999999999999999999"] {
            assert!(!stats.count(wrong.as_bytes(), MS * 32, 6), "{wrong}");
        }
        assert!(stats.count(b"b2 5", MS * 33, 6));
        stats.error();
        let report = report(&stats, 6, MS * 34);
        assert_eq!((report.answered, report.lost, report.duplicated, report.reordered), (5, 1, 1, 1));
        assert_eq!((report.wrong, report.backends.len()), (7, 2));
        assert_eq!((report.gap_max_us, report.gap_at_us), (28_000, 2_000));
    }

    #[test]
    fn gap_lasts_to_the_end_if_replies_stop() {
        let mut stats = FlowStats::default();
        stats.count(b"b1 0", MS, 1);
        assert_eq!(report(&stats, 9, MS * 100).gap_max_us, 99_000);
        assert_eq!(report(&FlowStats::default(), 9, MS * 100).gap_max_us, 100_000);
        assert_eq!(report(&FlowStats::default(), 9, MS * 100).lost, 9);
    }
}
