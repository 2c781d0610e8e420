//! The commands' handle to the local agent: reads its state, and changes the configuration through its control socket.
//!
//! A change names the version that it is based on. If another change is committed first, the agent rejects it.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use redirector_agent::config::store;
use redirector_agent::request::NodesStatus;
use redirector_config::{ConfigVersion, NodeConfig, ObjectEdit, text};
use redirector_status::consensus::ConsensusStatus;

use super::outcome::Outcome;
use super::wait::poll;
use crate::api::{self, Changed, Client, ClientError, Configuration, Edits, Problem, Replacement};

/// How long a node may take to apply a version that the cluster has committed.
const APPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// How long to wait for a status that a command can do without.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// The agent of the node with this configuration.
pub(super) struct NodeAgent {
    pub(super) settings: NodeConfig,
}

/// Options for applying a configuration.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ApplyOptions {
    /// Revert the change unless the operator confirms it within this time.
    pub(super) confirm: Option<Duration>,
    /// Whether the change may interrupt services, or leave them without redundancy.
    pub(super) force: bool,
}

/// The flag of commands that can stop what is served.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(super) struct Force {
    /// Allow the change to stop what is served, or to leave it without redundancy.
    #[arg(long)]
    pub(super) force: bool,
}

/// Asks an agent for the state of consensus.
pub(super) fn read_consensus(client: &Client) -> Result<ConsensusStatus> {
    match client.status::<NodesStatus>()?.consensus {
        Some(consensus) => Ok(*consensus),
        None => bail!("consensus does not run on this node: the agent's log says why"),
    }
}

impl NodeAgent {
    pub(super) fn client(&self) -> Client {
        Client::new(api::path(&self.settings))
    }

    /// Returns a client with a short time limit, for commands that also work without the agent.
    pub(super) fn quick_client(&self) -> Client {
        self.client().within(STATUS_TIMEOUT)
    }

    /// Returns the state of consensus.
    pub(super) fn consensus(&self) -> Result<ConsensusStatus> {
        read_consensus(&self.client())
    }

    /// Returns the running version, and its text.
    pub(super) fn configuration(&self) -> Result<(ConfigVersion, String)> {
        let Configuration { version, text } = self.client().get("/v1/config")?;
        Ok((version, text))
    }

    /// Asks what a text would change, and which version is running. Prints warnings.
    pub(super) fn diff(&self, name: &str, text: &str, outcome: &mut Outcome) -> Result<Changed> {
        let done = self.client().diff(name, text)?;
        outcome.warn(&done.warnings);
        Ok(done)
    }

    /// Applies a text if `version` is running, and prints the changes.
    pub(super) fn apply(
        &self,
        name: &str,
        text: &str,
        version: ConfigVersion,
        options: ApplyOptions,
        outcome: &mut Outcome,
    ) -> Result<()> {
        self.diff(name, text, outcome)?;
        outcome.commit(self.try_apply(name, text, version, options)?)
    }

    /// Changes objects of the running configuration, and prints the changes. If a concurrent change is committed
    /// first, retries on the new version.
    pub(super) fn edit(&self, edits: Vec<ObjectEdit>, force: bool, outcome: &mut Outcome) -> Result<()> {
        let edits = Edits { edits, expect: None, force };
        let mut last_conflict = None;
        let done = loop {
            let previous_conflict = last_conflict;
            let done = poll(APPLY_TIMEOUT, || match self.client().edit(&edits) {
                Err(ClientError::Rejected(Problem { present: Some(present), .. })) => {
                    last_conflict = Some(present);
                    Ok(None)
                }
                done => Ok(Some(done?)),
            })?;
            // Keep retrying while the version advances: other commands are succeeding, so this one will get its turn.
            if done.is_some() || last_conflict == previous_conflict {
                break done;
            }
        };
        outcome.commit(done.context("nothing was changed: another change came first each time, so try again")?)
    }

    /// Applies a text on top of the running version. If a concurrent change is committed first, this succeeds only if
    /// the configuration already equals the text.
    pub(super) fn apply_reviewed(
        &self,
        name: &str,
        text: &str,
        options: ApplyOptions,
        outcome: &mut Outcome,
    ) -> Result<()> {
        let now = self.diff(name, text, outcome)?;
        self.check_base(name, text, &now)?;
        match self.try_apply(name, text, now.version, options) {
            Err(ClientError::Rejected(Problem { present: Some(present), .. })) => {
                outcome.commit(self.handle_conflict(name, text, present)?)
            }
            done => outcome.commit(done?),
        }
    }

    fn try_apply(
        &self,
        name: &str,
        text: &str,
        version: ConfigVersion,
        options: ApplyOptions,
    ) -> Result<Changed, ClientError> {
        self.client().apply(&Replacement {
            text: text.to_owned(),
            name: name.to_owned(),
            expect: Some(version),
            confirm: options.confirm.map(|time| humantime::format_duration(time).to_string()),
            force: options.force,
        })
    }

    /// Fails if the text is an edited copy of an earlier version, and would undo changes that were made since. `now` is
    /// its diff against the running version.
    fn check_base(&self, name: &str, text: &str, now: &Changed) -> Result<()> {
        let Some(base) = text::version_of(text).filter(|base| *base < now.version) else { return Ok(()) };
        let advice = format!(
            "to apply it nevertheless, use `--expect-version {}`, or remove its first line for good",
            now.version
        );
        let old =
            store::peek(&self.settings.data_dir).ok().and_then(|saved| saved.content_of(base)).with_context(|| {
                format!(
                    "{name} is a copy of version {base}, which the history does not have: check \
                 `redirector apply {name} --dry-run`; {advice}"
                )
            })?;
        let reverts = self.client().diff(&format!("version {base}"), &old.text)?.changes;
        let undone: String =
            now.changes.iter().filter(|change| reverts.contains(change)).map(|change| format!("{change}\n")).collect();
        ensure!(
            undone.is_empty(),
            "{name} is a copy of version {base}, and would undo what was changed since:\n{undone}\
             `redirector get config` has these changes; {advice}"
        );
        Ok(())
    }

    /// Handles a concurrent change that was committed first. It does not retry, since the text could undo that change
    /// without the operator's review.
    fn handle_conflict(&self, name: &str, text: &str, present: ConfigVersion) -> Result<Changed> {
        let compared =
            poll(APPLY_TIMEOUT, || Ok(Some(self.client().diff(name, text)?).filter(|done| done.version >= present)))?;
        let changes = match compared {
            Some(done) if done.changes.is_empty() => return Ok(done),
            Some(done) => format!("the file would now change:\n{}\n", done.changes.join("\n")),
            None => String::new(),
        };
        bail!(
            "another change came first: version {present} is applied; {changes}check \
             `redirector apply {name} --dry-run`, then apply again"
        )
    }
}
