//! Compares what `status` says with the faults of the run, and with what clients get, once in each second.
//!
//! Nodes need a moment to notice a fault or a repair. So a [`Mismatch`] fails the run only if it outlasts its time limit.

use std::collections::{BTreeMap, BTreeSet};

use promises::Exemption;
use redirector_status::problem::{ClusterProblem, ProblemKind};
use redirector_types::node::{NodeId, name};

use super::Status;
use crate::SECOND;
use crate::coverage::Dimension;
use crate::witness::WITNESS;
use crate::world::World;

/// A link or a backend that has often failed is still reported for up to this long after its repair.
const HOLD_DOWN_MAX_S: u64 = 90;

/// A node lowers its shed level, and takes its slots back, in steps that take up to this long.
const STEPWISE_RETURN_MAX_S: u64 = 30;

/// What is broken now. A part is a node such as `n1`, a server such as `b1`, or a service.
#[derive(Debug, Default)]
pub(crate) struct Faults {
    /// The parts that `status` must name.
    pub broken: BTreeSet<String>,
    /// Further parts that it may name, such as a failed backend that drains.
    pub affected: BTreeSet<String>,
    /// Whether there is a fault of no single part, such as a partition into halves.
    pub is_diffuse: bool,
}

/// A way in which `status` on one node is wrong.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Mismatch {
    /// It says that all is well, while clients fail or a part is broken.
    AllIsWell,
    /// It does not name this broken part.
    Omits(String),
    /// It has this problem, whose subject is healthy.
    Invents(ProblemKind, String),
    /// It has several problems for this part.
    Repeats(String),
    /// It has other problems than this node, and both have a quorum.
    DisagreesWith(String),
}

impl Mismatch {
    /// Returns in how many checks in a row it may occur.
    fn limit_s(&self) -> u32 {
        match self {
            Self::AllIsWell | Self::Omits(_) => 4,
            // A connection between agents takes 5 s to time out.
            Self::Invents(..) | Self::Repeats(_) | Self::DisagreesWith(_) => 8,
        }
    }
}

/// What the checks of `status` remember.
#[derive(Default)]
pub(crate) struct StatusChecks {
    /// Time that the nodes have run since the last check, without leaps of the clocks.
    pub run_time: u64,
    /// Whether a client has failed since the last check.
    pub has_loss: bool,
    /// Whether clients repeat SYNs and reset connections without any fault, so that `connections-fail` is true.
    pub has_restarting_clients: bool,
    /// For how many checks each node has had each mismatch.
    ages: BTreeMap<(String, Mismatch), u32>,
    /// Number of checks so far.
    count: u64,
    /// The last check at which each part had a fault.
    faulty_at: BTreeMap<String, u64>,
}

impl StatusChecks {
    pub(crate) fn is_due(&self) -> bool {
        self.run_time >= SECOND
    }

    fn mismatches(&self, status: &Status, faults: &Faults) -> Vec<Mismatch> {
        let mut mismatches = Vec::new();
        for part in &faults.broken {
            match status.problems.iter().filter(|problem| parts(problem).any(|named| named == part)).count() {
                0 => mismatches.push(Mismatch::Omits(part.clone())),
                1 => {}
                _ => mismatches.push(Mismatch::Repeats(part.clone())),
            }
        }
        let invented = status.problems.iter().filter(|problem| !self.is_justified(problem));
        mismatches.extend(invented.map(|problem| Mismatch::Invents(problem.kind, problem.subject.clone())));
        mismatches
    }

    fn is_justified(&self, problem: &ClusterProblem) -> bool {
        use ProblemKind::*;

        let hold_down = match problem.kind {
            ConnectionsFail if self.has_restarting_clients => return true,
            LinkFaulty | BackendDown | PathDown | ConnectionsFail => HOLD_DOWN_MAX_S,
            NodeOverloaded | NotRedundant => STEPWISE_RETURN_MAX_S,
            _ => 0,
        };
        parts(problem).any(|part| self.faulty_at.get(part).is_some_and(|at| self.count - at <= hold_down))
    }
}

