//! The state of a rolling upgrade, as `status`, the metrics and `redirector upgrade` show it.

use redirector_policy::state::{ClusterState, LogIndex, RolloutProgress, RolloutState, Step};
use redirector_policy::version::{ClusterVersion, ProtocolVersion};
use redirector_types::node::NodeId;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The last rolling upgrade.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct UpgradeStatus {
    /// Whether it goes on.
    pub state: UpgradeState,
    /// Whether a member may still change its binary. After a stop, one may be returning to its old binary.
    pub is_active: bool,
    /// Log index at which it was started or resumed.
    pub id: LogIndex,
    /// Log index of its last change.
    pub since: LogIndex,
    /// The new release, once a member has checked it.
    pub release: Option<String>,
    /// All members. Empty if there was no upgrade.
    pub members: Vec<MemberUpgrade>,
    /// Why the present step does not end.
    pub waits_for: Option<String>,
    /// The member at which it has stopped.
    pub stopped_at: Option<String>,
    /// Why it has stopped.
    pub failure: Option<String>,
    /// The cluster version that `redirector upgrade finish` would commit, if all members support a newer one.
    pub next_cluster_version: Option<u8>,
    /// The protocol that this agent speaks. A rolling upgrade cannot change it.
    #[serde(default = "ProtocolVersion::first")]
    #[schema(value_type = u8)]
    pub protocol: ProtocolVersion,
}

/// Whether a rolling upgrade goes on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum UpgradeState {
    /// There was none.
    #[default]
    None,
    /// It goes on.
    Running,
    /// It has failed at a member.
    Stopped,
    /// An operator has ended it.
    Aborted,
    /// All members run the new binary.
    Complete,
}

/// How far a member is in a rolling upgrade.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MemberUpgrade {
    /// Its name.
    pub name: String,
    /// What it does.
    pub step: MemberStep,
}

/// What a member does in a rolling upgrade.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum MemberStep {
    Pending,
    Checking,
    Draining,
    Restarting,
    Watching,
    Serving,
    Keeping,
    RollingBack,
    Upgraded,
    Unchanged,
}

impl MemberStep {
    /// Returns the words that follow the member's name.
    pub fn describe(self) -> &'static str {
        match self {
            Self::Pending => "runs its old binary",
            Self::Checking => "checks the new binary",
            Self::Draining => "drains",
            Self::Restarting => "starts and validates the new binary",
            Self::Watching => "is watched with a small share",
            Self::Serving => "is watched in full service",
            Self::Keeping => "keeps the new binary",
            Self::RollingBack => "returns to its old binary",
            Self::Upgraded => "is upgraded",
            Self::Unchanged => "runs this binary already",
        }
    }

    /// Returns whether the member runs the new binary for good.
    pub(crate) fn is_done(self) -> bool {
        matches!(self, Self::Upgraded | Self::Unchanged)
    }

    fn of(progress: &RolloutProgress, id: NodeId) -> Self {
        match progress.turn.filter(|turn| turn.node == id).map(|turn| turn.step) {
            Some(Step::Checking) => Self::Checking,
            Some(Step::Draining) => Self::Draining,
            Some(Step::Restarting) => Self::Restarting,
            Some(Step::Watching) => Self::Watching,
            Some(Step::Serving) => Self::Serving,
            Some(Step::Keeping) => Self::Keeping,
            Some(Step::RollingBack) => Self::RollingBack,
            None if progress.upgraded.contains(&id) => Self::Upgraded,
            None if progress.unchanged.contains(&id) => Self::Unchanged,
            None => Self::Pending,
        }
    }
}

impl UpgradeStatus {
    /// Reads it from the committed state.
    pub fn of(state: &ClusterState) -> Self {
        let next = ClusterVersion(state.cluster_version.0.saturating_add(1));
        let all_support =
            !state.members.is_empty() && state.members.keys().all(|id| state.supported_by(*id).contains(next));
        let next_cluster_version = all_support.then_some(next.0);
        let Some(rollout) = &state.rollout else { return Self { next_cluster_version, ..Self::default() } };
        let progress = &rollout.progress;
        let (shown, stopped_at, failure) = match &progress.state {
            RolloutState::Running => (UpgradeState::Running, None, None),
            RolloutState::Stopped { node, reason } => {
                (UpgradeState::Stopped, Some(state.name(*node)), Some(reason.clone()))
            }
            RolloutState::Aborted => (UpgradeState::Aborted, None, None),
            RolloutState::Complete => (UpgradeState::Complete, None, None),
        };
        let member = |id: &NodeId| MemberUpgrade { name: state.name(*id), step: MemberStep::of(progress, *id) };
        Self {
            state: shown,
            is_active: rollout.is_active(),
            id: rollout.id,
            since: rollout.since,
            release: progress.release.clone(),
            members: state.members.keys().map(member).collect(),
            waits_for: progress.waits_for.clone(),
            stopped_at,
            failure,
            next_cluster_version,
            protocol: ProtocolVersion::OWN,
        }
    }

    /// Returns the member whose turn it is.
    pub fn in_turn(&self) -> Option<&MemberUpgrade> {
        self.members.iter().find(|member| member.step != MemberStep::Pending && !member.step.is_done())
    }

    /// Returns the number of members that run the new binary for good.
    pub fn done(&self) -> usize {
        self.members.iter().filter(|member| member.step.is_done()).count()
    }
}
