//! Selects the configuration at startup: the last committed one from the data directory, or else the operator's files.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use redirector_cluster::raft::commands;
use redirector_config::{Config, ConfigFiles, ConfigVersion, Diagnostics, NamedText, ParsedText, text};
use redirector_dataplane::host_addresses::{check_advertise, decide_advertise};
use redirector_policy::change::{SavedConfig, losses};
use redirector_policy::state::{ClusterState, Content};
use redirector_policy::summary::summary;

use super::store;

/// File beside the node file that lists the current members, since the operator's file lacks those that joined later.
/// Without it, a node that has lost its data directory would form a second cluster.
pub const MEMBERS_FILE: &str = "members.state";

/// Returns the configuration of a member: its own tables from its node file, and the shared ones as they are committed. It
/// needs no agent. If nothing usable is committed, the files have the shared tables.
pub fn load_running(node_file: &Path) -> Result<Config, Diagnostics> {
    match load_committed(node_file) {
        Some(config) => Ok(config),
        None => redirector_config::load(node_file),
    }
}

/// Returns the committed configuration from the data directory, if there is one that fits the node file.
fn load_committed(node_file: &Path) -> Option<Config> {
    let own = redirector_config::load_own(node_file).ok()?;
    let saved = store::peek(&own.node.data_dir).ok().filter(|saved| saved.is_committed)?;
    Some(saved.managed.add_to(saved.content.for_node(&own, "the running configuration").ok()?))
}

/// Saves the files that `init` wrote as the next version of a standalone node whose agent is stopped. Does nothing if
/// they list peers or would stop a service: that needs the checks of a running agent.
pub fn adopt_first_member(node_file: &Path, data: &Path) -> anyhow::Result<()> {
    let saved = store::peek(data)?;
    let next = Startup::after(saved.clone(), node_file, "init")?;
    let before = saved.content.objects.with_own(&next.running);
    let is_alone = before.members.is_empty() && commands::is_alone(&next.running);
    if is_alone && losses(&before, &next.running, &ClusterState::default(), &BTreeSet::new()).is_empty() {
        store::write(data, &next.saved)?;
    }
    Ok(())
}

/// What a node without peers starts with, if its file differs from the committed configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Prefer {
    /// The committed one: the restart of an agent applies no edit.
    Committed,
    /// The file, if it was edited since it was last applied.
    EditedFile,
    /// The file, since the operator has named it.
    File,
}

/// What a node starts with.
pub(crate) struct Startup {
    pub(super) running: Config,
    pub(super) saved: SavedConfig,
    /// Whether it runs its file, since the committed configuration does not fit its own tables.
    pub(super) is_provisional: bool,
    /// The text of the operator's file, if nothing is committed.
    pub(super) first_file: Option<String>,
}

impl Startup {
    /// Selects the configuration. `on_disk` was running before.
    pub(crate) fn select(node_file: &Path, on_disk: Option<SavedConfig>, prefer: Prefer) -> Result<Self, Diagnostics> {
        let saved = match on_disk {
            Some(saved) if saved.is_committed => saved,
            uncommitted => return Self::from_files(node_file, uncommitted),
        };
        let own = redirector_config::load_own(node_file)?;
        let is_standalone = saved.content.objects.names().count() <= 1 && own.cluster.ca_key.is_none();
        if prefer != Prefer::Committed && is_standalone {
            let files = ConfigFiles::read(node_file)?;
            let is_edited = store::applied_file(&own.node.data_dir).is_none_or(|base| base != files.shared().text);
            if files.check_not_empty().is_ok() && (is_edited || prefer == Prefer::File) {
                let next = Self::after(saved.clone(), node_file, "load")?;
                // Only a running agent can change the members.
                if next.saved.content.objects.names().eq(saved.content.objects.names()) {
                    return Ok(next);
                }
            }
        }
        let mistakes = match saved.content.for_node(&own, &format!("the committed version {}", saved.version)) {
            Ok(running) => return Ok(Self { running, saved, is_provisional: false, first_file: None }),
            Err(mistakes) => mistakes,
        };

        // Start anyway: after an interface was renamed, for example, only a running agent can commit the new name.
        tracing::error!(%mistakes, "the committed configuration is incompatible with this node, using the file for now");
        let committed = saved.content.objects.with_own(&own);
        let files = ConfigFiles::read(node_file)?;
        let NamedText { name, text: file } = files.shared();
        let complete = redirector_config::keep_unlisted(file, &committed).text;
        let of_file = redirector_config::merge(name, &complete, &committed)?;
        let (mut running, _) = with_drains(name, of_file, complete, &saved.content)?;
        // If the file omits a voter, this node would serve without knowing it, and remove it on becoming the leader.
        if committed.voters().any(|(id, _)| running.voters().all(|(listed, _)| listed != id)) {
            return Err(mistakes);
        }
        decide_advertise(&mut running, &committed.vips);
        Ok(Self { running, saved, is_provisional: true, first_file: None })
    }

