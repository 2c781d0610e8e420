//! The running configuration of this node, and its copy on disk.
//!
//! *Own* TOML tables, such as `[node]`, come from the node file. *Shared* ones are committed by the cluster.

use std::borrow::Cow;
use std::collections::hash_map::{Entry, HashMap};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use parking_lot::Mutex;
use redirector_base::breaker::Breaker;
use redirector_config::{
    CompletedText, Config, ConfigVersion, Diagnostics, Drain, DrainedText, Key, ParsedText, XdpMode, text,
};
use redirector_dataplane::host_addresses::{check_advertise, decide_advertise};
use redirector_node::configuration::confirm::RunningVersion;
use redirector_node::heartbeats::controller;
use redirector_policy::access::KeyHash;
use redirector_policy::change::{SavedConfig, confirmation};
use redirector_policy::state::KeySeed;
use redirector_transport::pki::CaKeys;
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;

use super::operator_files::OperatorFiles;
use super::startup::Startup;
use super::writer::ConfigWriter;
use super::{changes, store};
use crate::error::ApplyError;
use crate::moment;

/// The configuration of this node.
pub(crate) struct ActiveConfig {
    /// What the operator has configured. Changes are compared with it.
    pub(crate) configured: Config,
    /// The same with the objects that a controller manages.
    pub(crate) running: Config,
    /// Its text and version, as on disk.
    pub(crate) saved: SavedConfig,
    /// The key from which the cluster's other keys are derived.
    pub(crate) key: [u8; 16],
    /// Secrets derived from CA keys. They are cached, so that a disk failure cannot change a heartbeat key.
    ca_secrets: Mutex<HashMap<KeyHash, u128>>,
    /// Replaces the XDP mode of all configurations.
    mode: Option<XdpMode>,
    /// Parse cache: `apply` sends a text twice, to diff and to apply it, and a large text is slow to parse.
    last_read: Mutex<Option<LastRead>>,
    pub(crate) writer: ConfigWriter,
    pub(crate) files: OperatorFiles,
    /// Whether the node runs its file, since the committed configuration does not fit its own tables.
    pub(crate) is_provisional: bool,
    /// The running text, if the Raft log has lost it.
    pub(crate) lost: Option<String>,
    /// Receives whether the cluster has committed the lost text again.
    pub(crate) pending_proposal: Option<oneshot::Receiver<bool>>,
}

/// An operator's file, as it would run.
pub(crate) struct DrainedFile {
    pub(crate) config: Config,
    pub(crate) text: String,
    /// The drains by command that it keeps.
    pub(crate) drains: Vec<Drain>,
}

/// The last text that was read. It is valid until the running configuration changes.
struct LastRead {
    text: String,
    config: Config,
    /// Whether the text is known to have only shared tables.
    is_shared: bool,
    /// What it would change. `None` until that is needed.
    changes: Option<Vec<String>>,
}

impl ActiveConfig {
    /// Starts with a configuration. `mode` overrides its XDP mode.
    pub(crate) fn start(startup: Startup, node_file: &Path, mode: Option<XdpMode>, disk: Arc<Breaker>) -> Result<Self> {
        let Startup { mut running, saved, is_provisional, first_file } = startup;
        override_mode(&mut running, mode);
        running.confirm_within = saved.history.present.confirm_within;
        Ok(Self {
            key: key_of(&running)?,
            ca_secrets: Mutex::default(),
            mode,
            last_read: Mutex::default(),
            writer: ConfigWriter::new(&running.node.data_dir, disk),
            files: OperatorFiles::start(node_file, &running.node.data_dir, first_file)?,
            is_provisional,
            lost: None,
            pending_proposal: None,
            running: saved.managed.add_to(running.clone()),
            configured: running,
            saved,
        })
    }

