//! The result of a command that changes something. People read its text, and scripts get one object with `-o json`.

use std::fmt::Display;

use anyhow::Result;
use redirector_agent::LaggingNode;
use redirector_config::ConfigVersion;
use serde::Serialize;
use serde_json::{Map, Value};

use super::output::{self, Output};
use crate::api::Changed;
use crate::print;

/// The arguments of a command that changes something, and the format of its outcome.
#[derive(Debug, clap::Args)]
pub(super) struct WithOutput<T: clap::Args> {
    #[command(flatten)]
    command: T,
    #[command(flatten)]
    output: Output,
}

/// What a command has done so far.
#[derive(Debug, Default, Serialize)]
pub(super) struct Outcome {
    /// Whether it has changed anything. A command that fails may have, too.
    pub(super) changed: bool,
    /// The changes of the configuration that it has made, or that a dry run would make.
    changes: Vec<String>,
    warnings: Vec<String>,
    /// The fields that only some commands have.
    #[serde(flatten)]
    details: Map<String, Value>,
    /// Why it has failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

/// A change is committed, but some live nodes do not use it.
#[derive(Debug, thiserror::Error)]
#[error("version {version} is not applied everywhere:{nodes}")]
pub(super) struct NotApplied {
    version: ConfigVersion,
    /// A line for each such node.
    nodes: String,
}

/// A dry run has found changes, and its caller has asked for an exit status that says so. It is no failure.
#[derive(Debug, thiserror::Error)]
#[error("the file differs from the running configuration")]
pub(super) struct WouldChange;

impl<T: clap::Args> WithOutput<T> {
    pub(super) fn run(self, run: impl FnOnce(T, &mut Outcome) -> Result<()>) -> Result<()> {
        Outcome::report(self.output, |outcome| run(self.command, outcome))
    }
}

impl Outcome {
    /// Runs a command. For a script, its text goes to standard error, and its outcome is printed even after a failure.
    pub(super) fn report(output: Output, command: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        let mut outcome = Self::default();
        if output.is_table() {
            return command(&mut outcome);
        }
        let result = print::on_standard_error(|| command(&mut outcome));
        let error = result.as_ref().err().filter(|error| !error.is::<WouldChange>());
        outcome.error = error.map(|error| crate::advice::adapt(&format!("{error:#}")).to_string());
        result.and(output.print(&outcome))
    }

    /// Adds a field for scripts.
    pub(super) fn set(&mut self, field: &str, value: impl Into<Value>) {
        self.details.insert(field.to_owned(), value.into());
    }

    /// Prints warnings, and keeps them for scripts.
    pub(super) fn warn(&mut self, warnings: impl IntoIterator<Item = impl Display>) {
        let known = self.warnings.len();
        self.warnings.extend(warnings.into_iter().map(|warning| warning.to_string()));
        output::print_warnings(&self.warnings[known..]);
    }

    /// Prints the changes of a dry run.
    pub(super) fn preview(&mut self, changed: Changed) -> Result<()> {
        let Changed { node, version, changes, losses, .. } = changed;
        output::print(output::changes(&changes, format_args!("to version {version} on {node}")))?;
        output::print(losses.iter().map(|loss| format!("needs --force: {loss}\n")).collect::<String>())?;
        self.changes = changes;
        self.set("version", version.0);
        self.set("losses", losses);
        Ok(())
    }

    /// Prints the changes that the cluster has committed.
    ///
    /// # Errors
    /// [`NotApplied`] if a live node does not use them.
    pub(super) fn commit(&mut self, changed: Changed) -> Result<()> {
        let Changed { version, changes, warnings, losses, lagging, .. } = changed;
        self.warn(warnings.iter().chain(&losses));
        self.changed |= !changes.is_empty();
        self.set("version", version.0);

        let (down, lagging): (Vec<_>, Vec<_>) = lagging.into_iter().partition(|node| node.is_down);
        let applied_note = if lagging.is_empty() { " is applied on all live nodes" } else { "" };
        let mut lines: String = changes.iter().map(|change| format!("{change}\n")).collect();
        let count = output::counted(changes.len(), "change");
        lines += &format!("committed: {count}, version {version}{applied_note}\n");
        lines.extend(
            down.iter().map(|LaggingNode { node, .. }| format!("{node} is down, and gets it when it is back\n")),
        );
        self.changes.extend(changes);
        output::print(lines)?;
        if lagging.is_empty() {
            return Ok(());
        }
        let nodes = lagging.iter().map(|LaggingNode { node, reason, .. }| format!("\n  {node}: {reason}")).collect();
        Err(NotApplied { version, nodes }.into())
    }
}
