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
        let version = self.config.saved.version;
        let running = RunningVersion {
            version,
            confirm_within: self.config.running.confirm_within,
            is_reverted: self.config.saved.is_committed && self.config.saved.returned_to.is_some(),
        };
        let committed = self.cluster.state().unwrap_or_default();
        let step = self.config.confirmation.poll(running, &committed, &status, Time::now());
        match step {
            Step::Wait => return,
            Step::ProposeRunning => return self.propose_local_revert(),
            Step::Propose | Step::RevertLocally => {}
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

    /// Proposes the running text, to which this node has reverted by itself.
    fn propose_local_revert(&self) {
        let (saved, Ok(consensus)) = (&self.config.saved, self.cluster.consensus()) else { return };
        let config = &self.config.running;
        let change = "- the unconfirmed version".to_owned();
        let origin = commands::origin(config, NOT_CONFIRMED, change.clone());
        let change = PendingChange::of(consensus.propose(&saved.content, origin, Some(saved.version)), change);
        tokio::spawn(Change::Asked(Box::new(change)).log("unconfirmed version reverted"));
    }
}
