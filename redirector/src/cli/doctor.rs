//! `doctor`: settings of this host that break or slow down XDP forwarding, each with its fix.

use std::env::consts::ARCH;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use redirector_config::{DecapConfig, XdpMode, parse_duration};
use redirector_health::doctor;
use redirector_health::doctor::{Facts, Finding, Level, TestMode, backend};
use serde::Serialize;

use super::capacity;
use super::output::Output;
use super::target::{NodeArgs, require_capabilities};
use crate::advice;

#[derive(Debug, clap::Args)]
pub(super) struct Doctor {
    /// Check only this interface [default: those that this node uses; all, before it runs].
    interface: Option<String>,
    /// Test whether the driver supports native XDP: attach a program that passes all packets, for a moment. Many
    /// drivers reset their queues for it.
    #[arg(long = "test-attach")]
    attach: bool,
    /// Print what a bug report needs: version, kernel, drivers, XDP features and the findings.
    #[arg(long, conflicts_with_all = ["decap", "capacity"])]
    report: bool,
    /// Check this host as a backend behind tunnels, for the [decap] table of the configuration.
    #[arg(long, conflicts_with_all = ["interface", "attach", "capacity"])]
    decap: bool,
    /// Measure how many packets per second this node can handle, from its current traffic, for load shedding.
    #[arg(long, conflicts_with_all = ["interface", "attach"])]
    capacity: bool,
    /// How long --capacity counts packets and the CPU time that they take.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse_duration, requires = "capacity")]
    duration: Duration,
    /// Save no measurement for the agent.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    output: Output,
}

/// The output of `--report`.
#[derive(Serialize)]
struct Report {
    version: &'static str,
    architecture: &'static str,
    #[serde(flatten)]
    facts: Facts,
    findings: Vec<Finding>,
}

impl Doctor {
    pub(super) fn run(self) -> Result<()> {
        require_capabilities()?;
        if self.decap {
            check_backend(&redirector_config::load_decap(self.node.path())?, &self.output)
        } else if self.capacity {
            self.measure_capacity()
        } else {
            self.check_node()
        }
    }

    fn measure_capacity(&self) -> Result<()> {
        let config = self.node.config()?;
        let measured = capacity::measure(&config, self.duration)?;
        self.output.one(&measured, || capacity::text(&measured))?;
        if self.dry_run { Ok(()) } else { capacity::save(&config, &measured) }
    }

    fn check_node(&self) -> Result<()> {
        let mode = if self.attach { TestMode::Try } else { TestMode::Look };
        let config = self.node.config_if_any()?;
        let mut facts = doctor::gather(self.interface.as_deref(), mode)?;
        if let Some(config) = &config {
            facts.host.heartbeat = config.liveness.heartbeat;
            let mut modes = config.interfaces.iter().map(|interface| interface.mode);
            facts.host.mode = modes.find(|mode| *mode != XdpMode::Auto).unwrap_or(XdpMode::Auto);
        }
        // `run` requires the measurement for heartbeats as fast as `extreme`.
        if let (Some(config), Some(wakeups)) = (config, facts.host.wakeups)
            && !self.dry_run
        {
            let data = &config.node.data_dir;
            let saved = doctor::latency_check::save(data, wakeups);
            saved.with_context(|| format!("cannot save the measured timer latency in {}", data.display()))?;
            // Without this warning, the operator of a running node would learn of it only at the next restart.
            if doctor::latency_check::evaluate(&config).is_err() {
                eprintln!(
                    "warning: with this timer latency, the agent does not start and accepts no change: run `redirector \
                     doctor` again when the host is less busy, or set heartbeat = \"fast\""
                );
            }
        }

        let findings = doctor::evaluate(&facts);
        if self.report {
            let report = Report { version: env!("CARGO_PKG_VERSION"), architecture: ARCH, facts, findings };
            return self.output.print(&report);
        }
        print_findings(&findings, &self.output)
    }
}

/// Checks this host as a backend and prints the findings.
fn check_backend(settings: &DecapConfig, output: &Output) -> Result<()> {
    let mut findings: Vec<Finding> = Vec::new();
    for interface in &settings.interfaces {
        for finding in backend::evaluate(settings, &backend::gather(interface)?) {
            // Findings about the host as a whole are the same for each interface.
            if !findings.contains(&finding) {
                findings.push(finding);
            }
        }
    }
    print_findings(&findings, output)
}

fn print_findings(findings: &[Finding], output: &Output) -> Result<()> {
    output.one(&findings, || findings.iter().map(text).collect())?;
    match findings.iter().filter(|finding| finding.level == Level::Error).count() {
        0 => Ok(()),
        1 => bail!("1 finding prevents this host from working"),
        many => bail!("{many} findings prevent this host from working"),
    }
}

fn text(Finding { level, subject, message, fix, .. }: &Finding) -> String {
    let fix = fix.as_ref().map(|fix| format!("         ↳ {}\n", advice::adapt(fix))).unwrap_or_default();
    format!("{:<8} {subject}: {message}\n{fix}", format!("{level:?}").to_lowercase())
}
