//! The columns by which operators filter events: their kind, and the peer that they are about.

use std::fmt;

use redirector_types::node::NodeId;
use serde::{Deserialize, Serialize};

use super::Event;

/// The kind of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum EventKind {
    /// The agent started or ended.
    Agent,
    /// An operator changed the cluster, or a new configuration was applied.
    Change,
    /// A peer became suspect, or alive again.
    Peer,
    /// This node became syncing, active or isolated.
    Own,
    /// This node acquired or released a VIP.
    Takeover,
    /// This node's Raft role changed.
    Role,
    /// The cluster lost its quorum, or has one again.
    Consensus,
    /// Failure detection was paused or resumed.
    DetectionPaused,
    /// Tables differ from what they should be.
    Mismatch,
    /// An error in the tables was repaired.
    Repair,
    /// Stored or received data was damaged and not used.
    Damage,
    /// Invalid input from outside was ignored: from an unknown sender, another cluster or an unknown version.
    InvalidInput,
    /// Two nodes had chosen different backends for one flow.
    Conflict,
    /// The disk failed, or works again.
    Disk,
    /// A backend went down or is up again, or too much of a pool is down.
    Backend,
    /// A service went down, or is up again.
    Service,
    /// A hook failed.
    Hook,
    /// Events before this one are missing.
    Lost,
}

impl fmt::Display for EventKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl Event {
    /// Returns its kind in the event log. `None`: only hooks get it, since another event says the same.
    pub fn kind(&self) -> Option<EventKind> {
        Some(match self {
            Self::VersionInstalled(_)
            | Self::NodeDown(_)
            | Self::NodeUp(_)
            | Self::BackendDown(_)
            | Self::BackendUp { is_standby: true, .. } => return None,
            Self::Raft(event) => event.kind(),
            Self::ErrorsCounted { counter, .. } => counter.kind(),
            Self::AgentStarted
            | Self::AgentStopped
            | Self::WitnessStarted
            | Self::WitnessStopped
            | Self::UpgradeStarted { .. }
            | Self::UpgradeKept
            | Self::UpgradeRolledBack { .. }
            | Self::CaReplaced
            | Self::CertificateRenewed { .. }
            | Self::CertificateIssued { .. }
            | Self::RenewalFailed { .. }
            | Self::JoinUnavailable { .. }
            | Self::JoinPortUnavailable { .. }
            | Self::FlowTableGrown { .. }
            | Self::FlowTableGrowthFailed { .. } => EventKind::Agent,
            Self::HookFailed { .. } => EventKind::Hook,
            Self::EventsLost(_) => EventKind::Lost,
            Self::JoinRejected { .. } | Self::RequestDenied { .. } | Self::TextDiffers { .. } => {
                EventKind::InvalidInput
            }
            Self::ChangeRequested { .. }
            | Self::VersionApplied { .. }
            | Self::DnsChanged { .. }
            | Self::ManagedObjectsChanged { .. }
            | Self::RevertedLocally
            | Self::PeerLagging { .. }
            | Self::PeerCaughtUp { .. }
            | Self::DrillRequested { .. } => EventKind::Change,
            Self::QuorumLost | Self::QuorumRestored | Self::Redundant => EventKind::Consensus,
            Self::Syncing
            | Self::Serving
            | Self::Isolated
            | Self::Disconnected
            | Self::Removed
            | Self::LinkFaulty { .. }
            | Self::LinkRecovered
            | Self::DrillStarted { .. }
            | Self::DrillLoss { .. }
            | Self::DrillEnded { .. } => EventKind::Own,
            Self::DetectionPaused | Self::DetectionResumed { .. } => EventKind::DetectionPaused,
            Self::NodeSuspected { .. }
            | Self::NodeStopped(_)
            | Self::NodeSyncing(_)
            | Self::NodeSyncAborted(_)
            | Self::NodeServing { .. }
            | Self::PeerAgentInactive(_)
            | Self::PeerAgentActive(_)
            | Self::NodeRemoved(_)
            | Self::NodeEjected { .. }
            | Self::PeerRerouted { .. }
            | Self::PeerRerouteEnded { .. } => EventKind::Peer,
            Self::VipAcquired(_)
            | Self::VipReleased(_)
            | Self::SourceAcquired(_)
            | Self::SourceReleased(_)
            | Self::VipUnreachable { .. }
            | Self::VipHandedBack(_)
            | Self::RouteWithdrawn(_)
            | Self::RouteRestored(_) => EventKind::Takeover,
            Self::BackendsSuspected { .. }
            | Self::BackendsRecovered(_)
            | Self::BackendEjected { .. }
            | Self::BackendUp { .. }
            | Self::BackendActivated(_)
            | Self::BackendFenced(_)
            | Self::BackendPaused(_)
            | Self::Drain { .. }
            | Self::PanicStarted { .. }
            | Self::PanicEnded { .. }
            | Self::OnBackup { .. }
            | Self::BackupEnded
            | Self::PathMtuLearned { .. } => EventKind::Backend,
            Self::ServicesDown { .. } | Self::ServicesBack { .. } | Self::CanaryAborted { .. } => EventKind::Service,
            Self::MapsWrong { .. } | Self::MapsStillWrong | Self::DigestsDiffer { .. } => EventKind::Mismatch,
            Self::MapsRewritten
            | Self::DigestsAgree(_)
            | Self::LeaderDiverged
            | Self::Refetching(_)
            | Self::ProgramDropped { .. }
            | Self::InterfaceRecreated { .. }
            | Self::GroupFilesRepaired { .. } => EventKind::Repair,
            Self::SavedConfigDamaged | Self::IncarnationDamaged | Self::OutageLogUnreadable { .. } => EventKind::Damage,
        })
    }

    /// Returns the other node that the event is about.
    pub fn peer(&self) -> Option<NodeId> {
        match self {
            Self::Raft(event) => event.peer(),
            Self::ErrorsCounted { counter, .. } => counter.peer(),
            Self::RequestDenied { node, .. }
            | Self::CertificateIssued { node, .. }
            | Self::PeerLagging { node, .. }
            | Self::PeerCaughtUp { node, .. }
            | Self::NodeSuspected { node, .. }
            | Self::NodeStopped(node)
            | Self::NodeSyncing(node)
            | Self::NodeSyncAborted(node)
            | Self::NodeServing { node, .. }
            | Self::PeerAgentInactive(node)
            | Self::PeerAgentActive(node)
            | Self::NodeRemoved(node)
            | Self::NodeEjected { node, .. }
            | Self::NodeDown(node)
            | Self::NodeUp(node)
            | Self::PeerRerouted { node, .. }
            | Self::PeerRerouteEnded { node, .. }
            | Self::DigestsDiffer { node, .. }
            | Self::DigestsAgree(node)
            | Self::Refetching(node) => Some(*node),
            _ => None,
        }
    }
}
