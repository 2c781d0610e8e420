//! Reverts a version that the operator did not confirm in time. The node's state machine decides when and how.

use redirector_base::error::with_causes;
use redirector_cluster::raft::commands;
use redirector_node::configuration::confirm::Revert;
use redirector_policy::change::{Consent, SavedConfig};

use super::Proposer;
use crate::error::ApplyError;
use crate::member::outcome::{Change, PendingChange};

/// The author that the history shows for an automatic revert.
const NOT_CONFIRMED: &str = "missing confirmation";

impl Proposer<'_> {
    /// Reverts the running version, which was not confirmed in time. Returns the earlier record if this node must
    /// install it by itself.
    pub(crate) fn revert_unconfirmed(&self, revert: Revert) -> Option<SavedConfig> {
        match revert {
            Revert::ProposeRunning => self.propose_local_revert(),
            Revert::Propose => self.propose_revert(&self.revert_target()?),
            Revert::Locally => return self.revert_target(),
        }
        None
    }

    fn revert_target(&self) -> Option<SavedConfig> {
        let version = self.config.saved.version;
        let before = self.config.saved.before();
        match before {
            Some(_) => tracing::warn!(%version, "version not confirmed in time, reverting to the previous one"),
            None => tracing::error!(%version, "cannot revert the unconfirmed version: the history has no earlier one"),
        }
        before
    }

    fn propose_revert(&self, before: &SavedConfig) {
        let expected = Some(self.config.saved.version);
        let next = self.config.config_of(before).map_err(ApplyError::from);
        let consent = Consent { force: true, edits: &[] };
        match next.and_then(|next| self.change(&next, &before.content.text, expected, consent, NOT_CONFIRMED)) {
            Ok(change) => drop(tokio::spawn(change.log("unconfirmed version reverted"))),
            Err(error) => tracing::error!("cannot propose the revert: {}", with_causes(&error)),
        }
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
