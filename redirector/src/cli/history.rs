//! `get config`, `get history` and `rollback`: earlier versions of the configuration.
//!
//! They come from the node's copy of the committed configuration, so `get history` needs no agent.

use anyhow::{Context as _, Result};
use redirector_agent::config::store;
use redirector_config::ConfigVersion;
use redirector_policy::change::rollback::{self, Target};

use super::agent::Force;
use super::outcome::Outcome;
use super::output::{self, Output, cells};
use super::target::NodeArgs;
use crate::api;
use crate::api::view::{self, Revision};

#[derive(Debug, clap::Args)]
pub(super) struct History {
    /// Show what has changed from this version to the version TO, instead of the list.
    #[arg(requires = "to")]
    from: Option<ConfigVersion>,
    /// The other version.
    to: Option<ConfigVersion>,
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    output: Output,
}

#[derive(Debug, clap::Args)]
pub(super) struct Rollback {
    /// The version to return to, as shown by `get history` [default: the last one that differs from the running version].
    version: Option<ConfigVersion>,
    /// Show what it would change, and change nothing.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    force: Force,
    #[command(flatten)]
    node: NodeArgs,
}

/// Prints the running configuration, or an earlier version of it.
pub(super) fn print(version: Option<ConfigVersion>, node: &NodeArgs) -> Result<()> {
    let text = match version {
        Some(version) => saved(node)?.content(version)?.text.to_string(),
        None => {
            let (version, text) = node.agent()?.configuration()?;
            redirector_config::text::with_version(&text, version)
        }
    };
    output::print(text)
}

/// Returns the node's copy of the history.
fn saved(node: &NodeArgs) -> Result<view::History> {
    Ok(view::History::read(&node.agent()?.settings.data_dir)?)
}

impl History {
    pub(super) fn run(self) -> Result<()> {
        match self.from.zip(self.to) {
            Some((from, to)) => self.compare(from, to),
            None => self.output.for_log().list("VERSION TIME BY CHANGES", saved(&self.node)?.revisions(), row),
        }
    }

    /// Prints what changed from one version to another.
    fn compare(&self, from: ConfigVersion, to: ConfigVersion) -> Result<()> {
        let own = self.node.config()?;
        let history = saved(&self.node)?;
        let old = history.content(from)?.objects;
        let new = history.content(to)?.objects;
        let changes = redirector_config::diff(&old.with_own(&own), &new.with_own(&own));
        let changes: Vec<String> = changes.iter().map(ToString::to_string).collect();
        self.output.one(&changes, || output::changes(&changes, format_args!("from version {from} to version {to}")))
    }
}

fn row(Revision { version, at_ms, changed_by, summary }: &Revision) -> Vec<String> {
    let [by, changes] = [changed_by, summary].map(|text| if text.is_empty() { "-" } else { text });
    cells![version, output::time(*at_ms), by, changes]
}

impl Rollback {
    pub(super) fn run(self, outcome: &mut Outcome) -> Result<()> {
        if self.dry_run {
            return preview_rollback(&self.node, self.version, outcome);
        }
        let rollback = api::Rollback { version: self.version, expect: None, force: self.force.force };
        outcome.commit(self.node.agent()?.client().post_json("/v1/config/rollback", &rollback)?)
    }
}

/// Prints what the return to a version would change.
fn preview_rollback(node: &NodeArgs, version: Option<ConfigVersion>, outcome: &mut Outcome) -> Result<()> {
    let agent = node.agent()?;
    let saved = store::peek(&agent.settings.data_dir).context("cannot read the history")?;
    let Target { version, text, warnings } = rollback::select(&saved, &node.config()?, version)?;
    outcome.warn(warnings);
    // The text has the drains that the rollback would leave, so the agent must not decide on them again.
    let changed =
        agent.diff(&format!("version {version}"), &redirector_config::without_drain_comments(&text), outcome)?;
    outcome.preview(changed)
}
