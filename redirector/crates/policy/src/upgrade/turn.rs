//! A member's steps before and after the [trial](super::trial) of a new binary: it checks the binary, restarts, and
//! reports the result.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::{Condition, Reaches};
use crate::planner::TurnOutcome;
use crate::state::Step;
use crate::version::{MAP_LAYOUT, ProtocolVersion, SupportedVersions};

/// Why a trial without a verdict counts as rolled back.
pub const INTERRUPTED: &str = "its agent or its host was restarted before the new binary was kept";

/// The description that a binary prints after its self-check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Build {
    /// Its version, such as `1.2.3`.
    pub release: String,
    /// The cluster versions in which it can take part.
    pub cluster_versions: SupportedVersions,
    /// Only binaries with the same layout can share maps.
    pub map_layout: u32,
    #[serde(default = "ProtocolVersion::first")]
    pub protocol: ProtocolVersion,
}

impl Build {
    /// Describes the running binary.
    pub fn own() -> Self {
        let release = env!("CARGO_PKG_VERSION").to_owned();
        Self {
            release,
            cluster_versions: SupportedVersions::OWN,
            map_layout: MAP_LAYOUT,
            protocol: ProtocolVersion::OWN,
        }
    }
}

/// A new binary that has passed its check.
#[derive(Clone, Debug)]
pub struct Checked {
    /// Names its copy in the data directory.
    pub digest: Digest,
    /// The output of its check.
    pub build: Build,
    /// How far test packets get with the old binary: the baseline for the trial.
    pub reaches: Reaches,
}

/// The SHA-256 of a binary, in hex.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Digest(pub String);

/// The result of a trial.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    /// The new binary stays.
    Kept,
    /// The old binary runs again, for this reason.
    RolledBack(String),
}

/// How far this member is in a turn.
#[derive(Clone, Debug, Default)]
pub enum Attempt {
    /// The new binary is not checked yet.
    #[default]
    NotBegun,
    /// The agent runs the new binary already.
    Unchanged,
    /// The new binary cannot be tried.
    Refused(String),
    /// The new binary has passed its check.
    Checked(Checked),
    /// The trial is on disk, and the guard is at this path.
    Prepared(PathBuf),
    /// The trial is over.
    Ended(Verdict),
}

/// What the agent does next.
#[derive(Debug, PartialEq, Eq)]
pub enum Action {
    /// Copy the new binary, and let it check itself.
    Check,
    /// Copy the old binary, and store the trial.
    Prepare,
    /// Stop, and start the guard.
    Restart,
    /// Send this outcome to the leader.
    Report(TurnOutcome),
}

/// Decides what to do in a step.
pub fn next_action(step: Step, attempt: &Attempt, condition: &Condition, force: bool) -> Action {
    use Step::{Checking, Draining, Keeping, Restarting, RollingBack, Serving, Watching};
    use TurnOutcome::{Done, Failed, Ready, RolledBack, Unchanged, Waiting};
    Action::Report(match (step, attempt) {
        (_, Attempt::Ended(Verdict::RolledBack(reason))) => RolledBack(reason.clone()),
        (Keeping, Attempt::Ended(Verdict::Kept)) => condition.not_ready.clone().map_or(Done, Waiting),
        (Watching | Serving | Keeping | RollingBack, _) | (_, Attempt::Ended(_)) => RolledBack(INTERRUPTED.to_owned()),
        // The check records the baseline for test packets. On a node that is not ready, it would be too low.
        (_, Attempt::NotBegun) => match &condition.not_ready {
            Some(reason) => Waiting(reason.clone()),
            None => return Action::Check,
        },
        (_, Attempt::Unchanged) => Unchanged { release: Build::own().release },
        (_, Attempt::Refused(reason)) => Failed(reason.clone()),
        (_, Attempt::Prepared(_)) => return Action::Restart,
        (Checking | Draining | Restarting, Attempt::Checked(Checked { build, .. })) => {
            match (step, needs_drain(build, condition, force)) {
                (_, Err(reason)) => Failed(reason),
                (Restarting, Ok(_)) => return Action::Prepare,
                (Draining, Ok(_)) => Done,
                (_, Ok(needs_drain)) => {
                    let shortfall = condition.capacity_shortfall.clone().filter(|_| needs_drain);
                    let ready = Ready { release: build.release.clone(), needs_drain };
                    condition.not_ready.clone().or(shortfall).map_or(ready, Waiting)
                }
            }
        }
    })
}

/// Returns whether the data plane must be unloaded for a new binary.
pub fn changes_layout(build: &Build, condition: &Condition) -> bool {
    condition.has_data_plane && build.map_layout != MAP_LAYOUT
}

/// Returns whether to drain the node first. With the same map layout that is optional, since an agent's restart loses
/// nothing.
fn needs_drain(build: &Build, condition: &Condition, force: bool) -> Result<bool, String> {
    if !changes_layout(build, condition) {
        return Ok(condition.can_drain && condition.drain_impact.is_none());
    }
    match condition.drain_impact.as_ref().or(condition.unload_impact.as_ref()) {
        Some(impact) if !force => Err(format!(
            "connections would break: release {} has another map layout, so the data plane must be unloaded, and \
             {impact}. `redirector upgrade --force` accepts that",
            build.release
        )),
        _ => Ok(condition.can_drain),
    }
}