    /// Starts from the files, as the version after a committed one. `by` is the command that asks for it.
    fn after(mut saved: SavedConfig, node_file: &Path, by: &str) -> Result<Self, Diagnostics> {
        let Self { running, saved: of_files, .. } = Self::from_files(node_file, Some(saved.clone()))?;
        let changes = super::changes(&saved.content.objects.with_own(&running), &running);
        if !changes.is_empty() {
            saved = saved.followed_by(of_files.content, commands::origin(&running, by, summary(&changes)));
        }
        Ok(Self { running, saved, is_provisional: false, first_file: None })
    }

    fn from_files(node_file: &Path, before: Option<SavedConfig>) -> Result<Self, Diagnostics> {
        let files = ConfigFiles::read(node_file)?;
        let NamedText { name, text: file } = files.shared();
        let mut running = files.parse()?;
        // The text is valid TOML, since it was parsed.
        let mut shared = text::shared(file).unwrap_or_default();
        if let Ok(members) = fs::read_to_string(node_file.with_file_name(MEMBERS_FILE))
            && running.cluster.ca_key.is_some()
        {
            shared = format!("{}\n{members}", text::without_members(&shared));
            running = redirector_config::merge(&format!("{name} with {MEMBERS_FILE}"), &shared, &running)?;
        }
        if let Some(before) = &before {
            (running, shared) = with_drains(name, running, shared, &before.content)?;
        }
        // `join` writes a copy of what the peers have committed, and the key of their CA.
        let is_copy = running.cluster.ca_key.is_some() && !commands::is_alone(&running);
        if !is_copy {
            let known = before.as_ref().map(|before| before.content.objects.named());
            redirector_config::check_new_probes(name, file, &running, known)?;
        }
        let vips_before = before.as_ref().map(|before| before.content.objects.with_own(&running).vips);
        let vips_before = vips_before.unwrap_or_default();
        check_advertise(name, &running, &vips_before)?;
        decide_advertise(&mut running, &vips_before);

        let content = Content::of(&running, &shared);
        let version = match &before {
            None => ConfigVersion::FIRST,
            Some(before) if before.content.text == content.text => before.version,
            Some(before) => before.version.next(),
        };
        let SavedConfig { resolved, managed, .. } = before.unwrap_or_default();
        let saved = SavedConfig { version, content, resolved, managed, ..SavedConfig::default() };
        Ok(Self { running, saved, is_provisional: false, first_file: Some(file.clone()) })
    }
}

/// Returns the configuration of a file and its text, with the drains by command of the version `before`.
fn with_drains(name: &str, config: Config, text: String, before: &Content) -> Result<(Config, String), Diagnostics> {
    let file = ParsedText { text: &text, objects: config.named() };
    // An edit can fail only if the text is not that of the configuration.
    let Ok(Some(drained)) = file.with_drains_of(before.parsed()) else { return Ok((config, text)) };
    let name = format!("{name} with the drains that last until `redirector undrain`");
    Ok((redirector_config::merge(&name, &drained.text, &config)?, drained.text))
}

#[cfg(test)]
mod tests {
    use redirector_config::CLUSTER_FILE;

    use super::*;

    const NODE: &str = "[[interface]]\nname = \"eth0\"\n";
    const IN_FILE: &str = "[[vip]]\naddress = \"192.0.2.1\"\n";
    const SAVED: &str = "[[vip]]\naddress = \"192.0.2.2\"\n";
    const TYPO: &str = "[[vip]\nadress = \"192.0.2.1\n";
    /// It needs an interface that this node does not have.
    const UNFIT: &str = "[[vip]]\naddress = \"192.0.2.3\"\nadvertise = \"arp\"\ninterface = \"eth1\"\n";

    /// Starts with this cluster file, and this version 7 on disk. Returns the last number of the VIP, the version, and
    /// whether the file is provisional. The result must be the same if the node file has the shared tables.
    fn start(file: Option<&str>, on_disk: Option<(&str, bool)>) -> Option<(char, u64, bool)> {
        let saved = on_disk.map(|(text, is_committed)| {
            let config = redirector_config::parse("test", &[NODE, &NODE.replace("eth0", "eth1"), text].concat());
            let content = Content::of(&config.unwrap(), text);
            SavedConfig { version: ConfigVersion(7), content, is_committed, ..SavedConfig::default() }
        });
        let directory = tempfile::tempdir().unwrap();
        let node_file = directory.path().join("node.toml");
        let select = || {
            let Startup { running, saved, is_provisional, .. } =
                Startup::select(&node_file, saved.clone(), Prefer::Committed).ok()?;
            Some((running.vips[0].address.address().to_string().pop()?, saved.version.0, is_provisional))
        };
        fs::write(&node_file, [NODE, file.unwrap_or_default()].concat()).unwrap();
        let from_one_file = select();
        fs::write(&node_file, NODE).unwrap();
        if let Some(text) = file {
            fs::write(node_file.with_file_name(CLUSTER_FILE), text).unwrap();
        }
        assert_eq!(select(), from_one_file);
        from_one_file
    }

