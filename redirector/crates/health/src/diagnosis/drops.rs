//! Watches counters whose growth is a problem: frames that a driver drops after XDP has sent them, heartbeats
//! with a wrong key, and rejected flows.
//!
//! The counters are cumulative, so only their growth between two samples counts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use redirector_base::clock::TimeExt as _;
use redirector_dataplane::maps::{Maps, ReasonCounts};
use redirector_ebpf::reason::{Reason, XdpAction};
use redirector_status::problem::{ClusterProblem, ProblemKind};
use redirector_tables::desired::DesiredTables;
use redirector_types::time::Time;
use tokio::task::JoinSet;

use super::rejections::Rejections;
use crate::doctor::driver_drops;

/// Time between two samples.
const INTERVAL: Duration = Duration::from_secs(2);

/// Least share of XDP's frames whose loss is a problem if it lasts for two samples, in per cent. A single burst can
/// overflow the ring of any driver: for example, when all connections of a backend are reset.
const LOSS_PERCENT_MIN: u64 = 1;

/// Least share of the clients' frames whose loss is a problem after one sample, in per cent. On a quiet site, the next
/// sample may have no clients to confirm the loss.
const HEAVY_LOSS_PERCENT_MIN: u64 = 50;

/// How long a loss stays a problem if no client sends further frames. It must still be shown when an operator looks,
/// which is only after a request has timed out.
const LOSS_LIFETIME: Duration = Duration::from_secs(300);

/// Clients may wait for full backends for this long before that is a problem.
const BURST_TIME: Duration = Duration::from_secs(5);

/// Dropped frames by interface.
type DriverDrops = BTreeMap<String, u64>;

/// The counters at one time.
#[derive(Debug)]
struct Sample {
    dropped: DriverDrops,
    /// All frames that XDP has sent.
    sent: u64,
    /// Those of them that came from clients.
    served: u64,
    wrong_heartbeats: u64,
}

/// The last sample, and what the samples have shown.
#[derive(Debug, Default)]
pub(super) struct DropWatch {
    /// Another thread reads the drivers' statistics, since some take milliseconds.
    reading: JoinSet<DriverDrops>,
    started_at: Option<Time>,
    last: Option<Sample>,
    /// By interface: the frames that it dropped between two samples, and until when this is reported.
    losses: BTreeMap<String, (u64, Time)>,
    /// The interfaces that dropped at least [`LOSS_PERCENT_MIN`] between the last two samples.
    were_lossy: BTreeSet<String>,
    /// Whether XDP sent clients' frames between the last two samples.
    had_clients: bool,
    pub(super) has_wrong_heartbeats: bool,
    /// The flows that source NAT has rejected, by what they lacked.
    pub(super) without_port: Rejections,
    pub(super) without_flow_entry: Rejections,
    at_limits: Rejections,
}

impl DropWatch {
    /// Starts a sample if one is due, or completes it.
    pub(super) fn update(&mut self, desired: &DesiredTables, maps: &Maps) {
        if let Some(Ok(dropped)) = self.reading.try_join_next() {
            let counts = ReasonCounts::read(maps);
            let sent = counts.sum(Reason::ALL.iter().copied().filter(|reason| reason.action() == XdpAction::Transmit));
            let served = counts.sum([Reason::Served, Reason::Forwarded, Reason::ForwardedFinal]);
            let wrong_heartbeats = counts.sum([Reason::HeartbeatBadAuth]);
            self.without_port.update(counts.sum([Reason::SnatPortsExhausted]), Time::now());
            self.without_flow_entry.update(counts.sum([Reason::SnatNoFlowEntry]), Time::now());
            self.at_limits.update(counts.sum([Reason::BackendsFull]), Time::now());
            self.compare(Sample { dropped, sent, served, wrong_heartbeats }, Time::now());
        }
        if self.reading.is_empty() && self.started_at.is_none_or(|at| at.elapsed() >= INTERVAL) {
            let nics = desired.host_interfaces.iter().filter(|(_, link)| link.vlan.is_none());
            let names: Vec<String> = nics.map(|(name, _)| name.clone()).collect();
            let read = |name: String| driver_drops(&name).map(|count| (name, count));
            self.reading.spawn_blocking(move || names.into_iter().filter_map(read).collect());
            self.started_at = Some(Time::now());
        }
    }

