//! `history` and `rollback`: earlier versions of the configuration.
//!
//! They come from the node's copy of the committed configuration, so `history` needs no agent.

use anyhow::Result;
use redirector_config::ConfigVersion;

use super::connect::Force;
use super::output::{self, Output, Row, cell};
use super::target::Node;
use crate::api::Request;
use crate::api::view::{self, Revision};

#[derive(Debug, clap::Args)]
pub(super) struct History {
    #[command(flatten)]
    node: Node,
    #[command(flatten)]
    output: Output,
}

#[derive(Debug, clap::Args)]
pub(super) struct Rollback {
    /// The version to return to, as shown by `history` [default: the last one that differs from the running version].
    version: Option<ConfigVersion>,
    #[command(flatten)]
    force: Force,
    #[command(flatten)]
    node: Node,
}

impl Row for Revision {
    const HEADER: &'static str = "VERSION TIME BY CHANGES";
    const IS_LOG: bool = true;

    fn cells(&self) -> Vec<String> {
        let changes = cell(Some(&self.summary).filter(|summary| !summary.is_empty()));
        let by = cell(Some(&self.changed_by).filter(|by| !by.is_empty()));
        vec![self.version.to_string(), super::events::time(self.at_ms), by, changes]
    }
}

/// Prints the running configuration, or an earlier version of it.
pub(super) fn print(version: Option<ConfigVersion>, node: &Node) -> Result<()> {
    let text = match version {
        Some(version) => read(node, version)?,
        None => {
            let (version, text) = node.agent()?.configuration()?;
            redirector_config::text::with_version(&text, version)
        }
    };
    output::print(text)
}

/// Returns the node's copy of the history.
fn saved(node: &Node) -> Result<view::History> {
    Ok(view::History::read(&node.agent()?.0.data_dir)?)
}

/// Returns the text of a version.
pub(super) fn read(node: &Node, version: ConfigVersion) -> Result<String> {
    Ok(saved(node)?.content(version)?.text.to_string())
}

/// Prints what changed from one version to another.
pub(super) fn compare(node: &Node, from: ConfigVersion, to: ConfigVersion) -> Result<()> {
    let own = node.config()?;
    let history = saved(node)?;
    let old = history.content(from)?.objects;
    let new = history.content(to)?.objects;
    let changes = redirector_config::diff(&old.with_own(&own), &new.with_own(&own));
    output::print_changes(&changes, format_args!("from version {from} to version {to}"))
}

impl History {
    pub(super) fn run(self) -> Result<()> {
        self.output.list(saved(&self.node)?.revisions())
    }
}

impl Rollback {
    pub(super) fn run(self) -> Result<()> {
        let request = Request::Rollback { version: self.version, expect: None, force: self.force.force };
        self.node.agent()?.change(&request)?.print()
    }
}
