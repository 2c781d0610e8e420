//! Changes whose text comes from the history: the return to an earlier version, and the confirmation of the present one.

use std::collections::BTreeSet;

use redirector_config::{Config, ConfigVersion, remove_members};
use redirector_policy::state::Content;

use super::error::{ApplyError, HistoryError};
use super::outcome::Change;
use super::rules::Removals;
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
            None => previous_distinct_version(&self.config.saved, &self.config.configured)?,
        };
        let content = self.config.saved.content_of(to).ok_or(HistoryError::Unknown(to))?;
        let name = format!("version {to}");
        let running = &self.config.configured;
        let text = text_to_restore(&content.text, &content.objects.with_own(running), running);
        let (_, warnings) = self.review(&name, &text).await?;
        Ok((self.apply(&name, &text, Some(present), None, Removals { force, members: &[] }, by).await?, warnings))
    }

    /// Proposes to keep the running version, which awaits its confirmation.
    ///
    /// # Errors
    /// Fails if `expect` is not the running version, no version awaits confirmation on this node, or [`Self::apply`]
    /// fails. The time for the confirmation keeps running.
    pub(crate) async fn confirm(&mut self, expect: Option<ConfigVersion>, by: &str) -> Result<Change, ApplyError> {
        let present = self.config.check_version(expect)?;
        if self.config.running.confirm_within.is_zero() {
            let newest = self.cluster.state().map_or(present, |state| state.config.version);
            let node = self.config.running.node.name.clone();
            let error =
                if newest > present { HistoryError::Behind { node, newest } } else { HistoryError::Confirmed(present) };
            return Err(error.into());
        }
        let text = self.config.saved.content.text.clone();
        self.apply("the confirmed version", &text, Some(present), None, Removals::default(), by).await
    }
}

/// Returns whether a return to an earlier configuration keeps the running members and witnesses. It does if hosts have
/// joined, left or moved since: a configuration cannot undo what was done on them. A version that awaits its
/// confirmation is undone as a whole, since no host joins or leaves before that.
fn keeps_members(earlier: &Config, running: &Config) -> bool {
    let hosts = |config: &Config| (config.voters().collect::<BTreeSet<_>>(), config.names());
    running.confirm_within.is_zero() && hosts(earlier) != hosts(running)
}

/// Returns the text that a return to an earlier version applies. `text` is the one of that version.
pub fn text_to_restore(text: &str, earlier: &Config, running: &Config) -> String {
    if keeps_members(earlier, running) {
        // If the text is not TOML, `apply` reports that.
        remove_members(text).unwrap_or_else(|_| text.to_owned())
    } else {
        text.to_owned()
    }
}

/// Returns whether a return to an earlier version changes anything.
fn changes_anything(earlier: &Content, running: &Config) -> bool {
    let mut earlier = earlier.objects.with_own(running);
    if keeps_members(&earlier, running) {
        earlier.members.clone_from(&running.members);
        earlier.witnesses.clone_from(&running.witnesses);
    }
    !redirector_config::diff(&earlier, running).is_empty()
}

/// Returns the name of a member or witness that an earlier version has, and the running one lacks.
fn removed_member<'a>(earlier: &'a Content, running: &Config) -> Option<&'a str> {
    earlier.objects.names().find(|(id, _)| running.voters().all(|(kept, _)| kept != *id)).map(|(_, name)| name)
}

/// Returns the last version before the running one that differs from it. A confirmation or a join makes no difference.
fn previous_distinct_version(saved: &SavedConfig, running: &Config) -> Result<ConfigVersion, HistoryError> {
    let mut record = saved.before().ok_or(HistoryError::NoOther)?;
    // Until it is confirmed, only the version before it is possible.
    if saved.history.is_unconfirmed() {
        return Ok(record.running_version());
    }
    while !changes_anything(&record.content, running) {
        // The operator means to undo the removal, and not the change before it.
        if let Some(name) = removed_member(&record.content, running).filter(|_| !record.history.is_unconfirmed()) {
            return Err(HistoryError::RemovedMember(name.to_owned()));
        }
        record = record.before().ok_or(HistoryError::NoOther)?;
    }
    if record.history.is_unconfirmed() {
        Err(HistoryError::NeverConfirmed(record.running_version()))
    } else {
        Ok(record.running_version())
    }
}
