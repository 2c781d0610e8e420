//! `check`, `diff`, `apply`, `confirm`: check a configuration file, and apply it.

use std::io::{self, IsTerminal as _, Write as _};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use redirector_base::netlink;
use redirector_config::{Config, ConfigFiles, ConfigVersion, Diagnostics, NamedText};
use redirector_health::backend::probe::authorities;
use redirector_health::doctor::latency_check;
use redirector_transport::quic::Identity;

use super::connect::{ApplyOptions, Force, NodeAgent};
use super::target::Node;
use super::{history, output};
use crate::api::{Changed, Request};

#[derive(Debug, clap::Args)]
pub(super) struct Check {
    /// The configuration file.
    file: Option<PathBuf>,
    /// Print an example instead: a small one, or one with every field.
    #[arg(long, value_enum, conflicts_with = "file", num_args = 0..=1, default_missing_value = "small")]
    example: Option<Example>,
    /// Print errors as JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    node: Node,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Example {
    Small,
    Full,
}

impl Check {
    pub(super) fn run(self) -> Result<()> {
        if let Some(example) = self.example {
            return output::print(match example {
                Example::Small => include_str!("../../example-small.toml"),
                Example::Full => include_str!("../../example.toml"),
            });
        }
        let Some(file) = &self.file else { bail!("no file given: write `redirector check FILE`") };
        match self.load(file)? {
            Ok(config) => {
                let backends: usize = config.pools.iter().map(|pool| pool.backends.len()).sum();
                let vips = config.vips.len();
                let services = config.services.len();
                if let Err(error) = latency_check::evaluate(&config) {
                    let fix = latency_check::fix(&config, &file.display().to_string());
                    eprintln!("{}: `redirector run` does not accept it on this host: {error}; {fix}", file.display());
                }
                Identity::load(&config.cluster).with_context(|| format!("{} is not valid", file.display()))?;
                authorities::check(&config).with_context(|| format!("{} is not valid", file.display()))?;
                for warning in redirector_config::warnings(&config, &host_addresses()) {
                    eprintln!("{}: warning: {warning}", file.display());
                }
                println!("{}: valid: {vips} VIPs, {services} services, {backends} backends", file.display());
                for line in redirector_config::detection_times(&config) {
                    println!("{line}");
                }
                Ok(())
            }
            Err(mistakes) if self.json => {
                output::print(format_args!("{}\n", serde_json::to_string_pretty(mistakes.list())?))?;
                bail!("{} errors in {}", mistakes.list().len(), file.display())
            }
            Err(mistakes) => {
                // `eprintln!` would panic if the reader closes the pipe early.
                let _ = writeln!(io::stderr(), "{}", mistakes.render(io::stderr().is_terminal()));
                bail!("{} is not valid", file.display())
            }
        }
    }

    /// Reads the file. If it lacks the tables of a single node, those of the node's own file complete it.
    fn load(&self, file: &Path) -> Result<Result<Config, Diagnostics>> {
        let text = std::fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))?;
        if redirector_config::text::is_shared(&text)
            && let Some(own) = self.node.config_if_any()?
        {
            return Ok(redirector_config::merge(&file.display().to_string(), &text, &own));
        }
        Ok(redirector_config::load(file))
    }
}

/// Returns the addresses of this host. None if they cannot be read: then only warnings are missing.
fn host_addresses() -> Vec<(IpAddr, u8)> {
    let interfaces = super::run::runtime().map(|runtime| runtime.block_on(netlink::interfaces()));
    let interfaces = interfaces.ok().and_then(Result::ok).unwrap_or_default();
    interfaces.into_iter().flat_map(|interface| interface.addresses).collect()
}

/// The configuration file, and the node whose agent gets the request.
#[derive(Debug, clap::Args)]
struct NewFile {
    /// The new configuration file. It may lack the tables of a single node, such as [node] and [[interface]].
    file: PathBuf,
    #[command(flatten)]
    node: Node,
}

impl NewFile {
    /// Reads the file, or the cluster file beside it if it is a node file.
    fn read(&self) -> Result<NamedText> {
        Ok(ConfigFiles::read(&self.file)?.shared().clone())
    }

    /// Returns the agent of the node. Without another configuration, the file itself says which one.
    fn agent(&self) -> Result<NodeAgent> {
        Ok(NodeAgent(match self.node.settings()? {
            Some(settings) => settings,
            None => redirector_config::load_node(&self.file)?,
        }))
    }
}

#[derive(Debug, clap::Args)]
pub(super) struct Diff {
    /// The new configuration file, or the number of an earlier version.
    #[arg(value_name = "FILE|VERSION")]
    new: PathBuf,
    /// Compare the first version with this one, instead of the running one.
    #[arg(value_name = "VERSION")]
    to: Option<ConfigVersion>,
    #[command(flatten)]
    node: Node,
}

impl Diff {
    pub(super) fn run(self) -> Result<()> {
        let version = self.new.to_str().and_then(|text| text.parse().ok());
        let new = NewFile { file: self.new, node: self.node };
        let done = match (version, self.to) {
            (Some(from), Some(to)) => return history::compare(&new.node, from, to),
            (None, Some(_)) => bail!("{} is no version: see `redirector history`", new.file.display()),
            (Some(version), None) => {
                let text = history::read(&new.node, version)?;
                new.node.agent()?.diff(&format!("version {version}"), &text)?
            }
            (None, None) => {
                let NamedText { name, text } = new.read()?;
                new.agent()?.diff(&name, &text)?
            }
        };
        let Changed { node, version, changes, .. } = done;
        output::print_changes(&changes, format_args!("to version {version} on {node}"))
    }
}

#[derive(Debug, clap::Args)]
pub(super) struct Apply {
    #[command(flatten)]
    new: NewFile,
    /// Apply only if this version is running, as shown by `diff` [default: the version when this command starts].
    #[arg(long, value_name = "VERSION")]
    expect_version: Option<ConfigVersion>,
    /// Return to the version before unless `redirector confirm` runs within this time, such as 60s.
    #[arg(long, value_name = "TIME", value_parser = confirmation)]
    confirm: Option<Duration>,
    #[command(flatten)]
    force: Force,
}

impl Apply {
    pub(super) fn run(self) -> Result<()> {
        let agent = self.new.agent()?;
        let files = ConfigFiles::read(&self.new.file)?;
        files.check_not_empty()?;
        let NamedText { name, text } = files.shared();
        let options = ApplyOptions { confirm: self.confirm, ..self.force.into() };
        if let Some(within) = self.confirm {
            // The time may pass while a node does not respond.
            println!("run `redirector confirm` within {within:?} of the change, or the version before returns");
        }
        match self.expect_version {
            Some(version) => agent.apply(name, text, version, options),
            None => agent.apply_reviewed(name, text, options),
        }
    }
}

/// Reads the time limit for a confirmation.
fn confirmation(text: &str) -> Result<Duration, String> {
    let time = redirector_config::parse_duration(text).map_err(|error| error.to_string())?;
    if redirector_config::CONFIRMATION.contains(&time) {
        Ok(time)
    } else {
        Err(format!(
            "must be from {:?} to {:?}",
            redirector_config::CONFIRMATION.start(),
            redirector_config::CONFIRMATION.end()
        ))
    }
}

pub(super) fn confirm(node: &Node) -> Result<()> {
    node.agent()?.change(&Request::Confirm { expect: None })?.print()
}
