//! Reverts versions that were not confirmed in time. `confirm.rs` decides when.

use redirector_base::clock::TimeExt as _;
use redirector_base::error::with_causes;
use redirector_cluster::raft::commands;
use redirector_node::configuration::confirm::{RunningVersion, Step};
use redirector_types::time::Time;

use super::error::ApplyError;
use super::outcome::{Change, PendingChange};
use super::rules::Removals;
use super::store::SavedConfig;
use crate::Agent;

/// Who asked for a version that undoes one without a confirmation.
const NOT_CONFIRMED: &str = "missing confirmation";

impl Agent {
    /// Reverts the running version if it was not confirmed in time.
    pub(crate) async fn check_confirmation(&mut self) {
        let Some(status) = self.cluster.consensus.as_ref().map(|consensus| consensus.overview().status) else { return };
        let is_leader = status.role == Role::Leader;
        if is_leader && status.has_quorum {
            self.propose_local_revert();
        }
        let version = self.config.saved.version;
        let within = self.config.running.confirm_within;
        let step = self.config.confirmation.step(version, within, Time::now(), status.has_quorum, is_leader);
        if step == Step::Wait {
            return;
        }
        let Some(before) = self.config.saved.before() else {
            return tracing::error!(%version, "cannot revert the unconfirmed version: the history has no earlier one");
        };
        tracing::warn!(%version, "version not confirmed in time, reverting to the previous one");
        if step == Step::Propose {
            let next = self.config.config_of(&before).map_err(ApplyError::from);
            let removals = Removals { force: true, members: &[] };
            match next.and_then(|next| self.change(&next, &before.content.text, Some(version), removals, NOT_CONFIRMED))
            {
                Ok(change) => drop(tokio::spawn(change.log("unconfirmed version reverted"))),
                Err(error) => tracing::error!("cannot propose the revert: {}", with_causes(&error)),
            }
        } else if let Err(error) = self.revert_locally(before).await {
            tracing::error!("cannot revert on this node: {}", with_causes(&error));
        }
    }

    /// Applies an earlier text on this node alone, until the cluster commits another version.
    async fn revert_locally(&mut self, saved: SavedConfig) -> Result<(), ApplyError> {
        let next = self.config.config_of(&saved)?;
        self.begin_local_revert(next, saved).await
    }

    /// Proposes the running text if this node has reverted to it by itself. The other nodes have done so too, or will,
    /// but a new node would get what is committed.
    fn propose_local_revert(&mut self) {
        let (saved, Some(state)) = (&self.config.saved, self.cluster.state()) else { return };
        let has_reverted =
            saved.returned_to.is_some() && state.config.version == saved.version && state.history.is_unconfirmed();
        if !has_reverted || !saved.is_committed || !self.config.confirmation.may_propose_local_revert(Time::now()) {
            return;
        }
        let (saved, Ok(consensus)) = (&self.config.saved, self.cluster.consensus()) else { return };
        let config = &self.config.running;
        let change = "- the unconfirmed version".to_owned();
        let origin = commands::origin(config, NOT_CONFIRMED, change.clone());
        let change = PendingChange::of(consensus.propose(&saved.content, origin, Some(saved.version)), change);
        tokio::spawn(Change::Asked(Box::new(change)).log("unconfirmed version reverted"));
    }
}
