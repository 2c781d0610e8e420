//! The configuration of this node: the running one, its copy on disk, and the file that may replace it.
//!
//! In a cluster of one, the file counts as soon as it is edited. In a larger cluster, `apply` alone changes the
//! configuration, and the file is only compared. If hosts can join, the file gets each version: an `apply` of an old file
//! would remove them.

use std::borrow::Cow;
use std::collections::hash_map::{Entry, HashMap};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, Result};
use redirector_base::breaker::Breaker;
use redirector_base::clock::Time;
use redirector_cluster::peers;
use redirector_config::{CLUSTER_FILE, Config, ConfigFiles, ConfigVersion, Diagnostics, Key, NamedText, XdpMode};
use redirector_dataplane::desired::host_addresses::decide_advertise;
use redirector_policy::access::KeyHash;
use redirector_policy::state::{ClusterState, Content, KeySeed};
use redirector_transport::pki::CaKeys;
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;

use super::confirm::Confirmation;
use super::outcome::ApplyError;
use super::store::{SavedConfig, digest};
use super::traffic::TrafficSamples;
use super::writer::{ConfigWriter, FileUpdate};
use super::{rules, store};
use crate::member::commands::is_alone;

/// The configuration of this node.
pub(crate) struct ActiveConfig {
    pub(crate) running: Config,
    /// Its text and version, as on disk.
    pub(crate) saved: SavedConfig,
    /// The key from which the cluster's other keys are derived.
    pub(crate) key: [u8; 16],
    /// The secrets that derive from the keys of CAs. Each is read once, so a disk that fails changes no heartbeat key.
    ca_secrets: Mutex<HashMap<KeyHash, u128>>,
    /// Replaces the XDP mode of all configurations.
    mode: Option<XdpMode>,
    /// `apply` sends a text twice, to compare and to apply it. A large one takes long to read.
    last_read: Mutex<Option<LastRead>>,
    /// The last comparison, for the same reason.
    last_diff: Mutex<Option<LastDiff>>,
    pub(crate) writer: ConfigWriter,
    pub(crate) confirmation: Confirmation,
    pub(super) traffic: TrafficSamples,
    /// Path of the node file.
    pub(super) node_file: PathBuf,
    /// Path of the configuration file with the shared tables.
    pub(crate) file: PathBuf,
    /// Content of that file, if it was edited and is not yet committed. Also a text that the Raft log has lost.
    pub(crate) edited: Option<String>,
    /// Whether this node has learned the committed state since it started.
    knows_cluster: bool,
    /// Tells whether the cluster has committed the edited file.
    pub(super) pending_proposal: Option<oneshot::Receiver<bool>>,
}

/// The last text that was read.
struct LastRead {
    text: String,
    config: Config,
    /// Whether the text is known to have only shared tables.
    is_shared: bool,
}

/// What a configuration would change.
struct LastDiff {
    now: Config,
    next: Config,
    changes: Vec<String>,
}

