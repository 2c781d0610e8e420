//! The events of consensus.

use redirector_types::node::{NodeId, name};
use serde::{Deserialize, Serialize};

use super::EventKind;
use crate::raft_status::Role;
use crate::state::LogIndex;

/// A change of a member's part in consensus.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "kebab-case")]
pub enum RaftEvent {
    #[error("{role:?} in term {term}")]
    Role { role: Role, term: u64 },
    #[error("damaged records in the Raft log: {entries} entries, {snapshots} snapshots; fetching them from peers")]
    Damaged { entries: usize, snapshots: usize },
    #[error("damaged records in the Raft log repaired, the last ones from {}", name(*from))]
    Repaired { from: NodeId },
    #[error("the committed state at index {index} was wrong, replaced by that of {}", name(*from))]
    Refetched { from: NodeId, index: LogIndex },
    #[error("{} proposed a change without permission: rejected", name(*.0))]
    Refused(NodeId),
    #[error(
        "{} is in another cluster: keep the one that has your services, and follow \"Two clusters\" in recovery.md",
        name(*.0)
    )]
    OtherCluster(NodeId),
    #[error(
        "{} sends consensus messages in format {found}, this version reads formats up to {known}: upgrade \
         this node; until then it ignores them",
        name(*from)
    )]
    Newer { from: NodeId, found: u8, known: u8 },
    #[error(
        "recovered by an operator: this node is the only voter, node(s) {} are removed, and all other nodes join again",
        .0.iter().copied().map(name).collect::<Vec<_>>().join(", ")
    )]
    Recovered(Vec<NodeId>),
    #[error(
        "an operator has removed this node from the cluster of {}: its log is set aside, and it joins again if it has a \
         [[member]]",
        name(*.0)
    )]
    Removed(NodeId),
    #[error("Raft log lost ({why}): it is set aside, and this node joins again as a learner")]
    Rejoining { why: String },
    #[error("cannot write the Raft log: {0}")]
    DiskFails(String),
    #[error("the Raft log is writable again")]
    DiskWorks,
    #[error("consensus has stopped on this node: {0}")]
    Stopped(String),
}

impl RaftEvent {
    pub(super) fn kind(&self) -> EventKind {
        match self {
            Self::Role { .. } => EventKind::Role,
            Self::OtherCluster(_) | Self::Recovered(_) | Self::Removed(_) => EventKind::Consensus,
            Self::Damaged { .. } | Self::Rejoining { .. } | Self::Stopped(_) => EventKind::Damage,
            Self::Newer { .. } | Self::Refused(_) => EventKind::InvalidInput,
            Self::Repaired { .. } | Self::Refetched { .. } => EventKind::Repair,
            Self::DiskFails(_) | Self::DiskWorks => EventKind::Disk,
        }
    }

    pub(super) fn peer(&self) -> Option<NodeId> {
        match self {
            Self::OtherCluster(node) | Self::Removed(node) | Self::Refused(node) | Self::Newer { from: node, .. } => {
                Some(*node)
            }
            _ => None,
        }
    }
}