    #[test]
    fn file_counts_until_a_configuration_is_committed() {
        assert_eq!(start(Some(IN_FILE), None), Some(('1', 1, false)));
        assert_eq!(start(Some(IN_FILE), Some((IN_FILE, false))), Some(('1', 7, false)));
        assert_eq!(start(Some(IN_FILE), Some((SAVED, false))), Some(('1', 8, false)));
        assert_eq!(start(Some(TYPO), None), None);
    }

    #[test]
    fn committed_configuration_starts_whatever_the_file_has() {
        for file in [Some(IN_FILE), Some(TYPO), Some(""), None] {
            assert_eq!(start(file, Some((SAVED, true))), Some(('2', 7, false)), "{file:?}");
        }
    }

    #[test]
    fn probe_that_exposes_its_password_starts_only_if_it_ran_before() {
        let pool = "[[pool]]\nname = 'p'\nprobe = { kind = 'https', password_file = '/etc/redirector/passwords/p' }\n";
        let text = [IN_FILE, pool].concat();
        assert_eq!(start(Some(&text), None), None);
        for is_committed in [false, true] {
            assert_eq!(start(Some(&text), Some((&text, is_committed))), Some(('1', 7, false)));
        }
    }

    #[test]
    fn risky_probe_stops_a_node_with_peers_unless_join_has_written_its_file() {
        let cluster =
            "[cluster]\nca = 'a'\ncertificate = 'b'\nprivate_key = 'c'\nkey = '000102030405060708090a0b0c0d0e0f'\n";
        let member = |id| format!("[[member]]\nname = 'n{id}'\naddress = '198.51.100.{id}'\ninterface = 'eth0'\n");
        let pool = "[[pool]]\nname = 'p'\nprobe = { kind = 'https', password_file = '/etc/redirector/passwords/p' }\n";
        let directory = tempfile::tempdir().unwrap();
        let node_file = directory.path().join("node.toml");
        let refusal = |ca_key: &str| {
            let text = ["[node]\nname = 'n1'\n", cluster, ca_key, NODE, &member(1), &member(2), pool].concat();
            fs::write(&node_file, text).unwrap();
            Startup::select(&node_file, None, Prefer::Committed).err().map(|errors| errors.to_string())
        };
        assert!(refusal("").unwrap().contains("would send its password"));
        assert_eq!(refusal("ca_key = 'd'\n"), None);
    }

    #[test]
    fn file_is_provisional_if_the_committed_configuration_does_not_fit() {
        assert_eq!(start(Some(IN_FILE), Some((UNFIT, true))), Some(('1', 7, true)));
    }

    #[test]
    fn load_keeps_a_drain_by_command() {
        let pool = "[[pool]]\nname = 'web'\n[[pool.backend]]\nname = 'b1'\naddress = '10.0.0.1'\n\
                    [[pool.backend]]\nname = 'b2'\naddress = '10.0.0.2'\n";
        let text = format!("{pool}state = 'draining'\n# Until `redirector undrain`: web/b2 draining\n");
        let config = redirector_config::parse("test", &[NODE, &text].concat()).unwrap();
        let saved = SavedConfig { content: Content::of(&config, &text), is_committed: true, ..SavedConfig::default() };

        let directory = tempfile::tempdir().unwrap();
        let node_file = directory.path().join("node.toml");
        fs::write(&node_file, [NODE, IN_FILE, pool].concat()).unwrap();
        let Startup { running, saved, .. } = Startup::select(&node_file, Some(saved), Prefer::File).unwrap();
        assert_eq!((running.vips.len(), &running.pools), (1, &config.pools));
        assert_eq!(saved.content.parsed().drains().len(), 1);
    }

    #[test]
    fn provisional_file_keeps_the_committed_members() {
        let own = "[node]\nname = 'n1'\n[cluster]\nca = 'a'\ncertificate = 'b'\nprivate_key = 'c'\n\
                   key = '000102030405060708090a0b0c0d0e0f'\n[[interface]]\nname = 'eth0'\n";
        let member = |id| format!("[[member]]\nname = 'n{id}'\naddress = '198.51.100.{id}'\ninterface = 'eth0'\n");
        let text = member(1) + &member(2) + UNFIT;
        let config = redirector_config::parse("test", &[own, &NODE.replace("eth0", "eth1"), &text].concat()).unwrap();
        let saved = SavedConfig { content: Content::of(&config, &text), is_committed: true, ..SavedConfig::default() };

        let directory = tempfile::tempdir().unwrap();
        let node_file = directory.path().join("node.toml");
        fs::write(&node_file, own).unwrap();
        let inline = "member = [{ name = 'n1', address = '198.51.100.1', interface = 'eth0' }]";
        for (file, members) in [(&*member(1), Some(2)), (IN_FILE, Some(2)), (inline, None)] {
            fs::write(node_file.with_file_name(CLUSTER_FILE), file).unwrap();
            let startup = Startup::select(&node_file, Some(saved.clone()), Prefer::Committed).ok();
            assert_eq!(startup.map(|startup| startup.running.members.len()), members, "{file}");
        }
    }
}
