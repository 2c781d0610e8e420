//! Starts the agent or witness by systemd, and waits for it.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use redirector_transport::pki::MemberRole;

use crate::api::{ClientError, Version};
use crate::cli::agent::NodeAgent;
use crate::cli::config_link::CONFIG;
use crate::cli::outcome::Outcome;
use crate::cli::target::NodeArgs;
use crate::cli::wait::poll;

/// How long an agent may take to start and join. A slow host needs half a minute to verify the BPF programs.
const READY_TIMEOUT: Duration = Duration::from_secs(120);

/// After this time, a command says what it waits for.
const SILENT_TIME: Duration = Duration::from_secs(10);

/// Returns whether an agent responds.
pub(super) fn is_running(agent: &NodeAgent) -> bool {
    agent.quick_client().status::<Version>().is_ok()
}

/// Returns whether the agent is a member of a cluster that accepts it.
pub(super) fn is_member(agent: &NodeAgent) -> bool {
    let Ok(consensus) = agent.consensus() else { return false };
    consensus.refused_by.is_empty() && consensus.members.iter().any(|member| member.node == agent.settings.id)
}

/// Lets a running agent start again with its new files.
pub(super) fn restart(agent: &NodeAgent, outcome: &mut Outcome) -> Result<()> {
    outcome.changed = true;
    println!("restarting the agent; forwarding continues");
    match agent.client().post("/internal/restart") {
        // The agent may restart before it has sent its response.
        Ok(_) | Err(ClientError::NoResponse(_)) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Enables the unit, and starts it unless an agent runs. Without a unit, prints what to type. Returns whether an agent runs.
pub(super) fn start(node: &NodeArgs, role: MemberRole, outcome: &mut Outcome) -> Result<bool> {
    let (unit, command) = match role {
        MemberRole::Node => ("redirector.service", "run"),
        MemberRole::Witness => ("redirector-witness.service", "run --witness"),
    };
    let was_running = is_running(&node.agent()?);
    let is_default = node.path() == Path::new(CONFIG);
    // sd_booted(3) looks for this directory too.
    let has_unit = is_default && Path::new("/run/systemd/system").is_dir() && systemctl("cat", unit).is_ok();
    if has_unit {
        outcome.changed |= systemctl("is-enabled", unit).is_err();
        systemctl("enable", unit)?;
    }
    if has_unit && !was_running {
        systemctl("start", unit).with_context(|| format!("{unit} does not start: `journalctl -u {unit}` says why"))?;
        outcome.changed = true;
        println!("started {unit}");
    } else if !was_running {
        println!("start the agent:\n  redirector {command}{}", node.flag());
    }
    Ok(has_unit || was_running)
}

pub(in crate::cli) fn systemctl(action: &str, unit: &str) -> Result<()> {
    let output = Command::new("systemctl").args([action, unit]).output().context("cannot run `systemctl`")?;
    ensure!(output.status.success(), "`systemctl {action} {unit}`: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}

/// Waits until `check` returns a value. `what` says what is wrong until then.
pub(super) fn wait<T>(what: &str, check: impl Fn() -> Option<T>) -> Result<T> {
    if let Some(value) = poll(SILENT_TIME, || Ok(check()))? {
        return Ok(value);
    }
    eprintln!("still waiting: {what}; `redirector status` says why");
    poll(READY_TIMEOUT - SILENT_TIME, || Ok(check()))?
        .with_context(|| format!("{what} after {READY_TIMEOUT:?}: `redirector status` and the agent's log say why"))
}