    /// Returns the running configuration, with the backends from DNS.
    pub(crate) fn with_resolved(&self) -> Cow<'_, Config> {
        self.saved.resolved.add_to(&self.running)
    }

    /// Returns the heartbeat keys that this node accepts. It sends with the first one.
    pub(crate) fn heartbeat_keys(&self) -> Vec<Key> {
        self.saved.heartbeat_keys.seeds().map(|seed| self.heartbeat_key(seed)).collect()
    }

    /// Derives a heartbeat key. It may read the key of a CA from the disk.
    pub(crate) fn heartbeat_key(&self, seed: KeySeed) -> Key {
        let Some(ca) = seed.ca else { return controller::heartbeat_key(self.key, seed.salt) };
        let mut secrets = self.ca_secrets.lock();
        if let Entry::Vacant(entry) = secrets.entry(ca) {
            match self.running.cluster.ca_key.as_ref().and_then(|path| CaKeys::at(path).secret(ca)) {
                Some(secret) => _ = entry.insert(secret),
                // Also happens while a new node replays log entries from the time of an earlier CA.
                None => tracing::warn!(
                    "heartbeat key derives from another CA: if peers reject the heartbeats, restore `ca_key`"
                ),
            }
        }
        controller::heartbeat_key(self.key, seed.salt ^ secrets.get(&ca).unwrap_or(&0))
    }

    /// Parses a configuration. If the text has only shared tables, the own tables come from the running configuration.
    pub(crate) fn parse(&self, name: &str, text: &str) -> Result<Config, Diagnostics> {
        let next = self.read(name, text, || redirector_config::parse_any(name, text, &self.running))?;
        match redirector_config::check_new_probes(name, text, &next, Some(self.configured.named())) {
            Err(mistakes) if !self.is_in_history(text) => Err(mistakes),
            _ => Ok(next),
        }
    }

    /// Returns whether an earlier version has this text. A rollback to it is no new input.
    fn is_in_history(&self, text: &str) -> bool {
        std::iter::successors(self.saved.before(), SavedConfig::before).any(|version| *version.content.text == *text)
    }

    /// Reads the shared tables of a configuration. The others come from the running configuration.
    pub(crate) fn parse_shared(&self, name: &str, text: &str) -> Result<Config, Diagnostics> {
        self.read(name, text, || Ok((redirector_config::merge(name, text, &self.running)?, false)))
    }

    /// Returns the configuration that the shared tables of an operator's file would give, with the drains by command.
    pub(crate) fn merge(&self, name: &str, text: &str) -> Result<Config, ApplyError> {
        Ok(self.keep_drains(name, text, Self::parse_shared)?.config)
    }

    /// Reads an operator's file by `parse`, and adds the drains by command. Like members, they are those from before an
    /// unconfirmed version.
    pub(crate) fn keep_drains(
        &self,
        name: &str,
        text: &str,
        parse: fn(&Self, &str, &str) -> Result<Config, Diagnostics>,
    ) -> Result<DrainedFile, ApplyError> {
        let config = parse(self, name, text)?;
        let before = if self.running.confirm_within.is_zero() { None } else { self.saved.before() };
        let running = before.as_ref().unwrap_or(&self.saved).content.parsed();
        let file = ParsedText { text, objects: config.named() };
        let Some(DrainedText { text, drains }) = file.with_drains_of(running)? else {
            return Ok(DrainedFile { config, text: text.to_owned(), drains: Vec::new() });
        };
        let config = parse(self, &format!("{name} with the drains that last until `redirector undrain`"), &text)?;
        Ok(DrainedFile { config, text, drains })
    }

    /// Adds the members that a file does not list. Those that an unconfirmed version adds do not count yet, so the
    /// earlier file still undoes that version.
    pub(crate) fn keep_unlisted(&self, file: &str) -> CompletedText {
        redirector_config::keep_unlisted(file, self.before_unconfirmed().as_ref().unwrap_or(&self.configured))
    }

    /// Parses a text, unless it is cached. `read` is the full parse, for when an incremental one is not possible.
    fn read(
        &self,
        name: &str,
        text: &str,
        read: impl FnOnce() -> Result<(Config, bool), Diagnostics>,
    ) -> Result<Config, Diagnostics> {
        let mut last_read = self.last_read.lock();
        if let Some(last) = last_read.as_ref().filter(|last| last.text == text) {
            return Ok(last.config.clone());
        }
        // An incremental parse starts from the saved text, which a provisional configuration does not match.
        let changed = redirector_config::read_changes(text, &self.configured, &self.saved.content.text);
        let (mut config, is_shared) = match changed.filter(|_| !self.is_provisional) {
            Some(config) => (config, true),
            None => read()?,
        };
        override_mode(&mut config, self.mode);
        check_advertise(name, &config, &self.running.vips)?;
        decide_advertise(&mut config, &self.running.vips);
        *last_read = Some(LastRead { text: text.to_owned(), config: config.clone(), is_shared, changes: None });
        Ok(config)
    }

    /// Returns the shared tables of a text that was read before.
    pub(crate) fn shared_text(&self, text: &str) -> String {
        let last_read = self.last_read.lock();
        if last_read.as_ref().is_some_and(|last| last.is_shared && last.text == text) {
            text::without_version(text.trim_start()).to_owned()
        } else {
            // The text is valid TOML, since it was parsed.
            text::shared(text).unwrap_or_default()
        }
    }

    /// Returns what a configuration would change.
    pub(crate) fn changes_to(&self, next: &Config) -> Vec<String> {
        match self.last_read.lock().as_mut().filter(|last| last.config == *next) {
            Some(last) => last.changes.get_or_insert_with(|| changes(&self.configured, next)).clone(),
            None => changes(&self.configured, next),
        }
    }

    /// Records the configuration that was just written to the maps.
    pub(crate) fn set_running(&mut self, configured: Config, saved: SavedConfig) {
        debug_assert_eq!(configured.node.id, self.running.node.id, "a node keeps its id while it runs");
        self.running = saved.managed.add_to(configured.clone());
        self.configured = configured;
        self.saved = saved;
        *self.last_read.get_mut() = None;
    }

    /// Returns the running version, unless a client expects another one.
    pub(crate) fn check_version(&self, expect: Option<ConfigVersion>) -> Result<ConfigVersion, ApplyError> {
        let present = self.saved.running_version();
        match expect {
            Some(expected) if expected != present => Err(ApplyError::Version { present, expected }),
            _ => Ok(present),
        }
    }

    /// Checks that a configuration has the same tables of this node as the running one.
    pub(crate) fn check_own_tables(&self, next: &Config) -> Result<(), ApplyError> {
        let now = &self.running;
        let own = [
            ("node", now.node == next.node),
            ("cluster", now.cluster == next.cluster),
            ("map_sizes", now.map_sizes == next.map_sizes),
            ("interface", now.interfaces == next.interfaces),
            ("hook", now.hooks == next.hooks),
        ];
        match own.into_iter().find(|(_, is_same)| !is_same) {
            Some((table, _)) => Err(ApplyError::Own(table)),
            None => Ok(()),
        }
    }

    /// Checks that the node file has the same tables of this node as the running configuration.
    pub(crate) fn check_own_files(&self) -> Result<(), ApplyError> {
        let mut next = redirector_config::load_own(&self.files.node_file)?;
        override_mode(&mut next, self.mode);
        self.check_own_tables(&next)
    }

    /// Returns whether the Raft log, whose configuration text is `committed`, still lacks the running configuration.
    pub(crate) fn is_lost(&self, committed: &str) -> bool {
        self.lost.is_some() && !self.saved.is_committed && *self.saved.content.text != *committed
    }

    /// Marks the running configuration to be proposed again: this node has no peers, and its Raft log lacks it.
    pub(crate) fn propose_again(&mut self) {
        let version = self.saved.version;
        tracing::info!(%version, "running configuration is newer than the Raft log, proposing it");
        self.saved.is_committed = false;
        self.lost = Some(self.saved.content.text.to_string());
    }

    /// Returns the lost text, unless its proposal is committed or still in flight.
    pub(crate) fn lost_text_to_propose(&mut self) -> Option<String> {
        if let Some(pending_proposal) = &mut self.pending_proposal {
            match pending_proposal.try_recv() {
                Err(TryRecvError::Empty) => return None,
                Ok(true) => self.lost = None,
                Ok(false) | Err(TryRecvError::Closed) => {}
            }
            self.pending_proposal = None;
        }
        self.lost.clone()
    }

    /// Returns the version before the running one, if that awaits its confirmation.
    pub(crate) fn before_unconfirmed(&self) -> Option<Config> {
        if self.running.confirm_within.is_zero() {
            return None;
        }
        Some(self.saved.before()?.content.objects.with_own(&self.running))
    }

    /// Returns the running version, and whether it awaits a confirmation.
    pub(crate) fn running_version(&self) -> RunningVersion {
        RunningVersion {
            version: self.saved.version,
            confirm_within: self.running.confirm_within,
            is_reverted: self.saved.is_committed && self.saved.returned_to.is_some(),
        }
    }

    /// Returns how long the running version has awaited confirmation. An unknown age counts as timed out.
    pub(crate) fn age(&self) -> Duration {
        let within = self.running.confirm_within;
        let applied = store::unconfirmed_since(&self.running.node.data_dir, &self.saved);
        applied.map_or(within, |applied| confirmation::age(applied, moment::now(), within))
    }

    /// Returns the configuration of a record, with this node's own tables.
    pub(crate) fn config_of(&self, saved: &SavedConfig) -> Result<Config, Diagnostics> {
        let config = saved.content.for_node(&self.running, &format!("version {}", saved.running_version()))?;
        Ok(Config { confirm_within: saved.history.present.confirm_within, ..config })
    }
}

/// Returns the configured cluster key, or this node's own.
fn key_of(config: &Config) -> Result<[u8; 16]> {
    match config.cluster.key {
        Some(key) => Ok(key.0),
        None => store::own_key(&config.node.data_dir, &config.node.run_dir).with_context(|| {
            format!("no cluster key is configured and none can be kept in {}", config.node.data_dir.display())
        }),
    }
}

/// Overrides the XDP mode of all interfaces.
fn override_mode(config: &mut Config, mode: Option<XdpMode>) {
    if let Some(mode) = mode {
        config.interfaces.iter_mut().for_each(|interface| interface.mode = mode);
    }
}
