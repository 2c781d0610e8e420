//! The committed record of a rolling upgrade. The leader advances it, and each member executes the steps of its own
//! turn.
//!
//! ```text
//! Checking ─► Draining ─► Restarting ─► Watching ─► Serving ─► Keeping
//!     └── without a drain ──►┘  │          │           │
//!                               └──────────┴───────────┴─► RollingBack
//! ```

use std::collections::BTreeSet;
use std::time::Duration;

use redirector_types::node::NodeId;
use serde::{Deserialize, Serialize};

use super::{ClusterState, CommandError, LogIndex};

/// The last rolling upgrade.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rollout {
    /// Log index at which it was started or resumed.
    pub id: LogIndex,
    /// Log index of its last change.
    pub since: LogIndex,
    /// What the operator has asked for.
    pub options: RolloutOptions,
    /// The members that are done, and the current turn.
    pub progress: RolloutProgress,
}

/// The settings of a rolling upgrade.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RolloutOptions {
    /// Path of the new binary on each host. `None`: the path from which the host's agent was started.
    pub binary: Option<String>,
    /// Duration of [`Step::Watching`], and of [`Step::Serving`].
    pub watch: Duration,
    /// How long the new binary may be unreachable, or fail to serve.
    pub timeout: Duration,
    /// Whether to continue even if connections would break.
    pub force: bool,
}

impl Default for RolloutOptions {
    fn default() -> Self {
        Self { binary: None, watch: Duration::from_secs(30), timeout: Duration::from_secs(60), force: false }
    }
}

/// How far a rolling upgrade is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RolloutProgress {
    /// Whether the upgrade is running, or how it has ended.
    pub state: RolloutState,
    /// The release of the first member's new binary. All others must have the same.
    pub release: Option<String>,
    /// The member that is being upgraded. After a stop, its turn lasts until it runs its old binary again.
    pub turn: Option<Turn>,
    /// What the current turn is waiting for, as text for the operator.
    pub waits_for: Option<String>,
    /// Members that have got the new binary.
    pub upgraded: BTreeSet<NodeId>,
    /// Members that ran it already.
    pub unchanged: BTreeSet<NodeId>,
}

/// Whether a rolling upgrade is running, or how it has ended.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum RolloutState {
    /// Members are being upgraded, one at a time.
    #[default]
    Running,
    /// A turn has failed.
    Stopped {
        /// The member whose turn has failed.
        node: NodeId,
        /// The reason, as text for the operator.
        reason: String,
    },
    /// An operator has ended it.
    Aborted,
    /// All members run the new binary.
    Complete,
}

/// The upgrade of one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Turn {
    /// Log index of the state for which it was planned. It distinguishes two turns of one member.
    pub id: LogIndex,
    /// The member that is being upgraded.
    pub node: NodeId,
    /// What the member does now.
    pub step: Step,
    /// Whether the upgrade drains the node. Not if an operator has drained it: then it stays drained.
    pub drains: bool,
}

/// A step of a [`Turn`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// The member checks the new binary, and waits until the others can carry its load.
    Checking,
    /// Its slots and VIPs move away.
    Draining,
    /// It starts the new binary on trial, as the child of a guard process that can bring the old binary back.
    Restarting,
    /// The new binary serves a small share of the slots, and holds no VIP.
    Watching,
    /// The new binary serves its full share.
    Serving,
    /// The new binary replaces its guard.
    Keeping,
    /// The member returns to its old binary.
    RollingBack,
}

/// What an operator asks for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RolloutRequest {
    Start(RolloutOptions),
    /// Starts the last one again. Members that run the new binary are not restarted.
    Resume,
    /// Ends it. The member whose turn it is returns to its old binary.
    Abort,
}

impl Rollout {
    /// Returns whether a member may still change its binary.
    pub fn is_active(&self) -> bool {
        self.progress.state == RolloutState::Running || self.progress.turn.is_some()
    }
}

impl Turn {
    /// Returns whether the upgrade keeps the node draining in this step.
    fn keeps_draining(&self) -> bool {
        self.drains && matches!(self.step, Step::Draining | Step::Restarting | Step::Watching | Step::RollingBack)
    }
}

impl ClusterState {
    /// Returns the present turn of a rolling upgrade.
    pub fn turn(&self) -> Option<Turn> {
        self.rollout.as_ref()?.progress.turn
    }

    /// Returns the draining node that gets a small share of the slots, to try its new binary.
    pub fn watched_node(&self) -> Option<NodeId> {
        self.turn().filter(|turn| turn.step == Step::Watching).map(|turn| turn.node)
    }

    /// Returns whether a rolling upgrade decides when this node drains.
    pub(crate) fn is_drained_by_rollout(&self, id: NodeId) -> bool {
        self.turn().is_some_and(|turn| turn.node == id && turn.drains)
    }

    pub(super) fn request_rollout(&mut self, index: LogIndex, request: &RolloutRequest) -> Result<(), CommandError> {
        let options = match (request, &mut self.rollout) {
            (RolloutRequest::Abort, Some(rollout)) if rollout.progress.state != RolloutState::Complete => {
                rollout.progress.state = RolloutState::Aborted;
                rollout.since = index;
                return Ok(());
            }
            (_, Some(rollout)) if rollout.is_active() => return Err(CommandError::Upgrading),
            (RolloutRequest::Start(options), _) => options.clone(),
            (RolloutRequest::Resume, Some(rollout)) if rollout.progress.state != RolloutState::Complete => {
                rollout.options.clone()
            }
            (RolloutRequest::Resume | RolloutRequest::Abort, _) => return Err(CommandError::NoUpgrade),
        };
        self.rollout = Some(Rollout { id: index, since: index, options, progress: RolloutProgress::default() });
        Ok(())
    }

    /// Replaces the progress, and starts or ends the drain of the turn's node with it.
    pub(super) fn step_rollout(
        &mut self,
        index: LogIndex,
        since: LogIndex,
        progress: &RolloutProgress,
    ) -> Result<(), CommandError> {
        let rollout = self.rollout.as_mut().filter(|rollout| rollout.since == since).ok_or(CommandError::NoUpgrade)?;
        let before = std::mem::replace(&mut rollout.progress, progress.clone()).turn.filter(Turn::keeps_draining);
        rollout.since = index;
        let next = progress.turn.filter(Turn::keeps_draining);
        if let Some(turn) = next
            && let Some(member) = self.members.get_mut(&turn.node)
        {
            member.draining = true;
            // A watched node gets a few slots again, so it is no longer drained.
            member.drained &= turn.step != Step::Watching;
        } else if let Some(member) = before.and_then(|turn| self.members.get_mut(&turn.node)) {
            member.draining = false;
            member.drained = false;
        }
        Ok(())
    }
}
