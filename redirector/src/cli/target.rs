//! Selects the node that a command means: by its configuration, or by the directory of its pinned maps.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use redirector_agent::config::load_running;
use redirector_agent::request::inspect::{INSPECT_TIMEOUT, InspectResult};
use redirector_agent::request::{PeerResponse, Status, StatusResponse};
use redirector_config::{Config, LogFormat, NodeConfig};
use redirector_dataplane::maps::Maps;
use redirector_dataplane::program::load;
use redirector_types::node::NodeId;
use serde::de::DeserializeOwned;

use super::agent::NodeAgent;
use super::config_link::{self, CONFIG, RUN_DIR};
use super::output::Output;
use crate::api::inspect::InspectPeers;
use crate::api::view::{LocalMaps, PoolFilter, Source};
use crate::api::{Client, Problem};

/// Default directory of pinned maps.
const PINS: &str = "/sys/fs/bpf/redirector";

/// The configuration of a command without `--config`. It stays the same while the command runs.
static FOUND_CONFIG: LazyLock<PathBuf> = LazyLock::new(|| config_link::read().unwrap_or_else(|| CONFIG.into()));

/// A node with its configuration.
#[derive(Debug, Default, clap::Args)]
pub(super) struct NodeArgs {
    /// The node's configuration file [default: that of the loaded data plane, or /etc/redirector/node.toml].
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
}

impl NodeArgs {
    pub(super) fn path(&self) -> &Path {
        self.config.as_deref().unwrap_or(&FOUND_CONFIG)
    }

    /// Returns ` --config FILE` for a suggested command, or nothing if the file is the default one.
    pub(super) fn flag(&self) -> String {
        if self.path() == Path::new(CONFIG) { String::new() } else { format!(" --config {}", self.path().display()) }
    }

    /// Returns the file, if one is given or found.
    fn file(&self) -> Option<&Path> {
        Some(self.path()).filter(|path| self.is_named() || path.exists())
    }

    /// Returns whether `--config` was given.
    pub(super) fn is_named(&self) -> bool {
        self.config.is_some()
    }

    /// Prefers the default file to that of the loaded data plane. Otherwise, after a manual `load` of another file,
    /// systemd would start a different node than after a reboot.
    pub(super) fn prefer_default(self) -> Self {
        Self { config: self.config.or_else(|| Path::new(CONFIG).exists().then(|| CONFIG.into())) }
    }

    /// Reads the node's own tables, and the committed shared ones. `None` if no file is given or found.
    pub(super) fn config_if_any(&self) -> Result<Option<Config>> {
        Ok(self.file().map(load_running).transpose()?)
    }

    pub(super) fn config(&self) -> Result<Config> {
        self.config_if_any()?.with_context(no_config_message)
    }

    /// Reads only `[node]`, which is fast even with a large configuration. `None` if no file is given or found.
    pub(super) fn settings(&self) -> Result<Option<NodeConfig>> {
        Ok(self.file().map(redirector_config::load_node).transpose()?)
    }

    /// Returns the format of the node's log. If the file has errors, the command reports them when it reads the rest.
    pub(super) fn log_format(&self) -> LogFormat {
        self.settings().ok().flatten().map(|settings| settings.log_format).unwrap_or_default()
    }

    pub(super) fn agent(&self) -> Result<NodeAgent> {
        Ok(NodeAgent { settings: self.settings()?.with_context(no_config_message)? })
    }

    /// Returns whether this user may not read the default configuration. It may hold the cluster's key.
    pub(super) fn is_unreadable(&self) -> bool {
        self.config.is_none()
            && fs::File::open(self.path()).is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
    }

    /// Returns a client of the node's API, also if the configuration is missing or this user may not read it.
    pub(super) fn client(&self) -> Result<Client> {
        if self.is_unreadable() {
            return only_socket(Path::new(RUN_DIR)).map(Client::new);
        }
        match self.settings()? {
            Some(settings) => Ok(NodeAgent { settings }.client()),
            None => only_socket(Path::new(RUN_DIR)).map(Client::new).ok().with_context(no_config_message),
        }
    }
}

/// Returns the control socket in a directory that has only one.
fn only_socket(directory: &Path) -> Result<PathBuf> {
    let name = directory.display();
    let files = fs::read_dir(directory)
        .with_context(|| format!("cannot look for an agent in {name}: this needs root or the group redirector"))?;
    let mut sockets = files.flatten().filter(|file| is_control_socket(&file.file_name().to_string_lossy()));
    match (sockets.next(), sockets.next()) {
        (Some(only), None) => Ok(only.path()),
        (None, _) => bail!("no agent listens in {name}: start it with `systemctl start redirector`"),
        _ => bail!("several agents listen in {name}: write --config FILE, with the [node] table of one"),
    }
}

fn is_control_socket(name: &str) -> bool {
    name.ends_with(".sock") && !name.starts_with("supervisor-")
}

fn no_config_message() -> String {
    format!(
        "found no loaded node, and there is no {CONFIG}: write --config FILE, or set this host up by `redirector init` \
         or `redirector join`"
    )
}

/// Arguments of all commands that read a node's maps.
#[derive(Debug, Default, clap::Args)]
pub(super) struct Target {
    #[command(flatten)]
    pub(super) node: NodeArgs,
    /// Directory of the node's pinned maps, if there is no configuration file.
    #[arg(long, value_name = "DIR", conflicts_with = "config")]
    pins: Option<PathBuf>,
    /// The maps and their names, if all views share one reading.
    #[arg(skip)]
    shared: Option<LocalMaps>,
}

