//! Commands that change Raft's voters and learners.

use raft::eraftpb::{ConfChangeSingle, ConfChangeType, ConfChangeV2};
use redirector_policy::state::{ClusterState, Command};
use redirector_types::node::NodeId;

use crate::raft::message::raft_id;

/// Returns how a command changes voters and learners. `None` if it does not.
pub(crate) fn conf_change(state: &ClusterState, command: &Command) -> Option<ConfChangeV2> {
    let membership = |id: &NodeId| state.members.get(id).and_then(|member| member.membership);
    let (kind, target) = match command {
        Command::Join { id, disk, .. } | Command::JoinWitness { id, disk, .. } => {
            (ConfChangeType::AddLearnerNode, raft_id(*id, *disk))
        }
        Command::Promote { id, disk } => (ConfChangeType::AddNode, raft_id(*id, *disk)),
        // In raft-rs, adding a voter as a learner demotes it.
        Command::Demote { id, disk } => (ConfChangeType::AddLearnerNode, raft_id(*id, *disk)),
        Command::RemoveDisk { id, disk } => (ConfChangeType::RemoveNode, raft_id(*id, *disk)),
        Command::Leave(id) => (ConfChangeType::RemoveNode, raft_id(*id, membership(id)?.disk)),
        _ => return None,
    };
    let single = ConfChangeSingle { change_type: kind, node_id: target, ..ConfChangeSingle::default() };
    Some(ConfChangeV2 { changes: vec![single].into(), ..ConfChangeV2::default() })
}

/// Returns whether a voter has no vote after a change.
pub(super) fn demotes_or_removes_voter(change: &ConfChangeV2, voter: u64) -> bool {
    change.changes.iter().any(|single| single.node_id == voter && single.get_change_type() != ConfChangeType::AddNode)
}
