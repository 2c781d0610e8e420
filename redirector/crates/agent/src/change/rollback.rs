//! The `rollback` and `confirm` commands. Both propose a text from the version history as a new version.

use redirector_config::ConfigVersion;
use redirector_policy::change::rollback::{self, Target};
use redirector_policy::change::{Consent, HistoryError};

use super::Proposer;
use super::warnings::Warnings;
use crate::error::ApplyError;
use crate::member::outcome::Change;

impl Proposer<'_> {
    /// Proposes an earlier version again, by default the last one that differs from the running one. Also returns what
    /// an operator should know about the change.
    ///
    /// # Errors
    /// Fails if `expect` is not the running version, the history has no such version, or [`Self::apply`] rejects its
    /// text. The running configuration stays.
    pub(crate) async fn roll_back(
        &self,
        to: Option<ConfigVersion>,
        expect: Option<ConfigVersion>,
        force: bool,
        by: &str,
    ) -> Result<(Change, Warnings), ApplyError> {
        let present = self.config.check_version(expect)?;
        let Target { version, text, warnings: known } =
            rollback::select(&self.config.saved, &self.config.configured, to)?;
        let next = self.config.parse(&format!("version {version}"), &text)?;
        let mut warnings = self.warnings(&next).await?;
        warnings.known.extend(known.into_iter().chain(self.drained_nodes()));
        Ok((self.apply(&next, &text, Some(present), Consent { force, edits: &[] }, by).await?, warnings))
    }

    /// Proposes to keep the running version, which awaits its confirmation.
    ///
    /// # Errors
    /// Fails if `expect` is not the running version, no version awaits confirmation on this node, or [`Self::apply`]
    /// fails. The time for the confirmation keeps running.
    pub(crate) async fn confirm(&self, expect: Option<ConfigVersion>, by: &str) -> Result<Change, ApplyError> {
        let present = self.config.check_version(expect)?;
        if self.config.running.confirm_within.is_zero() {
            let newest = self.cluster.state().map_or(present, |state| state.config.version);
            let node = self.config.running.node.name.clone();
            let error =
                if newest > present { HistoryError::Behind { node, newest } } else { HistoryError::Confirmed(present) };
            return Err(error.into());
        }
        let text = self.config.saved.content.text.clone();
        let next = self.config.parse("the confirmed version", &text)?;
        self.apply(&next, &text, Some(present), Consent::default(), by).await
    }
}
