//! `unload --forget`: lets a host start over. Its state is moved aside, not deleted, in case this is the wrong host.

use anyhow::{Context as _, Result, ensure};
use redirector_agent::data_dir;

use super::files::NodeFiles;
use super::service;
use crate::cli::agent::NodeAgent;
use crate::cli::outcome::Outcome;
use crate::cli::run::detach;
use crate::cli::target::NodeArgs;

/// Leaves the host as it was before its first `load`, `init` or `join`.
pub(in crate::cli) fn forget(node: &NodeArgs, outcome: &mut Outcome) -> Result<()> {
    let mut files = NodeFiles::read(node.path())?;
    forget_data(&files, outcome)?;
    outcome.changed |= files.leave_cluster()?;
    println!("this host has no state now: `redirector load`, `init` or `join` starts over");
    Ok(())
}

/// Unloads the data plane if there is one, and sets the agent's data aside.
pub(super) fn forget_data(files: &NodeFiles, outcome: &mut Outcome) -> Result<()> {
    let agent = NodeAgent { settings: files.node()? };
    ensure!(!service::is_running(&agent), "nothing was changed: the agent or witness runs, so stop it first");
    let node = agent.settings;
    outcome.changed |= detach(&node.pin_dir, Some(&node))?;
    let data = &node.data_dir;
    if let Some(aside) = data_dir::set_aside(data).with_context(|| format!("cannot empty {}", data.display()))? {
        outcome.changed = true;
        println!("the saved configuration and all other state are set aside in {}", aside.display());
    }
    Ok(())
}
