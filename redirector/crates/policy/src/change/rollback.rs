//! Selects the version and the text of a rollback.

use std::collections::BTreeSet;

use redirector_config::{Config, ConfigVersion, remove_members};

use super::{HistoryError, SavedConfig};
use crate::state::Content;

/// Returns the last version before the running one that differs from it. A confirmation or a join makes no difference.
///
/// # Errors
/// There is no such version, or a return to it is not what the operator can mean.
pub fn previous_distinct_version(saved: &SavedConfig, running: &Config) -> Result<ConfigVersion, HistoryError> {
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

/// Returns the text that a return to an earlier version applies. `text` is the one of that version.
pub fn text_to_restore(text: &str, earlier: &Config, running: &Config) -> String {
    if keeps_members(earlier, running) {
        // If the text is not TOML, `apply` reports that.
        remove_members(text).unwrap_or_else(|_| text.to_owned())
    } else {
        text.to_owned()
    }
}

/// Returns whether a return to an earlier configuration keeps the running members and witnesses. It does if hosts have
/// joined, left or moved since: a configuration cannot undo what was done on them. A version that awaits its
/// confirmation is undone as a whole, since no host joins or leaves before that.
fn keeps_members(earlier: &Config, running: &Config) -> bool {
    let hosts = |config: &Config| (config.voters().collect::<BTreeSet<_>>(), config.names());
    running.confirm_within.is_zero() && hosts(earlier) != hosts(running)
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