impl ActiveConfig {
    /// Selects the configuration with which a node starts. `parsed` is the one in its `files`. `on_disk` was running
    /// before.
    ///
    /// # Errors
    /// The files have no cluster key, and none can be kept in the data directory.
    pub(crate) fn start(
        mut parsed: Config,
        files: &ConfigFiles,
        on_disk: Option<SavedConfig>,
        mode: Option<XdpMode>,
        disk: Arc<Breaker>,
    ) -> Result<Self> {
        let shared = files.shared();
        let was_committed = on_disk.as_ref().is_some_and(|on_disk| on_disk.is_committed);
        let resolved = on_disk.as_ref().map(|on_disk| on_disk.resolved.clone()).unwrap_or_default();
        let vips_before = on_disk.as_ref().map(|on_disk| on_disk.content.objects.with_own(&parsed).vips);
        decide_advertise(&mut parsed, &vips_before.unwrap_or_default());
        let (mut running, saved) = at_start(parsed, shared, on_disk);
        let saved = SavedConfig { resolved, ..saved };
        override_mode(&mut running, mode);
        running.confirm_within = saved.history.present.confirm_within;
        let proposed_at = UNIX_EPOCH + Duration::from_millis(saved.history.present.at_ms);
        Ok(Self {
            key: key_of(&running)?,
            ca_secrets: Mutex::default(),
            mode,
            last_read: Mutex::default(),
            last_diff: Mutex::default(),
            writer: ConfigWriter::new(&running.node.data_dir, disk),
            confirmation: Confirmation::resume(saved.version, proposed_at.elapsed().ok()),
            traffic: TrafficSamples::default(),
            node_file: PathBuf::from(files.node_file()),
            file: PathBuf::from(&shared.name),
            // Only a node that was alone uses its file instead of what is committed.
            edited: (was_committed && !saved.is_committed).then(|| shared.text.clone()),
            knows_cluster: false,
            pending_proposal: None,
            running,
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
        let Some(ca) = seed.ca else { return peers::heartbeat_key(self.key, seed.salt) };
        let mut secrets = self.ca_secrets.lock().unwrap_or_else(PoisonError::into_inner);
        if let Entry::Vacant(entry) = secrets.entry(ca) {
            match self.running.cluster.ca_key.as_ref().and_then(|path| CaKeys::at(path).secret(ca)) {
                Some(secret) => _ = entry.insert(secret),
                // A new node passes through the keys of earlier CAs while it reads the log.
                None => tracing::warn!("the heartbeat key is of another CA: if peers reject it, restore `ca_key`"),
            }
        }
        peers::heartbeat_key(self.key, seed.salt ^ secrets.get(&ca).unwrap_or(&0))
    }

    /// Reads a configuration. If it has no table of a single node, this node's own apply.
    pub(crate) fn parse(&self, name: &str, text: &str) -> Result<Config, Diagnostics> {
        self.read(text, || redirector_config::parse_any(name, text, &self.running))
    }

    /// Reads the shared tables of a configuration. The others come from the running configuration.
    pub(crate) fn merge(&self, name: &str, text: &str) -> Result<Config, Diagnostics> {
        self.read(text, || Ok((redirector_config::merge(name, text, &self.running)?, false)))
    }

    /// Reads a text, unless it is the last one.
    fn read(
        &self,
        text: &str,
        read: impl FnOnce() -> Result<(Config, bool), Diagnostics>,
    ) -> Result<Config, Diagnostics> {
        let mut last_read = self.last_read.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(last) = last_read.as_ref().filter(|last| last.text == text) {
            return Ok(last.config.clone());
        }
        let (mut config, is_shared) =
            match redirector_config::read_changes(text, &self.running, &self.saved.content.text) {
                Some(config) => (config, true),
                None => read()?,
            };
        override_mode(&mut config, self.mode);
        decide_advertise(&mut config, &self.running.vips);
        *last_read = Some(LastRead { text: text.to_owned(), config: config.clone(), is_shared });
        Ok(config)
    }

    /// Returns the shared tables of a text that was read before.
    pub(super) fn shared_text(&self, text: &str) -> String {
        let last_read = self.last_read.lock().unwrap_or_else(PoisonError::into_inner);
        if last_read.as_ref().is_some_and(|last| last.is_shared && last.text == text) {
            redirector_config::text::without_version(text.trim_start()).to_owned()
        } else {
            // The text is valid TOML, since it was parsed.
            redirector_config::text::shared(text).unwrap_or_default()
        }
    }

    /// Returns what a configuration would change.
    pub(crate) fn changes_to(&self, next: &Config) -> Vec<String> {
        let mut last_diff = self.last_diff.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(last) = last_diff.as_ref().filter(|last| last.now == self.running && last.next == *next) {
            return last.changes.clone();
        }
        let changes: Vec<String> =
            redirector_config::diff(&self.running, next).iter().map(ToString::to_string).collect();
        *last_diff = Some(LastDiff { now: self.running.clone(), next: next.clone(), changes: changes.clone() });
        changes
    }

    /// Returns the running version, unless a client expects another one.
    pub(super) fn check_version(&self, expect: Option<ConfigVersion>) -> Result<ConfigVersion, ApplyError> {
        let present = self.saved.running_version();
        match expect {
            Some(expected) if expected != present => Err(ApplyError::Version { present, expected }),
            _ => Ok(present),
        }
    }

    /// Checks that a configuration has the same tables of this node as the running one.
    pub(super) fn check_own_tables(&self, next: &Config) -> Result<(), ApplyError> {
        let now = &self.running;
        let own = [
            ("node", now.node == next.node),
            ("cluster", now.cluster == next.cluster),
            ("map_sizes", now.map_sizes == next.map_sizes),
            ("interface", now.interfaces == next.interfaces),
            ("bfd", now.bfds == next.bfds),
            ("hook", now.hooks == next.hooks),
        ];
        own.into_iter().find(|(_, same)| !same).map_or(Ok(()), |(part, _)| Err(ApplyError::Own(part)))
    }

    /// Checks that the files of this node have the same tables of this node as the running configuration.
    pub(super) fn check_own_files(&self, files: &ConfigFiles) -> Result<(), ApplyError> {
        let mut next = files.parse()?;
        override_mode(&mut next, self.mode);
        self.check_own_tables(&next)
    }

    /// Returns the author that the history names for an edit of the file. The real user is unknown.
    pub(super) fn editor(&self) -> String {
        format!("file on {}", self.running.node.name)
    }

    /// Returns whether this node has started with an edited file that the cluster of one has not committed. `committed` is
    /// the text that it has committed.
    pub(crate) fn has_uncommitted_file(&self, committed: &str) -> bool {
        self.edited.is_some() && !self.saved.is_committed && *self.saved.content.text != *committed
    }

    /// Forgets the edited file if other nodes vote when this node first learns the committed state: the file may be older
    /// than what they have committed.
    pub(crate) fn check_edited_file(&mut self, state: &ClusterState) {
        let is_first = !std::mem::replace(&mut self.knows_cluster, true);
        let is_shared = state.voters().any(|id| id != self.running.node.id);
        if is_first && is_shared && self.has_uncommitted_file(&state.config.content.text) {
            tracing::warn!(
                file = %self.file.display(),
                "the file differs from the cluster's configuration, which is applied instead: to change that, run \
                 `redirector apply`"
            );
            self.edited = None;
        }
    }

    /// Proposes the running configuration again, since the log of this node without peers has lost it.
    pub(crate) fn propose_again(&mut self) {
        let version = self.saved.version;
        tracing::warn!(%version, "the Raft log has lost the running configuration, which is committed again");
        self.saved.is_committed = false;
        self.edited = Some(self.saved.content.text.to_string());
    }

    /// Returns the edited file, unless the cluster has committed it or still decides.
    pub(super) fn file_to_propose(&mut self) -> Option<String> {
        if let Some(pending_proposal) = &mut self.pending_proposal {
            match pending_proposal.try_recv() {
                Err(TryRecvError::Empty) => return None,
                Ok(true) => self.edited = None,
                Ok(false) | Err(TryRecvError::Closed) => {}
            }
            self.pending_proposal = None;
        }
        self.edited.clone()
    }

    /// Returns the version before the running one, if that awaits its confirmation.
    pub(super) fn before_unconfirmed(&self) -> Option<Config> {
        if self.running.confirm_within.is_zero() {
            return None;
        }
        Some(self.saved.before()?.content.objects.with_own(&self.running))
    }

    /// Returns the time that is left to confirm the running version. `None` if it needs no confirmation.
    pub(crate) fn time_to_confirm(&self) -> Option<Duration> {
        self.confirmation.time_left(self.saved.version, self.running.confirm_within, Time::now())
    }

    /// Returns the record of the committed configuration, as this node saves it.
    pub(crate) fn record_of(&self, state: &ClusterState) -> SavedConfig {
        SavedConfig {
            version: state.config.version,
            file: self.saved.file,
            content: state.config.content.clone(),
            resolved: state.resolved.clone(),
            is_committed: true,
            history: state.history.clone(),
            heartbeat_keys: state.heartbeat_keys,
            returned_to: None,
        }
    }

    /// Returns the configuration of a record, with this node's own tables.
    pub(crate) fn config_of(&self, saved: &SavedConfig) -> Result<Config, Diagnostics> {
        let config = saved.content.for_node(&self.running, &format!("version {}", saved.running_version()))?;
        Ok(Config { confirm_within: saved.history.present.confirm_within, ..config })
    }

    /// Returns the text of the configuration file. Only a node without peers uses it.
    fn file_text(&self) -> Option<String> {
        if is_alone(&self.running) { std::fs::read_to_string(&self.file).ok() } else { None }
    }

    /// Returns the content of a configuration file with this node's own tables, or `None` if its text is invalid.
    fn content(&self, text: &str) -> Option<Config> {
        let mut config = redirector_config::merge(&self.file.display().to_string(), text, &self.running).ok()?;
        decide_advertise(&mut config, &self.running.vips);
        Some(config)
    }

    /// Returns the text and content of the configuration file, if it was edited since it was last read.
    fn edited_file(&self) -> Option<(String, Option<Config>)> {
        // The digest of a large text takes longer.
        let text =
            self.file_text().filter(|text| **text != *self.saved.content.text && digest(text) != self.saved.file)?;
        let content = self.content(&text);
        Some((text, content))
    }

    /// Returns the digest of the configuration file if it can be replaced: it was not edited since it was last read, or has
    /// the same content as the running configuration, or as `next`, whose text is `shared`.
    pub(crate) fn digest_of_known_file(&self, next: &Config, shared: &str) -> Option<u64> {
        let is_kept_current = next.accepts_joins() || is_alone(&self.running) && is_alone(next);
        let text = is_kept_current.then(|| std::fs::read_to_string(&self.file))?.ok()?;
        let digest = digest(&text);
        let has_known_content = || {
            let content = self.content(&text)?;
            Some(
                redirector_config::diff(next, &content).is_empty()
                    || redirector_config::diff(&self.running, &content).is_empty(),
            )
        };
        let is_known = digest == self.saved.file || *text == *self.saved.content.text || text == shared;
        (is_known || has_known_content() == Some(true)).then_some(digest)
    }

    /// Returns the running text, to change something in it. If only comments were edited in the file, it has them.
    pub(super) fn text_to_edit(&self) -> String {
        match self.edited_file() {
            Some((text, Some(content))) if redirector_config::diff(&self.running, &content).is_empty() => {
                redirector_config::text::shared(&text).unwrap_or_else(|_| self.saved.content.text.to_string())
            }
            _ => self.saved.content.text.to_string(),
        }
    }

    /// Returns a warning if the configuration file will not get the change to `next`, since it was edited or cannot be
    /// written.
    pub(super) fn warning_about_file(&self, next: &Config) -> Option<String> {
        let file = self.file.display();
        let Some((_, content)) = self.edited_file() else {
            let needs_file = is_alone(next) && !redirector_config::diff(&self.running, next).is_empty();
            let error = needs_file.then(|| store::check_replace_text(&self.file))?.err()?;
            return Some(format!("cannot write this change to {file}: {error}. The next edit of that file undoes it"));
        };
        let is_same =
            |known| content.as_ref().is_some_and(|content| redirector_config::diff(known, content).is_empty());
        (!is_same(next) && !is_same(&self.running)).then(|| {
            format!(
                "{file} has other changes that are not applied: the next reload or start of the agent undoes this one"
            )
        })
    }

    /// Returns how a new version changes the file of a node that has no peers, or accepts joins. Otherwise the next edit of
    /// that file would undo the version. A file that was edited since it was last read stays as it is.
    pub(crate) fn file_update(&self, next: &Config, saved: &SavedConfig) -> Option<FileUpdate> {
        let old = (is_alone(next) || next.accepts_joins()).then(|| std::fs::read_to_string(&self.file))?.ok()?;
        if digest(&old) != saved.file {
            return None;
        }
        let is_cluster_file = self.file.ends_with(CLUSTER_FILE);
        let text = if is_cluster_file {
            saved.content.text.to_string()
        } else {
            redirector_config::text::with_shared(&old, &saved.content.text).ok()?
        };
        let is_same = |parsed: Config| redirector_config::diff(next, &parsed).is_empty();
        if text == old || !is_cluster_file && !self.parse("the new file", &text).is_ok_and(is_same) {
            return None;
        }
        Some(FileUpdate { file: self.file.clone(), version: saved.version, old, text })
    }
}

/// Returns whether the text of a configuration file replaces the running version: on a node without peers, if it was
/// edited since it was last read. So a start or a reload never undoes what `apply` has changed.
pub(super) fn replaces(text: &str, running: &Config, saved: &SavedConfig) -> bool {
    is_alone(running) && saved.file != digest(text)
}

/// Decides with which configuration a node starts. `parsed` is the one in its files.
fn at_start(parsed: Config, shared: &NamedText, on_disk: Option<SavedConfig>) -> (Config, SavedConfig) {
    let NamedText { name, text } = shared;
    let from_file = |parsed: Config, version| {
        let saved = SavedConfig {
            version,
            file: digest(text),
            // The text is valid TOML, since it was parsed.
            content: Content::of(&parsed, &redirector_config::text::shared(text).unwrap_or_default()),
            ..SavedConfig::default()
        };
        (parsed, saved)
    };
    let Some(saved) = on_disk else { return from_file(parsed, ConfigVersion::FIRST) };
    if !saved.is_committed {
        let version = if saved.file == digest(text) { saved.version } else { saved.version.next() };
        return from_file(parsed, version);
    }
    match saved.content.for_node(&parsed, &format!("{name}, as committed")) {
        Ok(committed) if replaces(text, &committed, &saved) && rules::removes_all_services(&committed, &parsed) => {
            tracing::error!(
                file = name,
                "the file has no services, or {CLUSTER_FILE} is missing: keeping the running configuration. To remove \
                 all services, run `redirector apply --force`"
            );
            (committed, saved)
        }
        // Nobody else uses the committed configuration. The file is committed as soon as possible.
        Ok(committed) if replaces(text, &committed, &saved) => from_file(parsed, saved.version.next()),
        Ok(committed) => (committed, saved),
        Err(mistakes) => {
            tracing::error!(%mistakes, "the committed configuration is incompatible with this node, using the file for now");
            if is_alone(&parsed) { from_file(parsed, saved.version.next()) } else { (parsed, saved) }
        }
    }
}

/// Returns the configured cluster key, or this node's own.
fn key_of(config: &Config) -> Result<[u8; 16]> {
    match config.cluster.key {
        Some(key) => Ok(key.0),
        None => store::own_key(&config.node.data_dir).with_context(|| {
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

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: &str = "[node]\nid = 1\n[cluster]\nkey = \"000102030405060708090a0b0c0d0e0f\"\nca = \"ca.crt\"\n\
                        certificate = \"node.crt\"\nprivate_key = \"node.key\"\n[[interface]]\nname = \"eth0\"\n";
    const PEERS: &str = "[[member]]\nid = 1\naddress = \"10.0.0.1\"\ninterface = \"eth0\"\n\
                         [[member]]\nid = 2\naddress = \"10.0.0.2\"\ninterface = \"eth0\"\n";
    const IN_FILE: &str = "[[vip]]\naddress = \"192.0.2.1\"\n";
    const SAVED: &str = "[[vip]]\naddress = \"192.0.2.2\"\n";
    /// It needs an interface that this node does not have.
    const INVALID: &str = "[[vip]]\naddress = \"192.0.2.3\"\nadvertise = \"arp\"\ninterface = \"eth1\"\n";

    #[test]
    fn node_starts_with_the_committed_configuration_unless_it_is_alone_and_its_file_was_edited() {
        // Members; the configuration on disk, whether it was committed, and whether the file was edited since. Then the
        // applied VIP, the version, and whether it counts as committed.
        let cases = [
            ("", None, (IN_FILE, 1, false)),
            ("", Some((SAVED, false, false)), (IN_FILE, 7, false)),
            ("", Some((SAVED, false, true)), (IN_FILE, 8, false)),
            ("", Some((SAVED, true, false)), (SAVED, 7, true)),
            ("", Some((SAVED, true, true)), (IN_FILE, 8, false)),
            ("", Some((INVALID, true, false)), (IN_FILE, 8, false)),
            (PEERS, Some((SAVED, false, true)), (IN_FILE, 8, false)),
            (PEERS, Some((SAVED, true, false)), (SAVED, 7, true)),
            (PEERS, Some((SAVED, true, true)), (SAVED, 7, true)),
            (PEERS, Some((INVALID, true, true)), (IN_FILE, 7, true)),
        ];
        for (members, on_disk, expected) in cases {
            let shared = NamedText { name: "redirector.toml".to_owned(), text: [NODE, members, IN_FILE].concat() };
            let parse = |vip| redirector_config::parse("test", &[NODE, members, vip].concat()).unwrap();
            let with_vip = |vip| {
                redirector_config::parse("test", &[NODE, "[[interface]]\nname = \"eth1\"\n", members, vip].concat())
                    .unwrap()
            };
            let saved = on_disk.map(|(vip, is_committed, is_edited)| SavedConfig {
                version: ConfigVersion(7),
                file: if is_edited { 0 } else { digest(&shared.text) },
                content: Content::of(&with_vip(vip), &[members, vip].concat()),
                is_committed,
                ..SavedConfig::default()
            });
            let (config, saved) = at_start(parse(IN_FILE), &shared, saved);
            let (vip, version, is_committed) = expected;
            let case = format!("{members} {on_disk:?}");
            assert_eq!(config.vips, parse(vip).vips, "{case}");
            assert_eq!((saved.version.0, saved.is_committed), (version, is_committed), "{case}");
        }
    }
}
