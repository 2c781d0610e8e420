//! Changes whose text comes from the history: the return to an earlier version, and the confirmation of the present one.

use redirector_config::{Config, ConfigVersion};

use super::outcome::{ApplyError, Change, HistoryError};
use super::store::SavedConfig;
use super::warnings::Warnings;
use crate::Agent;

impl Agent {
    /// Proposes an earlier version again, by default the last one that differs from the running one. Also returns what
    /// an operator should know about the change.
    ///
    /// # Errors
    /// Fails if `expect` is not the running version, the history has no such version, or [`Self::apply`] rejects its
    /// text. The running configuration stays.
    pub(crate) async fn roll_back(
        &mut self,
        to: Option<ConfigVersion>,
        expect: Option<ConfigVersion>,
        force: bool,
        by: &str,
    ) -> Result<(Change, Warnings), ApplyError> {
        let present = self.config.check_version(expect)?;
        let to = match to {
            Some(version) => version,
            None => last_other(&self.config.saved, &self.config.running)?,
        };
        let content = self.config.saved.content_of(to).ok_or(HistoryError::Unknown(to))?;
        let name = format!("version {to}");
        let (_, warnings) = self.review(&name, &content.text).await?;
        Ok((self.apply(&name, &content.text, Some(present), None, force, by).await?, warnings))
    }

    /// Proposes to keep the running version, which awaits its confirmation.
    ///
    /// # Errors
    /// Fails if `expect` is not the running version, no version awaits confirmation on this node, or [`Self::apply`]
    /// fails. The time for the confirmation keeps running.
    pub(crate) async fn confirm(&mut self, expect: Option<ConfigVersion>, by: &str) -> Result<Change, ApplyError> {
        let present = self.config.check_version(expect)?;
        if self.config.time_to_confirm().is_none() {
            let newest = self.cluster.state().map_or(present, |state| state.config.version);
            let node = self.config.running.node.name.clone();
            let error =
                if newest > present { HistoryError::Behind { node, newest } } else { HistoryError::Confirmed(present) };
            return Err(error.into());
        }
        let text = self.config.saved.content.text.clone();
        self.apply("the confirmed version", &text, Some(present), None, false, by).await
    }
}

/// Returns the last version before the running one that differs from it. One that a confirmation has created does not.
fn last_other(saved: &SavedConfig, running: &Config) -> Result<ConfigVersion, HistoryError> {
    let mut record = saved.before().ok_or(HistoryError::NoOther)?;
    // Until it is confirmed, only the version before it is possible.
    if saved.history.is_unconfirmed() {
        return Ok(record.running_version());
    }
    while redirector_config::diff(&record.content.objects.with_own(running), running).is_empty() {
        record = record.before().ok_or(HistoryError::NoOther)?;
    }
    if record.history.is_unconfirmed() {
        Err(HistoryError::NeverConfirmed(record.running_version()))
    } else {
        Ok(record.running_version())
    }
}
