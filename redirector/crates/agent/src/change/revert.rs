//! Reverts versions that were not confirmed in time. The node decides when.

use redirector_base::error::with_causes;
use redirector_cluster::raft::commands;
use redirector_node::configuration::confirm::Revert;
use redirector_policy::change::SavedConfig;
use redirector_policy::change::rules::Removals;

use super::error::ApplyError;
use super::outcome::{Change, PendingChange};
use crate::Agent;

/// Who asked for a version that undoes one without a confirmation.
const NOT_CONFIRMED: &str = "missing confirmation";

impl Agent {
    /// Reverts the running version, which was not confirmed in time.
    pub(crate) async fn revert_unconfirmed(&mut self, revert: Revert) {
        if revert == Revert::ProposeRunning {
            return self.propose_local_revert();
        }
        let version = self.config.saved.version;
        let Some(before) = self.config.saved.before() else {
            return tracing::error!(%version, "cannot revert the unconfirmed version: the history has no earlier one");
        };
        tracing::warn!(%version, "version not confirmed in time, reverting to the previous one");
        if revert == Revert::Propose {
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