    fn compare(&mut self, sample: Sample, now: Time) {
        if let Some(last) = &self.last {
            self.has_wrong_heartbeats = sample.wrong_heartbeats > last.wrong_heartbeats;
            let sent = sample.sent.saturating_sub(last.sent);
            let served = sample.served.saturating_sub(last.served);
            let has_clients = served > 0;
            // Only clients' frames can show that a loss has ended. Heartbeats may leave by another interface.
            self.losses.retain(|_, (_, until)| !has_clients && now < *until);
            // The driver is read a moment before XDP's counters, so a frame's drop may come one sample later.
            let had_clients = std::mem::replace(&mut self.had_clients, has_clients);
            let until = if has_clients || had_clients { now + LOSS_LIFETIME } else { now };
            let were_lossy = std::mem::take(&mut self.were_lossy);
            for (name, count) in &sample.dropped {
                let dropped = count.saturating_sub(last.dropped.get(name).copied().unwrap_or(*count));
                if dropped == 0 || dropped * 100 < sent * LOSS_PERCENT_MIN {
                    continue;
                }
                self.were_lossy.insert(name.clone());
                let is_heavy = dropped * 100 >= served * HEAVY_LOSS_PERCENT_MIN;
                if were_lossy.contains(name) || is_heavy {
                    self.losses.insert(name.clone(), (dropped, until));
                }
            }
        }
        self.last = Some(sample);
    }

    /// Returns the losses of the node with this name.
    pub(super) fn problems(&self, node: &str) -> impl Iterator<Item = ClusterProblem> {
        let losses = self.losses.iter().map(move |(interface, (dropped, _))| {
            let cause =
                format!("the driver of {interface} drops the frames that XDP sends: {dropped} within {INTERVAL:?}");
            ClusterProblem::on_node(ProblemKind::DriverDrops, node, cause, &format!("redirector doctor {interface}"))
        });
        let full = self.at_limits.have_lasted(BURST_TIME).then(|| {
            let cause = format!(
                "it has deferred or rejected {} attempts to connect, because all backends of their pool had their `max_connections`",
                self.at_limits.recent
            );
            ClusterProblem::on_node(ProblemKind::BackendsFull, node, cause, "redirector get backends")
        });
        losses.chain(full)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn driver_loss_counts_until_frames_pass_again() {
        let mut watch = DropWatch::default();
        let start = Time::now();
        for (label, seconds, served, dropped, is_problem) in [
            ("old drops", 0, 100, 50, false),
            ("a burst", 2, 10_100, 60, false),
            ("all are dropped", 4, 10_103, 63, true),
            ("only heartbeats are sent", 60, 10_103, 63, true),
            ("frames pass", 62, 10_105, 63, false),
            ("one is dropped", 64, 10_106, 64, true),
            ("long ago", 400, 10_106, 64, false),
            ("a heartbeat is dropped", 402, 10_106, 70, true),
            ("the next one is not", 404, 10_106, 70, false),
            ("the driver restarts its count", 406, 10_107, 0, false),
            ("a large burst", 408, 11_107, 100, false),
            ("the loss lasts", 410, 12_107, 120, true),
        ] {
            let dropped = [("eth0".to_owned(), dropped)].into();
            let sample = Sample { dropped, sent: served + seconds, served, wrong_heartbeats: 7 };
            watch.compare(sample, start + Duration::from_secs(seconds));
            assert_eq!(watch.problems("n1").count() == 1, is_problem, "{label}");
            assert!(!watch.has_wrong_heartbeats);
        }
    }

    #[test]
    fn full_backends_are_a_problem_only_if_that_lasts() {
        let mut watch = DropWatch::default();
        for (seconds, total, is_problem) in
            [(0, 0, false), (2, 20, false), (4, 30, false), (8, 31, true), (70, 31, false), (72, 50, false)]
        {
            watch.at_limits.update(total, Time::ZERO + Duration::from_secs(seconds));
            assert_eq!(watch.problems("n1").count() == 1, is_problem, "after {seconds} s");
        }
    }
}
