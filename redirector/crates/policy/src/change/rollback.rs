//! Selects the version and the text of a rollback.

use std::collections::BTreeSet;

use redirector_config::{Config, ConfigVersion, remove_members};

use super::{HistoryError, SavedConfig};

/// What a rollback applies.
#[derive(Debug)]
pub struct Target {
    /// The earlier version.
    pub version: ConfigVersion,
    /// Its text. The members are left out if hosts have joined, left or moved since then.
    pub text: String,
    /// The warning for the operator if the members are left out.
    pub warning: Option<String>,
}

/// Selects what a rollback to `version` applies. `None` undoes the last change, and never falls back to an earlier one.
pub fn select(saved: &SavedConfig, running: &Config, version: Option<ConfigVersion>) -> Result<Target, HistoryError> {
    let last = before_last_change(saved, running);
    let is_last = last.as_ref().is_ok_and(|last| version.is_none_or(|version| version == *last));
    let version = version.map_or(last, Ok)?;
    let content = saved.content_of(version).ok_or(HistoryError::Unknown(version))?;
    let earlier = content.objects.with_own(running);
    let text = content.text.to_string();
    let has_same_addresses = earlier.voters().collect::<BTreeSet<_>>() == running.voters().collect();
    if is_last || (has_same_addresses && earlier.names() == running.names()) {
        return Ok(Target { version, text, warning: None });
    }

    // A rollback cannot undo a join or a removal. If the text is not TOML, `apply` reports that.
    let warning = format!("hosts have joined, left or moved since version {version}, so the running members stay");
    Ok(Target { version, text: remove_members(&text).unwrap_or(text), warning: Some(warning) })
}

/// Returns the last version before the running one that differs from it. A confirmation makes no difference.
fn before_last_change(saved: &SavedConfig, running: &Config) -> Result<ConfigVersion, HistoryError> {
    let mut record = saved.before().ok_or(HistoryError::NoOther)?;
    // No host joins or leaves before the confirmation, so such a version is undone as a whole.
    if saved.history.is_unconfirmed() {
        return Ok(record.running_version());
    }
    let present = saved.content.objects.with_own(running);
    while redirector_config::diff(&record.content.objects.with_own(running), &present).is_empty() {
        record = record.before().ok_or(HistoryError::NoOther)?;
    }

    let [then, now] = [&record, saved].map(|it| it.content.objects.names().collect::<BTreeSet<_>>());
    if record.history.is_unconfirmed() {
        Err(HistoryError::NeverConfirmed(record.running_version()))
    } else if let Some((_, name)) = then.difference(&now).next() {
        Err(HistoryError::RemovedMember((*name).to_owned()))
    } else if let Some((_, name)) = now.difference(&then).next() {
        Err(HistoryError::AddedMember((*name).to_owned()))
    } else {
        Ok(record.running_version())
    }
}
