//! Detects backends in mode `nat` that get packets, but whose replies never come back through a node.
//!
//! A reply may pass any node. So each node only reports what it has seen, and `status` combines the reports.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use redirector_base::clock::TimeExt as _;
use redirector_dataplane::maps::Maps;
use redirector_ebpf::packet::protocol;
use redirector_ebpf::tables::names::kind;
use redirector_status::snapshot::{NatReplies, NodeSnapshot};
use redirector_tables::desired::DesiredTables;
use redirector_types::time::Time;

/// Time between two samples.
const INTERVAL: Duration = Duration::from_secs(1);

/// How long sent packets are remembered: an operator looks only after a request has timed out. Replies are remembered
/// longer, since another node may have sampled them earlier.
const SENT_LIFETIME: Duration = Duration::from_secs(60);
const REPLY_LIFETIME: Duration = Duration::from_secs(70);

/// Time after the first packet until the other nodes have sampled its reply.
const REPLY_DELAY: Duration = Duration::from_secs(3);

/// Fewer packets may be stray resets, which get no reply.
const PACKETS_MIN: usize = 3;

/// The counters of one backend, and when they have grown.
#[derive(Debug, Default)]
struct Counts {
    sent: u64,
    replies: u64,
    /// When the last [`PACKETS_MIN`] packets were sent, the newest first.
    sent_at: VecDeque<Time>,
    /// When the first packet after a long pause was sent.
    sending_since: Time,
    replied_at: Option<Time>,
}

impl Counts {
    fn update(&mut self, sent: u64, replies: u64, now: Time) {
        self.sent_at.retain(|at| now - *at < SENT_LIFETIME);
        if self.sent_at.is_empty() {
            self.sending_since = now;
        }
        (self.sent..sent).take(PACKETS_MIN).for_each(|_| self.sent_at.push_front(now));
        self.sent_at.truncate(PACKETS_MIN);

        if replies > self.replies {
            self.replied_at = Some(now);
        }
        self.sent = sent;
        self.replies = replies;
    }

    fn finding(&self, now: Time) -> Option<NatReplies> {
        if self.replied_at.is_some_and(|at| now - at < REPLY_LIFETIME) {
            return Some(NatReplies::Seen);
        }
        let time = now - *self.sent_at.get(PACKETS_MIN - 1)? + REPLY_DELAY;
        (now - self.sending_since >= REPLY_DELAY).then_some(NatReplies::DueWithin(time.as_millis() as u64))
    }
}

/// The counters of the backends that serve TCP. A UDP service need not reply.
#[derive(Debug, Default)]
pub(super) struct ReplyWatch {
    backends: BTreeMap<u16, Counts>,
    sampled_at: Time,
    /// The time of the first sample that had such a backend.
    started_at: Option<Time>,
}

impl ReplyWatch {
    /// Takes a sample if one is due.
    pub(super) fn update(&mut self, desired: &DesiredTables, maps: &Maps) {
        let now = Time::now();
        if now - self.sampled_at < INTERVAL {
            return;
        }
        self.sampled_at = now;
        let with_tcp = desired.nat_sources.iter().filter(|(key, _)| key.protocol == protocol::TCP);
        let watched: BTreeSet<u16> = with_tcp.map(|(_, source)| source.backend).collect();
        self.backends.retain(|id, _| watched.contains(id));
        if watched.is_empty() {
            return;
        }
        self.started_at.get_or_insert(now);
        for id in watched {
            let [by_path @ .., replies] = maps.counters.backend(id);
            let sent = by_path.iter().map(|path| path.packets).sum();
            let replies = replies.packets;
            let counts = self.backends.entry(id).or_insert(Counts { sent, replies, ..Counts::default() });
            counts.update(sent, replies, now);
        }
    }

    /// Adds the backends with recent traffic to this node's snapshot.
    pub(super) fn add_to(&self, snapshot: &mut NodeSnapshot, desired: &DesiredTables) {
        snapshot.nat_watched_ms = self.started_at.map(|at| at.elapsed().as_millis() as u64);
        for (&id, counts) in &self.backends {
            if let Some(replies) = counts.finding(Time::now())
                && let Some(name) = desired.registry.name(kind::BACKEND, id.into())
            {
                snapshot.nat_replies.insert(name.to_owned(), replies);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lasting_traffic_owes_replies() {
        let mut counts = Counts::default();
        let at = Time::from_secs;
        counts.update(2, 0, at(100));
        assert_eq!(counts.finding(at(110)), None, "two stray packets");
        counts.update(2, 0, at(200));
        counts.update(9, 0, at(201));
        assert_eq!(counts.finding(at(202)), None, "another node may not have sampled the replies yet");
        assert_eq!(counts.finding(at(204)), Some(NatReplies::DueWithin(6000)));
        counts.update(9, 1, at(205));
        counts.update(9, 1, at(262));
        assert_eq!([262, 280].map(|time| counts.finding(at(time))), [Some(NatReplies::Seen), None]);
    }
}
