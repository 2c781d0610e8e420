//! Watches the new flows that source NAT rejects, and says what to add.

use std::time::Duration;

use redirector_base::clock::Time;
use redirector_ebpf::reason::Reason;

use super::{ClusterProblem, ProblemKind};

/// How long a rejection counts. An operator looks only after a request has failed.
const LIFETIME: Duration = Duration::from_secs(60);

/// Something that each flow needs.
struct Shortage {
    /// Counts the flows that did not get it.
    reason: Reason,
    advice: &'static str,
    command: &'static str,
}

const SHORTAGES: [Shortage; 2] = [
    Shortage {
        reason: Reason::SnatPortsExhausted,
        advice: "its source address has no free port for a backend: add backends, or a node with another source address",
        command: "redirector get backends",
    },
    Shortage {
        reason: Reason::SnatNoFlowEntry,
        advice: "it cannot track them: raise `flows4` or `flows6` in [map_sizes], or `flow_inserts_per_second` if that is set",
        command: "redirector get stats",
    },
];

#[derive(Debug, Default)]
struct Rejections {
    /// The counter at the last sample.
    total: Option<u64>,
    /// Its growth since the last pause of [`LIFETIME`].
    recent: u64,
    grown_at: Time,
}

/// The rejections for each of [`SHORTAGES`].
#[derive(Debug, Default)]
pub(super) struct SnatWatch([Rejections; SHORTAGES.len()]);

impl SnatWatch {
    /// Takes a sample. `count` returns the counter of a reason.
    pub(super) fn update(&mut self, count: impl Fn(&Reason) -> u64, now: Time) {
        for (rejections, shortage) in self.0.iter_mut().zip(&SHORTAGES) {
            let total = count(&shortage.reason);
            let before = rejections.total.replace(total).unwrap_or(total);
            if total > before {
                rejections.recent += total - before;
                rejections.grown_at = now;
            } else if now - rejections.grown_at >= LIFETIME {
                rejections.recent = 0;
            }
        }
    }

    /// Returns the problems of the node with this name.
    pub(super) fn problems(&self, node: &str) -> impl Iterator<Item = ClusterProblem> {
        let present = self.0.iter().zip(&SHORTAGES).filter(|(rejections, _)| rejections.recent > 0);
        present.map(move |(rejections, shortage)| {
            let cause =
                format!("it has rejected {} new flows in mode `snat`, because {}", rejections.recent, shortage.advice);
            ClusterProblem::on_node(ProblemKind::SnatExhausted, node, cause, shortage.command)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recent_rejections_say_what_to_add() {
        for (reason, advice) in [(Reason::SnatPortsExhausted, "add backends"), (Reason::SnatNoFlowEntry, "flows4")] {
            let mut watch = SnatWatch::default();
            for (seconds, total, rejected) in [(100, 7, 0), (102, 10, 3), (104, 12, 5), (160, 12, 5), (164, 12, 0)] {
                watch.update(|counted| if *counted == reason { total } else { 0 }, Time::from_secs(seconds));
                let causes: Vec<String> = watch.problems("n1").map(|problem| problem.cause).collect();
                assert_eq!(causes.len(), usize::from(rejected > 0), "at {seconds} s");
                assert!(
                    causes.iter().all(|cause| cause.contains(&format!(" {rejected} new")) && cause.contains(advice))
                );
            }
        }
    }
}
