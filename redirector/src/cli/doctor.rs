//! `doctor`: settings of this host that break or slow down XDP forwarding, each with its fix.

use anyhow::{Context as _, Result, bail};
use redirector_config::{Config, DecapConfig};
use redirector_health::doctor;
use redirector_health::doctor::{Finding, Level, TestMode, backend};

use super::output::{Format, Output};
use super::target::{Node, require_capabilities};

#[derive(Debug, clap::Args)]
pub(super) struct Doctor {
    /// Check only this interface [default: those that this node uses; all, before it runs].
    interface: Option<String>,
    /// Test whether the driver supports native XDP: attach a program that passes all packets, for a moment. Many
    /// drivers reset their queues for it.
    #[arg(long = "test-attach")]
    attach: bool,
    #[command(flatten)]
    node: Node,
    #[command(flatten)]
    output: Output,
}

impl Doctor {
    pub(super) fn run(self) -> Result<()> {
        require_capabilities()?;
        let mode = if self.attach { TestMode::Try } else { TestMode::Look };
        let config = self.node.config_if_any()?;
        let mut facts = doctor::gather(self.interface.as_deref(), mode)?;
        if let Some(config) = &config {
            facts.host.heartbeat = config.liveness.heartbeat;
        }
        // `run` requires the measurement for heartbeats as fast as `extreme`.
        if let (Some(Config { node, .. }), Some(wakeups)) = (config, facts.host.wakeups) {
            let saved = doctor::latency_check::save(&node.data_dir, wakeups);
            saved.with_context(|| format!("cannot save the measured timer latency in {}", node.data_dir.display()))?;
        }
        report(&doctor::evaluate(&facts), &self.output)
    }
}

/// Checks this host as a backend and prints the findings.
pub(super) fn check_backend(settings: &DecapConfig) -> Result<()> {
    let mut findings: Vec<Finding> = Vec::new();
    for interface in &settings.interfaces {
        for finding in backend::evaluate(settings, &backend::gather(interface)?) {
            // Findings about the host as a whole are the same for each interface.
            if !findings.contains(&finding) {
                findings.push(finding);
            }
        }
    }
    report(&findings, &Output::default())
}

fn report(findings: &[Finding], output: &Output) -> Result<()> {
    match output.format() {
        Format::Table => findings.iter().for_each(print),
        _ => output.print(findings)?,
    }
    match findings.iter().filter(|finding| finding.level == Level::Error).count() {
        0 => Ok(()),
        1 => bail!("1 finding prevents this host from working"),
        many => bail!("{many} findings prevent this host from working"),
    }
}

fn print(finding: &Finding) {
    println!("{:<8} {}: {}", format!("{:?}", finding.level).to_lowercase(), finding.subject, finding.message);
    if let Some(fix) = &finding.fix {
        println!("         ↳ {fix}");
    }
}
