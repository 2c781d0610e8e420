//! Watches the traffic of backends in mode `nat`. Their replies may pass any node, so only the findings of all nodes
//! show that none comes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use redirector_base::clock::TimeExt as _;
use redirector_dataplane::maps::Maps;
use redirector_ebpf::packet::protocol;
use redirector_ebpf::tables::Traffic;
use redirector_ebpf::tables::names::kind;
use redirector_tables::desired::DesiredTables;
use redirector_types::time::Time;

/// Time between two samples.
const INTERVAL: Duration = Duration::from_secs(1);

/// How long packets count. An operator looks only after a request has timed out. Replies count longer, since another node
/// may have sampled them earlier.
const SENT_LIFETIME: Duration = Duration::from_secs(60);
const REPLY_LIFETIME: Duration = Duration::from_secs(70);

/// Time after the first packet until the other nodes have sampled its reply.
const REPLY_DELAY: Duration = Duration::from_secs(3);

/// Fewer packets may be stray resets, which get no reply.
const PACKETS_MIN: u64 = 3;

/// The counters of one backend, and when they have grown.
#[derive(Debug, Default)]
struct Counts {
    sent: u64,
    replies: u64,
    /// The first and the last time of packets without a long pause, and their number.
    burst: Option<(Time, Time, u64)>,
    replied_at: Option<Time>,
}

impl Counts {
    fn update(&mut self, sent: u64, replies: u64, now: Time) {
        self.burst = self.burst.filter(|(_, last, _)| now - *last < SENT_LIFETIME);
        if sent > self.sent {
            let (first, _, packets) = self.burst.unwrap_or((now, now, 0));
            self.burst = Some((first, now, packets + sent - self.sent));
        }
        if replies > self.replies {
            self.replied_at = Some(now);
        }
        self.sent = sent;
        self.replies = replies;
    }

    fn has_replied(&self, now: Time) -> bool {
        self.replied_at.is_some_and(|at| now - at < REPLY_LIFETIME)
    }

    fn is_missing_replies(&self, now: Time) -> bool {
        self.burst.is_some_and(|(first, _, packets)| packets >= PACKETS_MIN && now - first >= REPLY_DELAY)
    }
}

/// The counters of the backends that serve TCP. A UDP service need not reply.
#[derive(Debug, Default)]
pub(crate) struct ReplyWatch {
    backends: BTreeMap<u16, Counts>,
    sampled_at: Time,
}

impl ReplyWatch {
    /// Takes a sample if one is due.
    pub(crate) fn update(&mut self, desired: &DesiredTables, maps: &Maps) {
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
        let by_rank = |cpus: &[[Traffic; 4]]| std::array::from_fn(|at| Traffic::sum(cpus.iter().map(|cpu| cpu[at])));
        // The next sample tries again.
        let Ok(traffic) = maps.backend_traffic.sums(by_rank) else { return };
        for id in watched {
            let Some([by_path @ .., replies]) = traffic.get(usize::from(id)) else { continue };
            let sent = by_path.iter().map(|path| path.packets).sum();
            let replies = replies.packets;
            let counts = self.backends.entry(id).or_insert(Counts { sent, replies, ..Counts::default() });
            counts.update(sent, replies, now);
        }
    }

    /// Returns the backends with recent traffic by name, and whether this node has translated replies of each.
    pub(crate) fn findings(&self, desired: &DesiredTables) -> BTreeMap<String, bool> {
        let now = Time::now();
        let name = |id: u16| desired.registry.name(kind::BACKEND, id.into()).map(str::to_owned);
        let recent =
            self.backends.iter().filter(|(_, counts)| counts.has_replied(now) || counts.is_missing_replies(now));
        recent.filter_map(|(id, counts)| Some((name(*id)?, counts.has_replied(now)))).collect()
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
        assert!(!counts.is_missing_replies(at(110)), "two stray packets");
        counts.update(2, 0, at(200));
        counts.update(9, 0, at(201));
        assert!(!counts.is_missing_replies(at(202)), "another node may not have sampled the replies yet");
        assert!(counts.is_missing_replies(at(204)) && !counts.has_replied(at(204)));
        counts.update(9, 1, at(205));
        counts.update(9, 1, at(262));
        assert!(!counts.is_missing_replies(at(262)) && counts.has_replied(at(262)));
    }
}
