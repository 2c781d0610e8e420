//! `check`, `apply`: check a configuration file, and apply it.

use std::io::{self, IsTerminal as _};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use clap::ArgGroup;
use redirector_agent::config::store;
use redirector_base::netlink;
use redirector_base::worker::runtime;
use redirector_cluster::raft::commands;
use redirector_config::{Config, ConfigFiles, ConfigVersion, Diagnostics, NamedText, Prefix};
use redirector_dataplane::host_addresses;
use redirector_health::backend::probe::{account_advice, files};
use redirector_health::doctor::latency_check;
use redirector_policy::state::Content;
use redirector_transport::quic::Identity;

use super::agent::{ApplyOptions, Force, NodeAgent};
use super::outcome::{Outcome, WouldChange};
use super::output::{self, Output, counted};
use super::set;
use super::target::NodeArgs;
use crate::api::{Confirmation, time_within};

/// What `check` says of shared tables on a host that is no node.
const WITHOUT_NODE: &str = "not checked, since this host is no node: interfaces, addresses and routes, [map_sizes], the \
    files and commands of probes, and the running members. Run `redirector check` on a node for these.";

/// What `check` says of another host's file.
const ON_OTHER_HOST: &str = "not checked, since the file has the addresses of another host: interfaces, addresses and \
    routes, certificates, and the files and commands of probes. Run `redirector check FILE --config FILE` on its host \
    for these.";

#[derive(Debug, clap::Args)]
pub(super) struct Check {
    /// The configuration file.
    file: Option<PathBuf>,
    /// Print an example instead: a small one, or one with every field.
    #[arg(long, value_enum, conflicts_with = "file", num_args = 0..=1, default_missing_value = "small")]
    example: Option<Example>,
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    output: Output,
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
        // A user who may not read the node's file gets the checks that need no node.
        let running = if self.node.is_unreadable() { Ok(None) } else { self.node.config_if_any() };
        let files = ConfigFiles::read(file);
        let lacks_node = files.as_ref().is_ok_and(ConfigFiles::lacks_node_tables);
        // A whole file does not need the node's, and may be meant to replace a broken one.
        let running = if lacks_node { running? } else { running.unwrap_or_default() };
        let parsed = files.and_then(|files| {
            let config = if lacks_node { parse_shared(&files, running.as_ref()) } else { files.parse() }?;
            let NamedText { name, text } = files.shared();
            redirector_config::check_new_probes(name, text, &config, None)?;
            Ok((config, files))
        });
        match parsed {
            Ok((config, files)) => {
                check_size(files.shared(), &config, running.as_ref())?;
                if lacks_node && running.is_none() {
                    return self.report(file, &config, &[], Some(WITHOUT_NODE));
                }
                self.check_host(file, &config, running.as_ref())
            }
            Err(errors) if !self.output.is_table() => {
                self.output.print(errors.list())?;
                bail!("{} errors in {}", errors.list().len(), file.display())
            }
            Err(errors) => {
                eprintln!("{}", errors.render(io::stderr().is_terminal()));
                bail!("{} is not valid", file.display())
            }
        }
    }

    /// Checks that a valid file also fits this host, unless it is for another one.
    fn check_host(&self, file: &Path, config: &Config, running: Option<&Config>) -> Result<()> {
        let name = file.display().to_string();
        let runtime = runtime()?;
        let interfaces = runtime.block_on(netlink::interfaces())?;
        let reachable = interfaces.into_iter().filter(host_addresses::is_reachable);
        let addresses: Vec<_> = reachable.flat_map(|interface| interface.addresses).collect();
        let is_own_file = running.is_some_and(|running| running.node == config.node);
        if !is_own_file && !is_for_host(config, &addresses) {
            return self.report(file, config, &[], Some(ON_OTHER_HOST));
        }

        if let Err(error) = latency_check::evaluate(config) {
            let fix = latency_check::fix(config, &name);
            eprintln!("{name}: `redirector run` does not accept it on this host: {error}; {fix}");
        }
        Identity::load(&config.cluster).with_context(|| format!("{name} is not valid"))?;
        files::check(config).with_context(|| format!("{name} is not valid"))?;
        if !config.is_witness() {
            let running_vips = running.map_or(&[][..], |running| &running.vips);
            runtime
                .block_on(redirector_agent::check_host(&name, config, running_vips))
                .with_context(|| format!("{name} does not fit this host"))?;
        }
        self.report(file, config, &addresses, None)
    }

    /// Prints what a valid file configures, and what was not checked.
    fn report(&self, file: &Path, config: &Config, addresses: &[(IpAddr, u8)], unchecked: Option<&str>) -> Result<()> {
        let name = file.display();
        for warning in redirector_config::warnings(config, addresses) {
            eprintln!("{name}: warning: {warning}");
        }
        if let Some(unchecked) = unchecked {
            eprint!("{}", output::wrap("", "  ", &format!("{name}: {unchecked}")));
        }
        if !self.output.is_table() {
            // In JSON and YAML, the result is the list of errors, which is empty here.
            return self.output.print::<[()]>(&[]);
        }

        let vips = config.vips.iter().filter(|vip| config.member_with_source(vip.address).is_none());
        let services = counted(config.services.len(), "service");
        let backends = counted(config.pools.iter().map(|pool| pool.backends.len()).sum(), "backend");
        println!("{name}: valid: {}, {services}, {backends}", counted(vips.count(), "VIP"));
        for line in redirector_config::detection_times(config) {
            println!("{line}");
        }
        for advice in redirector_config::probe_advice(config).into_iter().chain(account_advice(config)) {
            println!("advice: {advice}");
        }
        Ok(())
    }
}

