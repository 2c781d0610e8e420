//! Selects the node that a command means: by its configuration, or by the directory of its pinned maps.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};

use super::connect::NodeAgent;
use crate::api::{Answer, Status};
use crate::config::{self, Config, NodeConfig};
use crate::dataplane::maps::Maps;
use crate::dataplane::program::load;

/// Default path of the configuration.
pub(super) const CONFIG: &str = "/etc/redirector/node.toml";

/// Default directory of pinned maps.
const PINS: &str = "/sys/fs/bpf/redirector";

/// A node with its configuration.
#[derive(Debug, Default, clap::Args)]
pub(super) struct Node {
    /// The node's configuration file [default: /etc/redirector/node.toml].
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
}

impl Node {
    pub(super) fn path(&self) -> &Path {
        self.config.as_deref().unwrap_or(Path::new(CONFIG))
    }

    /// Reads the configuration. `None` if there is no file at the default path.
    pub(super) fn config_if_any(&self) -> Result<Option<Config>> {
        match self.config {
            None if !Path::new(CONFIG).exists() => Ok(None),
            _ => Ok(Some(config::load(self.path())?)),
        }
    }

    pub(super) fn config(&self) -> Result<Config> {
        self.config_if_any()?.with_context(missing)
    }

    /// Reads the node's own settings, which takes no time in a large configuration. `None` if there is no file at the
    /// default path.
    pub(super) fn settings(&self) -> Result<Option<NodeConfig>> {
        match self.config {
            None if !Path::new(CONFIG).exists() => Ok(None),
            _ => Ok(Some(config::load_node(self.path())?)),
        }
    }

    pub(super) fn agent(&self) -> Result<NodeAgent> {
        self.settings()?.map(NodeAgent).with_context(missing)
    }
}

fn missing() -> String {
    format!("there is no {CONFIG}: write --config FILE")
}

/// Arguments of all commands that read a node's maps.
#[derive(Debug, Default, clap::Args)]
pub(super) struct Target {
    #[command(flatten)]
    node: Node,
    /// Directory of the node's pinned maps, if there is no configuration file.
    #[arg(long, value_name = "DIR", conflicts_with = "config")]
    pins: Option<PathBuf>,
}

impl Target {
    /// Reads the node's configuration, if there is one.
    pub(super) fn config(&self) -> Result<Option<Config>> {
        if self.pins.is_some() { Ok(None) } else { self.node.config_if_any() }
    }

    /// Reads the node's own settings, if there is a configuration.
    pub(super) fn settings(&self) -> Result<Option<NodeConfig>> {
        if self.pins.is_some() { Ok(None) } else { self.node.settings() }
    }

    /// Asks the node's agent for a part of its state.
    pub(super) fn status(&self, status: Status) -> Result<Answer> {
        ensure!(self.pins.is_none(), "the agent answers this: write --config FILE instead of --pins, to find it");
        self.node.agent()?.status(status)
    }

    /// As [`Target::status`], for commands that also work without the agent.
    pub(super) fn status_soon(&self, status: Status) -> Option<Answer> {
        NodeAgent(self.settings().ok()??).status_soon(status)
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
        require_root()?;
        Ok(Maps::open(&load::directory(&self.pins()?))?)
    }
}

/// Returns where the program of one interface is pinned. The name has the network namespace and the interface, so that
/// hosts simulated on one machine do not share pins.
pub(super) fn interface_pins(program: &str, interface: &str) -> Result<PathBuf> {
    let namespace = std::fs::metadata("/proc/self/ns/net").context("cannot find the network namespace")?.ino();
    Ok(PathBuf::from(format!("/sys/fs/bpf/redirector-{program}-{namespace}-{interface}")))
}

/// Fails if the process is not root. Otherwise a later error would not name the cause.
pub(super) fn require_root() -> Result<()> {
    if !redirector_base::process::is_root() {
        bail!("this needs root, for BPF maps and programs: try `sudo redirector …`");
    }
    Ok(())
}
