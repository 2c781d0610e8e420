//! `check`, `apply`: check a configuration file, and apply it.

use std::io::{self, IsTerminal as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use clap::ArgGroup;
use redirector_base::netlink;
use redirector_base::worker::runtime;
use redirector_config::{Config, ConfigFiles, ConfigVersion, Diagnostics, NamedText};
use redirector_dataplane::host_addresses;
use redirector_health::backend::probe::{account_advice, files};
use redirector_health::doctor::latency_check;
use redirector_transport::quic::Identity;

use super::agent::{ApplyOptions, Force, NodeAgent, print_changes, print_preview};
use super::output::{self, Output, counted};
use super::set;
use super::target::NodeArgs;
use crate::api::{Confirmation, time_within};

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
        match self.load(file)? {
            Ok(config) => self.report(file, &config),
            Err(errors) if !self.output.is_table() => {
                self.output.print(errors.list())?;
                bail!("{} errors in {}", errors.list().len(), file.display())
            }
            Err(errors) => {
                output::print_note(errors.render(io::stderr().is_terminal()));
                bail!("{} is not valid", file.display())
            }
        }
    }

    /// Checks that a valid file also fits this host, and prints what it configures.
    fn report(&self, file: &Path, config: &Config) -> Result<()> {
        let name = file.display().to_string();
        if let Err(error) = latency_check::evaluate(config) {
            let fix = latency_check::fix(config, &name);
            eprintln!("{name}: `redirector run` does not accept it on this host: {error}; {fix}");
        }
        Identity::load(&config.cluster).with_context(|| format!("{name} is not valid"))?;
        files::check(config).with_context(|| format!("{name} is not valid"))?;
        let interfaces = runtime()?.block_on(netlink::interfaces())?;
        if !config.is_witness() {
            host_addresses::check_interfaces(config, &interfaces)
                .with_context(|| format!("{name} does not fit this host"))?;
        }
        let addresses: Vec<_> = interfaces.into_iter().flat_map(|interface| interface.addresses).collect();
        for warning in redirector_config::warnings(config, &addresses) {
            eprintln!("{name}: warning: {warning}");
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

    /// Reads the file. If it lacks per-node tables such as `[node]`, they are taken from this node's own file.
    fn load(&self, file: &Path) -> Result<Result<Config, Diagnostics>> {
        let text = std::fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))?;
        if redirector_config::text::is_shared(&text)
            && let Some(own) = self.node.config_if_any()?
        {
            let text = redirector_config::keep_unlisted(&text, &own).text;
            return Ok(redirector_config::merge(&file.display().to_string(), &text, &own));
        }
        Ok(redirector_config::load(file))
    }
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
    pub(super) fn run(self) -> Result<()> {
        match &self.file {
            Some(file) if self.dry_run => self.preview(file),
            Some(file) => self.apply(file),
            None if self.edit => {
                self.announce_revert();
                set::edit(&self.node, self.options())
            }
            None => {
                let confirmation = Confirmation { expect: self.expect_version };
                print_changes(self.node.agent()?.client().post_json("/v1/config/confirm", &confirmation)?)
            }
        }
    }

    fn preview(&self, file: &Path) -> Result<()> {
        let files = ConfigFiles::read(file)?;
        let NamedText { name, text } = files.shared();
        print_preview(&self.agent(file)?.diff(name, text)?)
    }

    fn apply(&self, file: &Path) -> Result<()> {
        let agent = self.agent(file)?;
        let files = ConfigFiles::read(file)?;
        files.check_not_empty()?;
        let NamedText { name, text } = files.shared();
        self.announce_revert();
        match self.expect_version {
            Some(version) => agent.apply(name, text, version, self.options()),
            None => agent.apply_reviewed(name, text, self.options()),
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
