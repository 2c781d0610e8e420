//! Commands that change Raft's voters and learners.

use raft::eraftpb::{ConfChangeSingle, ConfChangeType, ConfChangeV2};
use redirector_policy::state::{ClusterState, Command};
use redirector_types::node::NodeId;

use crate::raft::message::number;

/// Returns how a command changes voters and learners. `None` if it does not.
pub(super) fn conf_change(state: &ClusterState, command: &Command) -> Option<ConfChangeV2> {
    let membership = |id: &NodeId| state.members.get(id).and_then(|member| member.membership);
    let (kind, membership) = match command {
        Command::Join { id, disk, .. } | Command::JoinWitness { id, disk, .. } => {
            (ConfChangeType::AddLearnerNode, number(*id, *disk))
        }
        Command::Promote { id, disk } => (ConfChangeType::AddNode, number(*id, *disk)),
        // raft-rs makes a voter a learner by this change too.
        Command::Demote { id, disk } => (ConfChangeType::AddLearnerNode, number(*id, *disk)),
        Command::RemoveDisk { id, disk } => (ConfChangeType::RemoveNode, number(*id, *disk)),
        Command::Leave(id) => (ConfChangeType::RemoveNode, number(*id, membership(id)?.disk)),
        _ => return None,
    };
    let mut single = ConfChangeSingle::default();
    single.set_change_type(kind);
    single.node_id = membership;
    let mut change = ConfChangeV2::default();
    change.set_changes(vec![single].into());
    Some(change)
}

/// Returns whether a voter has no vote after a change.
pub(super) fn demotes_or_removes_voter(change: &ConfChangeV2, voter: u64) -> bool {
    change.changes.iter().any(|single| single.node_id == voter && single.get_change_type() != ConfChangeType::AddNode)
}
