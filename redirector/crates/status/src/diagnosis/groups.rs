//! The problems of standby groups: applications with one active instance, which holds a lease, and standby instances.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use redirector_policy::lease::status::{GroupStatus, InstanceRole, InstanceStatus};

use super::Snapshots;
use crate::problem::{ClusterProblem, ProblemKind};
use crate::snapshot::NodeSnapshot;

/// Returns the number of instances whose supervisors do not respond.
pub fn absent(group: &GroupStatus) -> usize {
    group.instances.iter().filter(|instance| instance.role == InstanceRole::Absent).count()
}

/// Ranks a member's view of a group: the newest fencing token wins, then the fewest absent instances.
fn rank(group: &GroupStatus) -> (u64, Reverse<usize>) {
    (group.token, Reverse(absent(group)))
}

/// Returns the best view of each standby group. The members' views differ, since instances report only to voters.
pub fn join<'a>(snapshots: impl Iterator<Item = &'a NodeSnapshot>) -> Vec<GroupStatus> {
    let mut best: BTreeMap<&str, &GroupStatus> = BTreeMap::new();
    for group in snapshots.flat_map(|snapshot| &snapshot.groups) {
        let known = best.entry(&group.name).or_insert(group);
        if rank(group) > rank(known) {
            *known = group;
        }
    }
    best.into_values().cloned().collect()
}

/// Returns the problem of a standby group, if it has one.
pub(super) fn problem(group: &GroupStatus, snapshots: &Snapshots) -> Option<ClusterProblem> {
    let mut reasons: Vec<String> = group.instances.iter().filter_map(reason).collect();
    reasons.extend(group.choices.clone());
    for InstanceStatus { node, .. } in group.instances.iter().filter(|instance| instance.has_set_aside) {
        reasons.push(format!("{node} has set aside files that a resync replaced: review `set-aside` in its storage"));
    }
    let name = &group.name;
    // The lease survives the loss of a voter only if the others renew it. A restarted one takes a second to resume.
    if let Some(InstanceStatus { node, .. }) = group.active() {
        let voters = snapshots.iter().filter(|(_, snapshot)| snapshot.ungranted_leases.contains(name));
        reasons.extend(voters.map(|(voter, _)| format!("the voter {voter} does not renew the lease of {node}")));
    }
    let reasons = reasons.join("; ");
    let next = "redirector get groups";
    if group.active().is_some() {
        return (!reasons.is_empty()).then(|| ClusterProblem::new(ProblemKind::GroupDegraded, name, reasons, next));
    }
    let cause = format!("no instance serves{}{reasons}", if reasons.is_empty() { "" } else { ": " });
    Some(ClusterProblem::new(ProblemKind::GroupDown, name, cause, next))
}

fn reason(instance: &InstanceStatus) -> Option<String> {
    let InstanceStatus { node, role, problem, synced_percent, .. } = instance;
    Some(match (problem, role) {
        (Some(problem), _) => format!("on {node}, {problem}"),
        (None, InstanceRole::Active | InstanceRole::Standby) => return None,
        (None, InstanceRole::Starting) => format!("the application on {node} is starting"),
        (None, InstanceRole::Syncing) => format!("{node} has synced {} %", synced_percent.unwrap_or(0)),
        (None, InstanceRole::Stale) => format!("{node} may have missed changes"),
        (None, InstanceRole::Inconsistent) => format!("{node} is inconsistent, since its resync was interrupted"),
        (None, InstanceRole::Damaged) => format!("the files on {node} are damaged"),
        (None, InstanceRole::Absent) => format!("no supervisor responds on {node}"),
    })
}