impl World {
    /// Runs `status` on all nodes, and checks it.
    pub(crate) fn check_status(&mut self, faults: &Faults) {
        let statuses = self.statuses();
        for problem in statuses.iter().flat_map(|status| &status.problems) {
            self.summary.coverage.reach(Dimension::Problem, problem.kind as u8);
        }

        let checks = &mut self.status_checks;
        checks.run_time = 0;
        checks.count += 1;
        checks.faulty_at.extend(faults.broken.union(&faults.affected).map(|part| (part.clone(), checks.count)));

        let mut found = Vec::new();
        if std::mem::take(&mut checks.has_loss) || !faults.broken.is_empty() {
            let well = statuses.iter().filter(|status| status.problems.is_empty());
            found.extend(well.map(|status| (status, Mismatch::AllIsWell)));
        }
        // A node that is cut off cannot know which side is at fault.
        let healthy = statuses.iter().filter(|status| !faults.is_diffuse && !faults.broken.contains(&status.node));
        let reference = healthy.clone().find(|status| status.has_quorum);
        for status in healthy {
            found.extend(checks.mismatches(status, faults).into_iter().map(|mismatch| (status, mismatch)));
            if let Some(other) = reference.filter(|other| status.has_quorum && subjects(other) != subjects(status)) {
                found.push((status, Mismatch::DisagreesWith(other.node.clone())));
            }
        }

        let ages = std::mem::take(&mut checks.ages);
        for (Status { node, problems, .. }, mismatch) in found {
            let key = (node.clone(), mismatch);
            let age = ages.get(&key).map_or(1, |age| age + 1);
            self.checks.fail_unless(
                (age <= key.1.limit_s()).then_some(Exemption::STATUS_LAGS),
                format_args!("`status` on {node} is wrong for {age} s: {:?}\n{faults:?}\n{problems:#?}", key.1),
            );
            checks.ages.insert(key, age);
        }
    }

    /// Returns the faults of nodes, of the witness and of the network.
    pub(crate) fn node_faults(&self) -> Faults {
        let failed = self.hosts.iter().filter(|host| !host.is_agent_running() || host.disk.is_full());
        let mut broken: BTreeSet<NodeId> = failed.map(|host| host.id).collect();
        broken.extend(self.witness.as_ref().filter(|witness| witness.life().is_none()).map(|_| WITNESS));
        broken.extend(self.network.link_loss.map(|loss| loss.node));

        let cuts = &self.network.cuts;
        let mut ends = cuts.first().into_iter().flat_map(|(from, to)| [*from, *to]);
        let mut cut_off = ends.find(|node| cuts.iter().all(|(from, to)| from == node || to == node));
        // If two nodes have lost only each other, the witness decides which one is cut off.
        if self.witness.is_some() && cuts.iter().all(|(from, to)| *from != WITNESS && *to != WITNESS) {
            cut_off = cut_off.and(self.nodes().min_by_key(|node| self.has_quorum(*node)));
        }
        broken.extend(cut_off);
        // The peers serve for such a node, so the cluster is rightly reported as not redundant.
        let has_dead_side = self.segment.dead_nic.is_some() || self.hosts.iter().any(|host| host.is_cut_from_backends);
        let without_backends = self.hosts.iter().filter(|host| host.is_cut_from_backends).map(|host| name(host.id));
        Faults {
            broken: broken.into_iter().map(name).collect(),
            affected: without_backends.chain(has_dead_side.then(|| "cluster".to_owned())).collect(),
            is_diffuse: self.faults > 1 || self.network.loss > 0 || cut_off.is_none() && !cuts.is_empty(),
        }
    }

    fn has_quorum(&self, node: NodeId) -> bool {
        let host = self.hosts.iter().find(|host| host.id == node);
        host.and_then(|host| host.agent.as_ref()).is_some_and(|agent| agent.status().has_quorum)
    }
}

/// Returns the parts in a subject such as `n1 or n2`, or `p0/b1`.
fn parts(problem: &ClusterProblem) -> impl Iterator<Item = &str> {
    problem.subject.split(" or ").filter_map(|name| name.rsplit('/').next())
}

fn subjects(status: &Status) -> Vec<(ProblemKind, &String)> {
    status.problems.iter().map(|problem| (problem.kind, &problem.subject)).collect()
}
