//! The problems that a node reports when its health score is low, its replication lags, or it sheds load.

use redirector_node::shedding::metric::Severity;
use redirector_policy::slots::FULL_SHARE;

use super::NodeFacts;
use crate::problem::{ClusterProblem, ProblemKind};

/// Fill level of the replication queue from which new flows count as not redundant.
const LATE_REPLICATION_PERCENT: u8 = 70;

impl NodeFacts<'_> {
    pub(super) fn health_problems(&self) -> Vec<ClusterProblem> {
        let mut problems = Vec::new();
        let share = self.node.slot_share(self.config);
        let mut worse = self.node.metrics().statuses(self.now);
        worse.retain(|metric| metric.severity != Severity::Good);
        // A node that is healthy again gets its slots back in steps, and needs no operator for that.
        if share < FULL_SHARE && !worse.is_empty() {
            let worse: String = worse.iter().map(|metric| format!("; {} is not good", metric.name)).collect();
            let score = self.node.metrics().score();
            let cause = format!("its health score is {score}, and it keeps {share}/{FULL_SHARE} of its slots{worse}");
            problems.push(self.own_problem(ProblemKind::NodeUnhealthy, cause, "redirector get health"));
        }
        if self.node.shedder().load().queue >= LATE_REPLICATION_PERCENT {
            let cause = "it replicates tracked flows too late, so its failure may break new connections";
            problems.push(self.own_problem(ProblemKind::NotRedundant, cause, "redirector get stats"));
        }
        let level = self.node.shedder().level(self.config);
        if level > 0 {
            let cause = format!("it denies new flows by their priority: its shed level is {level}");
            problems.push(self.own_problem(ProblemKind::NodeOverloaded, cause, "redirector get health"));
        }
        problems
    }
}