/// Arguments of lists without filters.
#[derive(Debug, clap::Args)]
pub(super) struct ListArgs {
    #[command(flatten)]
    pub(super) target: Target,
    #[command(flatten)]
    pub(super) output: Output,
}

impl From<NodeArgs> for Target {
    fn from(node: NodeArgs) -> Self {
        Self { node, ..Self::default() }
    }
}

impl Target {
    /// Reads the node's own settings, if there is a configuration.
    pub(super) fn settings(&self) -> Result<Option<NodeConfig>> {
        if self.pins.is_some() { Ok(None) } else { self.node.settings() }
    }

    /// Returns a view. Root makes it from the maps, which also works without the agent. Others read `path` of the API.
    pub(super) fn view<T: DeserializeOwned>(
        &self,
        path: &str,
        make: impl FnOnce(&dyn Source) -> Result<T, Problem>,
    ) -> Result<T> {
        match self.client_without_root()? {
            Some(client) => Ok(client.get(path)?),
            None => Ok(make(self)?),
        }
    }

    /// Reads the names in the maps once, for all further views.
    pub(super) fn share_maps(&mut self) -> Result<()> {
        if self.client_without_root()?.is_none() {
            self.shared = Some(self.local_maps()?);
        }
        Ok(())
    }

    /// Returns a client of the API, if this process cannot open the maps.
    pub(super) fn client_without_root(&self) -> Result<Option<Client>> {
        if self.pins.is_some() || require_capabilities().is_ok() { Ok(None) } else { self.node.client().map(Some) }
    }

    /// Returns the directory of its pinned maps.
    pub(super) fn pins(&self) -> Result<PathBuf> {
        match &self.pins {
            Some(pins) => Ok(pins.clone()),
            None => Ok(self.node.settings()?.map_or_else(|| PINS.into(), |settings| settings.pin_dir)),
        }
    }

    /// Opens its pinned maps.
    pub(super) fn maps(&self) -> Result<Maps> {
        require_capabilities()?;
        Ok(Maps::open(&load::directory(&self.pins()?))?)
    }
}

impl Source for Target {
    fn local_maps(&self) -> Result<LocalMaps, Problem> {
        self.shared.clone().map_or_else(|| LocalMaps::read(self.maps()?.into()), Ok)
    }

    fn request_status(&self, status: Status) -> Result<StatusResponse, Problem> {
        if self.pins.is_some() {
            return Err(anyhow!("the agent answers this: write --config FILE instead of --pins, to find it").into());
        }
        Ok(self.node.agent()?.client().status_response(status, &PoolFilter::ALL).map_err(anyhow::Error::new)?)
    }

    fn request_status_soon(&self, status: Status, filter: &PoolFilter) -> Option<StatusResponse> {
        let agent = NodeAgent { settings: self.settings().ok()?? };
        agent.quick_client().status_response(status, filter).ok()
    }

    fn request_peers(&self, status: Status) -> Result<Vec<PeerResponse>, Problem> {
        Ok(self.node.client()?.ask_peers(status).map_err(anyhow::Error::new)?)
    }

    fn inspect_peers(&self, asked: &InspectPeers) -> Result<Vec<InspectResult>, Problem> {
        if self.pins.is_some() {
            return Err(anyhow!("only the agent can ask it: write --config FILE instead of --pins").into());
        }
        let client = self.node.client()?.within(INSPECT_TIMEOUT + Duration::from_secs(1));
        Ok(client.inspect_peers(asked).map_err(|error| anyhow!("this node cannot ask it: {error}"))?)
    }

    fn config(&self) -> Result<Option<Config>, Problem> {
        Ok(if self.pins.is_some() { None } else { self.node.config_if_any()? })
    }

    fn node_id(&self) -> Result<Option<NodeId>, Problem> {
        Ok(self.settings()?.map(|settings| settings.id))
    }
}

/// Returns where the program of one interface is pinned. The name has the network namespace and the interface, so that
/// hosts simulated on one machine do not share pins.
pub(super) fn interface_pins(program: &str, interface: &str) -> Result<PathBuf> {
    let namespace = fs::metadata("/proc/self/ns/net").context("cannot find the network namespace")?.ino();
    Ok(PathBuf::from(format!("/sys/fs/bpf/redirector-{program}-{namespace}-{interface}")))
}

/// Fails if the process lacks root's capabilities for BPF. Otherwise a later error would not name the cause.
pub(super) fn require_capabilities() -> Result<()> {
    if !load::is_permitted() {
        bail!("this needs root, or {}, for BPF maps and programs: try `sudo redirector …`", load::CAPABILITIES);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_control_socket_is_found() {
        let directory = tempfile::tempdir().unwrap();
        let add = |name: &str| {
            fs::write(directory.path().join(name), "").unwrap();
            only_socket(directory.path())
        };
        assert!(add("supervisor-web.sock").unwrap_err().to_string().contains("no agent"));
        assert_eq!(add("n1.sock").unwrap(), directory.path().join("n1.sock"));
        assert!(add("n2.sock").unwrap_err().to_string().contains("several agents"));
    }
}
