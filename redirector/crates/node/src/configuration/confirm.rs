//! The timer of `apply --revert-after`: reverts a configuration that the operator has not confirmed in time.
//!
//! - Normally the leader proposes the previous version again.
//! - A node without a quorum reverts by itself, since the change may have isolated it. When it is back, it applies what
//!   the cluster has committed.
//! - If that is still the unconfirmed version, all nodes have reverted by themselves. The leader then proposes the
//!   version that they run.

use std::time::Duration;

use redirector_config::ConfigVersion;
use redirector_policy::state::ClusterState;
use redirector_types::time::Time;

/// How long nodes wait for the leader's proposal, before they revert by themselves.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(10);

/// Limits how long `apply` waits for one of its two steps, so that the operator can still confirm in time. `within` is the
/// time for the confirmation; zero: the change needs none.
pub fn limit_wait(usual: Duration, within: Duration) -> Duration {
    if within.is_zero() { usual } else { usual.min(within / 3) }
}

/// What to do about an unconfirmed configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Revert {
    /// Propose the version before it.
    Propose,
    /// Apply the previous version on this node alone.
    Locally,
    /// Propose the running configuration, to which this node has reverted by itself. The other nodes have done so too, or
    /// will, but a new node would get what is committed.
    ProposeRunning,
}

/// The configuration that a node runs.
#[derive(Clone, Copy, Debug, Default)]
pub struct RunningVersion {
    /// The last version that the node has applied.
    pub version: ConfigVersion,
    /// The time for its confirmation. Zero: it needs none, or the node has reverted it.
    pub confirm_within: Duration,
    /// Whether the node has reverted this committed version by itself.
    pub is_reverted: bool,
}

/// This node's position in Raft, which decides how it can revert.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum QuorumRole {
    Leader,
    Follower,
    NoQuorum,
}

/// The time since an unconfirmed configuration was applied.
#[derive(Debug, Default)]
pub struct Confirmation {
    /// The version to which the time belongs. Two unconfirmed versions may follow each other between two steps.
    version: ConfigVersion,
    since: Option<Time>,
    /// How long the version had been running when the agent started. That may be longer than the host's uptime.
    age_at_start: Duration,
    has_proposed: bool,
    /// When this node has last proposed a version to which nodes had reverted by themselves.
    local_revert_proposed_at: Option<Time>,
}

impl Confirmation {
    /// Resumes the timer of a version that has been running for `age`, so that a restart of the agent does not extend
    /// it.
    pub(crate) fn resume(version: ConfigVersion, age: Duration, now: Time) -> Self {
        Self { version, since: Some(now), age_at_start: age, ..Self::default() }
    }

    /// Returns the time that is left for the confirmation. `None`: the configuration is confirmed.
    pub fn time_left(&self, version: ConfigVersion, within: Duration, now: Time) -> Option<Duration> {
        let since = self.since.filter(|_| version == self.version);
        let elapsed = since.map_or(Duration::ZERO, |since| self.age_at_start + (now - since));
        (!within.is_zero()).then(|| within.saturating_sub(elapsed))
    }

    /// Returns the next step. Call it periodically, while no other change is being applied.
    pub(crate) fn poll(
        &mut self,
        running: RunningVersion,
        committed: Option<&ClusterState>,
        role: QuorumRole,
        now: Time,
    ) -> Option<Revert> {
        let is_still_committed =
            committed.is_some_and(|state| state.config.version == running.version && state.history.is_unconfirmed());
        let must_commit_revert = running.is_reverted && is_still_committed && role == QuorumRole::Leader;
        if must_commit_revert && self.may_propose_local_revert(now) {
            return Some(Revert::ProposeRunning);
        }
        self.step(running.version, running.confirm_within, now, role)
    }

