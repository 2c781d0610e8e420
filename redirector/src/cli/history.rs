//! `history` and `rollback`: earlier versions of the configuration. Each node keeps those that it had in force.

use std::io::ErrorKind;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, Result, bail, ensure};
use serde::Serialize;

use super::output::{self, Output, Row, cell};
use super::target::Node;
use crate::agent::change::history;
use crate::agent::change::history::OldVersion;
use crate::agent::summary;
use crate::config::{self, Config};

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
    version: Option<u64>,
    #[command(flatten)]
    node: Node,
}

/// A version, and how it differs from the one before it.
#[derive(Serialize)]
struct Line {
    version: u64,
    at_ms: u64,
    changed_by: String,
    changes: Vec<String>,
}

impl Row for Line {
    const HEADER: &'static str = "VERSION TIME BY CHANGES";

    fn cells(&self) -> Vec<String> {
        let changes = if self.changes.is_empty() { "-".to_owned() } else { summary(&self.changes) };
        let by = cell(Some(&self.changed_by).filter(|by| !by.is_empty()));
        vec![self.version.to_string(), super::events::time(self.at_ms), by, changes]
    }
}

/// Prints the configuration in force, or an earlier version of it.
pub(super) fn print(version: Option<u64>, node: &Node) -> Result<()> {
    let text = match version {
        Some(version) => read(node, version)?,
        None => {
            let (version, text) = node.agent()?.configuration()?;
            config::text::with_version(&text, version)
        }
    };
    output::print(text)
}

/// Returns the text of a version that this node had in force.
pub(super) fn read(node: &Node, version: u64) -> Result<String> {
    let old = history::read(&node.agent()?.0.data_dir, version);
    Ok(old.with_context(|| format!("this node has no version {version}: see `redirector history`"))?.text)
}

/// Prints what changed from one version to another.
pub(super) fn compare(node: &Node, from: u64, to: u64) -> Result<()> {
    let own = node.config()?;
    let parsed =
        |version| -> Result<Config> { Ok(config::merge(&format!("version {version}"), &read(node, version)?, &own)?) };
    let changes = config::diff(&parsed(from)?, &parsed(to)?);
    output::print_changes(&changes, format_args!("from version {from} to version {to}"))
}

/// Returns the last version before the one in force that differs from it. One that `confirm` has created does not.
/// `text` is in force.
fn last_other(node: &Node, in_force: u64, text: &str) -> Result<u64> {
    let own = node.config()?;
    let data = &own.node.data_dir;
    // A version of an older program may be invalid for this one.
    let parse = |text: &str| config::merge("an earlier version", text, &own).ok();
    let present = parse(text);
    if present.as_ref().is_some_and(|present| !present.confirm_within.is_zero()) {
        // Until it is confirmed, no other version is possible.
        return Ok(history::before(data, in_force)?.0);
    }
    for version in history::list(data)?.into_iter().rev().filter(|version| *version < in_force) {
        let old = parse(&history::read(data, version)?.text);
        let (Some(old), Some(present)) = (old, &present) else { return Ok(version) };
        let is_confirmed = old.confirm_within.is_zero();
        if config::diff(&Config { confirm_within: Duration::ZERO, ..old }, present).is_empty() {
            continue;
        }
        ensure!(
            is_confirmed,
            "version {version} is not in force any more, and this node knows of no confirmation. To go back, name a \
             version of `redirector history`"
        );
        return Ok(version);
    }
    bail!("this node has no older version that differs from the one in force")
}

impl History {
    pub(super) fn run(self) -> Result<()> {
        let own = self.node.config()?;
        let data = &own.node.data_dir;
        let versions = history::list(data).with_context(|| format!("no versions are kept in {}", data.display()))?;
        let mut before: Option<Config> = None;
        let mut lines = Vec::new();
        for version in versions {
            let OldVersion { at, changed_by, text } = match history::read(data, version) {
                Ok(old) => old,
                Err(error) if error.kind() == ErrorKind::InvalidData => {
                    eprintln!("warning: {error}");
                    continue;
                }
                Err(error) => return Err(error.into()),
            };
            // A version of an older program may be invalid for this one.
            let this = config::merge(&format!("version {version}"), &text, &own).ok();
            let changes = match (&before, &this) {
                (Some(before), Some(this)) => config::diff(before, this).iter().map(ToString::to_string).collect(),
                _ => Vec::new(),
            };
            let at_ms = at.duration_since(UNIX_EPOCH).map_or(0, |at| at.as_millis() as u64);
            lines.push(Line { version, at_ms, changed_by, changes });
            before = this;
        }
        self.output.list(lines)
    }
}

impl Rollback {
    pub(super) fn run(self) -> Result<()> {
        let agent = self.node.agent()?;
        let version = match self.version {
            Some(version) => version,
            None => {
                let (in_force, text) = agent.configuration()?;
                last_other(&self.node, in_force, &text)?
            }
        };
        agent.apply_reviewed(&format!("version {version}"), &read(&self.node, version)?, None)
    }
}