/// Checks that `apply` could commit the file as one change. That depends on what runs, so off a node this only warns.
fn check_size(NamedText { name, text }: &NamedText, config: &Config, running: Option<&Config>) -> Result<()> {
    let next = Content::of(config, &redirector_config::text::shared(text)?);
    if let Some(saved) = running.and_then(|running| store::peek(&running.node.data_dir).ok()) {
        return commands::check_size(&saved.content, &next).with_context(|| format!("{name} cannot be applied"));
    }
    if let Err(error) = commands::check_size(&Content::default(), &next) {
        eprintln!("{name}: warning: unless much of it runs already, `apply` will refuse it: {error}");
    }
    Ok(())
}

/// Parses a file without per-node tables. They come from this node, if the host is one.
fn parse_shared(files: &ConfigFiles, running: Option<&Config>) -> Result<Config, Diagnostics> {
    files.check_not_empty()?;
    let NamedText { name, text } = files.shared();
    match running {
        Some(own) => redirector_config::merge(name, &redirector_config::keep_unlisted(text, own).text, own),
        None => redirector_config::parse_shared(name, text),
    }
}

/// Returns whether a node's file is meant for the host with these addresses: the host has the address of the node's
/// member. A file without members names no host, so there it is enough to share a subnet with a VIP or a backend.
fn is_for_host(config: &Config, addresses: &[(IpAddr, u8)]) -> bool {
    if let Some((_, own)) = config.voters().find(|(id, _)| *id == config.node.id) {
        return addresses.iter().any(|(address, _)| *address == own);
    }
    addresses.iter().any(|&(address, length)| {
        let subnet = Prefix::around(address, length);
        let mut backends = config.pools.iter().flat_map(|pool| &pool.backends);
        config.vips.iter().any(|vip| subnet.contains(vip.address.address()) || vip.address.contains(address))
            || backends.any(|backend| subnet.contains(backend.address))
    })
}

#[derive(Debug, clap::Args)]
#[command(group = ArgGroup::new("change").required(true))]
pub(super) struct Apply {
    /// The new configuration file. It may lack the tables of a single node, such as [node] and [[interface]].
    #[arg(group = "change")]
    file: Option<PathBuf>,
    /// Change the running configuration in an editor, instead of reading a file.
    #[arg(long, group = "change", conflicts_with_all = ["dry_run", "expect_version"])]
    edit: bool,
    /// Keep the version that was applied with --revert-after.
    #[arg(long, group = "change", conflicts_with_all = ["dry_run", "revert_after", "force"])]
    confirm: bool,
    /// Show what the file would change, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// With --dry-run: exit with status 6 if the file would change anything.
    #[arg(long, requires = "dry_run")]
    exit_code: bool,
    /// Apply only if this version is running, as shown by --dry-run [default: the version when this command starts].
    #[arg(long, value_name = "VERSION")]
    expect_version: Option<ConfigVersion>,
    /// Return to the version before unless `redirector apply --confirm` runs within this time, such as 60s.
    #[arg(long, value_name = "TIME", value_parser = confirmation)]
    revert_after: Option<Duration>,
    #[command(flatten)]
    force: Force,
    #[command(flatten)]
    node: NodeArgs,
}

impl Apply {
    pub(super) fn run(self, outcome: &mut Outcome) -> Result<()> {
        match &self.file {
            Some(file) if self.dry_run => self.preview(file, outcome),
            Some(file) => self.apply(file, outcome),
            None if self.edit => {
                self.announce_revert();
                set::edit(&self.node, self.options(), outcome)
            }
            None => {
                let confirmation = Confirmation { expect: self.expect_version };
                outcome.commit(self.node.agent()?.client().post_json("/v1/config/confirm", &confirmation)?)
            }
        }
    }

    fn preview(&self, file: &Path, outcome: &mut Outcome) -> Result<()> {
        let files = ConfigFiles::read(file)?;
        let NamedText { name, text } = files.shared();
        let changed = self.agent(file)?.diff(name, text, outcome)?;
        let would_change = !changed.changes.is_empty();
        outcome.preview(changed)?;
        if self.exit_code && would_change { Err(WouldChange.into()) } else { Ok(()) }
    }

    fn apply(&self, file: &Path, outcome: &mut Outcome) -> Result<()> {
        let agent = self.agent(file)?;
        let files = ConfigFiles::read(file)?;
        files.check_not_empty()?;
        let NamedText { name, text } = files.shared();
        self.announce_revert();
        match self.expect_version {
            Some(version) => agent.apply(name, text, version, self.options(), outcome),
            None => agent.apply_reviewed(name, text, self.options(), outcome),
        }
    }

    /// Returns the agent of the node. Without another configuration, the new file itself says which one.
    fn agent(&self, file: &Path) -> Result<NodeAgent> {
        let settings = match self.node.settings()? {
            Some(settings) => settings,
            None => redirector_config::load_node(file)?,
        };
        Ok(NodeAgent { settings })
    }

    fn options(&self) -> ApplyOptions {
        ApplyOptions { confirm: self.revert_after, force: self.force.force }
    }

    /// Says how to confirm. Called before the change, since the time limit may expire while `apply` waits for a node.
    fn announce_revert(&self) {
        if let Some(within) = self.revert_after {
            let within = output::duration(within.as_millis() as u64);
            println!("run `redirector apply --confirm` within {within} of the change, or the version before returns");
        }
    }
}

/// Reads the time limit for a confirmation.
fn confirmation(text: &str) -> Result<Duration> {
    Ok(time_within("--revert-after", text, &redirector_config::CONFIRMATION)?)
}