    /// Checks the confirmation timeout `within`, which is zero for a confirmed configuration.
    fn step(&mut self, version: ConfigVersion, within: Duration, now: Time, role: QuorumRole) -> Option<Revert> {
        if version != self.version {
            *self = Self { version, local_revert_proposed_at: self.local_revert_proposed_at, ..Self::default() };
        }
        if within.is_zero() {
            return None;
        }
        let elapsed = self.age_at_start + (now - *self.since.get_or_insert(now));
        if elapsed < within {
            None
        } else if role == QuorumRole::NoQuorum || elapsed >= within + PROPOSAL_TIMEOUT {
            Some(Revert::Locally)
        } else if role == QuorumRole::Leader && !self.has_proposed {
            self.has_proposed = true;
            Some(Revert::Propose)
        } else {
            None
        }
    }

    /// Returns whether to propose the version to which nodes have reverted by themselves: not while an earlier proposal
    /// may still be decided.
    fn may_propose_local_revert(&mut self, now: Time) -> bool {
        let is_pending = self.local_revert_proposed_at.is_some_and(|at| now - at < PROPOSAL_TIMEOUT);
        if !is_pending {
            self.local_revert_proposed_at = Some(now);
        }
        !is_pending
    }
}

#[cfg(test)]
mod tests {
    use super::QuorumRole::{Follower, Leader, NoQuorum};
    use super::*;

    const WITHIN: Duration = Duration::from_secs(60);
    const START: Time = Time::from_secs(1000);

    #[test]
    fn leader_proposes_the_old_version_once() {
        let mut leader = Confirmation::default();
        let mut follower = Confirmation::default();
        assert_eq!(leader.step(ConfigVersion(7), WITHIN, START, Leader), None);
        assert_eq!(follower.step(ConfigVersion(7), WITHIN, START, Follower), None);
        assert_eq!(leader.step(ConfigVersion(7), WITHIN, START + WITHIN, Leader), Some(Revert::Propose));
        assert_eq!(leader.step(ConfigVersion(7), WITHIN, START + WITHIN, Leader), None);
        assert_eq!(follower.step(ConfigVersion(7), WITHIN, START + WITHIN, Follower), None);
        let late = START + WITHIN + PROPOSAL_TIMEOUT;
        assert_eq!(follower.step(ConfigVersion(7), WITHIN, late, Follower), Some(Revert::Locally));
    }

    #[test]
    fn node_without_quorum_reverts_by_itself() {
        let mut node = Confirmation::default();
        assert_eq!(node.step(ConfigVersion(7), WITHIN, START, NoQuorum), None);
        assert_eq!(node.step(ConfigVersion(7), WITHIN, START + WITHIN, NoQuorum), Some(Revert::Locally));
        let left = |within, after| node.time_left(ConfigVersion(7), within, START + after);
        assert_eq!((left(WITHIN, WITHIN / 4), left(WITHIN, 2 * WITHIN)), (Some(WITHIN * 3 / 4), Some(Duration::ZERO)));
        assert_eq!(left(Duration::ZERO, Duration::ZERO), None);
        let mut restarted = Confirmation::resume(ConfigVersion(7), WITHIN, START);
        assert_eq!(restarted.step(ConfigVersion(7), WITHIN, START, NoQuorum), Some(Revert::Locally));
        // The confirmation comes first.
        assert_eq!(node.step(ConfigVersion(8), Duration::ZERO, START + WITHIN, NoQuorum), None);
    }

    #[test]
    fn each_version_has_its_full_time() {
        let mut node = Confirmation::default();
        assert_eq!(node.step(ConfigVersion(7), WITHIN, START, NoQuorum), None);
        // No step has seen version 8, which confirmed version 7.
        let next = START + WITHIN * 3 / 4;
        assert_eq!(node.time_left(ConfigVersion(9), WITHIN, next), Some(WITHIN));
        assert_eq!(node.step(ConfigVersion(9), WITHIN, next, NoQuorum), None);
        assert_eq!(node.step(ConfigVersion(9), WITHIN, START + WITHIN, NoQuorum), None);
        assert_eq!(node.step(ConfigVersion(9), WITHIN, next + WITHIN, NoQuorum), Some(Revert::Locally));
    }
}
