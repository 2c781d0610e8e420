//! Selects the version and the text of a rollback.

use std::collections::BTreeSet;

use redirector_config::{Change, Config, ConfigVersion, Difference, Drain, Kind, diff, remove_members};

use super::{HistoryError, SavedConfig, warnings};

/// What a rollback applies.
#[derive(Debug)]
pub struct Target {
    /// The earlier version.
    pub version: ConfigVersion,
    /// Its text. The members are left out if hosts have joined, left or moved since then. It has the running drains.
    pub text: String,
    /// What the operator should know about the members and the drains.
    pub warnings: Vec<String>,
}

/// Selects what a rollback to `version` applies. `None` undoes the last change, and never falls back to an earlier one.
pub fn select(saved: &SavedConfig, running: &Config, version: Option<ConfigVersion>) -> Result<Target, HistoryError> {
    let last = before_last_change(saved, running);
    let is_last = last.as_ref().is_ok_and(|last| version.is_none_or(|version| version == *last));
    let version = version.map_or(last, Ok)?;
    let content = saved.content_of(version).ok_or(HistoryError::Unknown(version))?;
    let mut target = Target { version, text: content.text.to_string(), warnings: Vec::new() };
    // The last change has begun no drain, so the version before it has all that go on.
    let mut drains = content.parsed().drains();
    if !is_last && let Some(drained) = content.parsed().with_drains_of(saved.content.parsed())? {
        target.text = drained.text;
        drains = drained.drains;
    }
    target.warnings.extend(warnings::kept_drains(&drains));

    let earlier = content.objects.with_own(running);
    let has_same_addresses = earlier.voters().collect::<BTreeSet<_>>() == running.voters().collect();
    if is_last || (has_same_addresses && earlier.names() == running.names()) {
        return Ok(target);
    }

    // A rollback cannot undo a join or a removal. If the text is not TOML, `apply` reports that.
    target.text = remove_members(&target.text).unwrap_or(target.text);
    target
        .warnings
        .push(format!("hosts have joined, left or moved since version {version}, so the running members stay"));
    Ok(target)
}

/// Returns the last version before the running one that differs from it. A confirmation makes no difference.
fn before_last_change(saved: &SavedConfig, running: &Config) -> Result<ConfigVersion, HistoryError> {
    let mut record = saved.before().ok_or(HistoryError::NoOther)?;
    // No host joins or leaves before the confirmation, so such a version is undone as a whole.
    if saved.history.is_unconfirmed() {
        return Ok(record.running_version());
    }
    let present = saved.content.objects.with_own(running);
    while diff(&record.content.objects.with_own(running), &present).is_empty() {
        record = record.before().ok_or(HistoryError::NoOther)?;
    }

    let [then, now] = [&record, saved].map(|it| it.content.objects.names().collect::<BTreeSet<_>>());
    if record.history.is_unconfirmed() {
        Err(HistoryError::NeverConfirmed(record.running_version()))
    } else if let Some((_, name)) = then.difference(&now).next() {
        Err(HistoryError::RemovedMember((*name).to_owned()))
    } else if let Some((_, name)) = now.difference(&then).next() {
        Err(HistoryError::AddedMember((*name).to_owned()))
    } else if let Some(backend) = new_drain(&diff(&record.content.objects.with_own(running), &present), saved) {
        Err(HistoryError::Drained(backend))
    } else {
        Ok(record.running_version())
    }
}

/// Returns a backend whose drain by command is among the changes that led to the running version.
fn new_drain(changes: &[Change], saved: &SavedConfig) -> Option<String> {
    let drains = saved.content.parsed().drains();
    let begins = |drain: &&Drain| {
        let mut own = changes.iter().filter(|change| change.kind == Kind::Backend && change.name == drain.name());
        own.any(|change| match &change.what {
            Difference::Changed { field, old, .. } => field == "state" && old == "active",
            Difference::Added => drain.is_from_dns(),
            Difference::Removed => false,
        })
    };
    drains.iter().find(begins).map(Drain::name)
}
