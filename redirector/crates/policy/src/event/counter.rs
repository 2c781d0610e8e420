//! Errors that can be too frequent for an event each.

use redirector_types::node::NodeId;
use serde::{Deserialize, Serialize};

use super::EventKind;

/// A counter whose increase is logged. Its message follows the number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "kebab-case")]
pub enum ErrorCounter {
    #[error("consensus messages with a wrong checksum")]
    RaftChecksums,
    #[error("invalid consensus messages")]
    RaftImplausible,
    #[error("consensus messages of another cluster, or with invalid content")]
    RaftForeign,
    #[error("consensus messages without Raft membership")]
    RaftWithoutMembership,
    #[error("unexpected consensus messages")]
    RaftUnexpected,
    #[error("heartbeats of an unknown version were dropped: upgrade this node or their sender")]
    HeartbeatVersions,
    #[error("connections from non-members were rejected")]
    NonMembers,
    #[error("connections were closed, since too many handshakes were open")]
    HandshakeLimit,
    #[error("connections failed the certificate check on either side")]
    Certificates(NodeId),
    #[error("damaged or unreadable frames")]
    DamagedFrames(NodeId),
    #[error("flows had different backends on two nodes")]
    FlowConflicts,
    #[error("damaged batches of flows, which will be resent")]
    DamagedFlowBatches,
    #[error("rejected batches of flows")]
    RejectedFlowBatches,
}

impl ErrorCounter {
    pub(super) fn kind(self) -> EventKind {
        match self {
            Self::RaftChecksums
            | Self::RaftImplausible
            | Self::DamagedFrames(_)
            | Self::DamagedFlowBatches
            | Self::RejectedFlowBatches => EventKind::Damage,
            Self::RaftForeign
            | Self::RaftWithoutMembership
            | Self::RaftUnexpected
            | Self::HeartbeatVersions
            | Self::NonMembers
            | Self::HandshakeLimit
            | Self::Certificates(_) => EventKind::InvalidInput,
            Self::FlowConflicts => EventKind::Conflict,
        }
    }

    pub(super) fn peer(self) -> Option<NodeId> {
        match self {
            Self::Certificates(node) | Self::DamagedFrames(node) => Some(node),
            _ => None,
        }
    }
}
