//! `history` and `rollback`: earlier versions of the configuration.
//!
//! They come from the node's copy of the committed configuration, so `history` needs no agent.

use anyhow::{Context as _, Result, bail, ensure};
use serde::Serialize;

use super::connect::Force;
use super::output::{self, Output, Row, cell};
use super::target::Node;
use crate::agent::change::store::{self, SavedConfig};
use crate::cluster::state::Origin;
use crate::config::{self, Config, ConfigVersion};

#[derive(Debug, clap::Args)]
pub(super) struct History {
    #[command(flatten)]
    node: Node,
    #[command(flatten)]
    output: Output,
}

#[derive(Debug, clap::Args)]
pub(super) struct Rollback {
    /// The version to return to, as shown by `history` [default: the last one that differs from the version in force].
    version: Option<ConfigVersion>,
    #[command(flatten)]
    force: Force,
    #[command(flatten)]
    node: Node,
}

/// A version, and how it differs from the one before it.
#[derive(Serialize)]
struct Line {
    version: ConfigVersion,
    at_ms: u64,
    changed_by: String,
    /// One of the changes, and the number of the others. `diff` shows all.
    summary: String,
}

impl Row for Line {
    const HEADER: &'static str = "VERSION TIME BY CHANGES";
    const IS_LOG: bool = true;

    fn cells(&self) -> Vec<String> {
        let changes = cell(Some(&self.summary).filter(|summary| !summary.is_empty()));
        let by = cell(Some(&self.changed_by).filter(|by| !by.is_empty()));
        vec![self.version.to_string(), super::events::time(self.at_ms), by, changes]
    }
}

/// Prints the configuration in force, or an earlier version of it.
pub(super) fn print(version: Option<ConfigVersion>, node: &Node) -> Result<()> {
    let text = match version {
        Some(version) => read(node, version)?,
        None => {
            let (version, text) = node.agent()?.configuration()?;
            config::text::with_version(&text, version)
        }
    };
    output::print(text)
}

/// Returns the node's copy of the committed configuration.
fn saved(node: &Node) -> Result<SavedConfig> {
    let data = node.agent()?.0.data_dir;
    store::peek(&data).with_context(|| format!("cannot read the history in {}", data.display()))
}

/// Returns the text of a version.
pub(super) fn read(node: &Node, version: ConfigVersion) -> Result<String> {
    saved(node)?
        .text_of(version)
        .with_context(|| format!("the history has no version {version}: see `redirector history`"))
}

/// Returns the last version before the one in force that differs from it. One that `confirm` has created does not.
fn last_other(node: &Node) -> Result<ConfigVersion> {
    let own = node.config()?;
    // A version of an older program may be invalid for this one.
    let parse = |text: &str| config::merge("an earlier version", text, &own).ok();
    let mut record = saved(node)?;
    let present = parse(&record.text);
    // Until it is confirmed, only the version before it is possible.
    let is_unconfirmed = record.history.is_unconfirmed();
    while let Some(before) = record.before() {
        record = before;
        let version = record.version_in_force();
        let (Some(old), Some(present), false) = (parse(&record.text), &present, is_unconfirmed) else {
            return Ok(version);
        };
        if config::diff(&old, present).is_empty() {
            continue;
        }
        ensure!(
            !record.history.is_unconfirmed(),
            "version {version} is not in force any more, and was never confirmed. To go back, name a version of \
             `redirector history`"
        );
        return Ok(version);
    }
    bail!("the history has no older version that differs from the one in force")
}

/// Prints what changed from one version to another.
pub(super) fn compare(node: &Node, from: ConfigVersion, to: ConfigVersion) -> Result<()> {
    let own = node.config()?;
    let parsed =
        |version| -> Result<Config> { Ok(config::merge(&format!("version {version}"), &read(node, version)?, &own)?) };
    let changes = config::diff(&parsed(from)?, &parsed(to)?);
    output::print_changes(&changes, format_args!("from version {from} to version {to}"))
}

impl History {
    pub(super) fn run(self) -> Result<()> {
        let saved = saved(&self.node)?;
        let line = |(version, origin): (ConfigVersion, &Origin)| Line {
            version,
            at_ms: origin.at_ms,
            changed_by: origin.by.clone(),
            summary: origin.summary.clone(),
        };
        let present = saved.is_committed.then(|| (saved.version_in_force(), &saved.history.present));
        let mut lines: Vec<Line> = present.into_iter().chain(saved.history.earlier()).map(line).collect();
        lines.reverse();
        self.output.list(lines)
    }
}

impl Rollback {
    pub(super) fn run(self) -> Result<()> {
        let agent = self.node.agent()?;
        let version = match self.version {
            Some(version) => version,
            None => last_other(&self.node)?,
        };
        agent.apply_reviewed(&format!("version {version}"), &read(&self.node, version)?, self.force.into())
    }
}
