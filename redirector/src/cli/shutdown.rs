//! `at-shutdown`, `at-boot`: `redirector-shutdown.service` drains a node before its host shuts down, and undrains it
//! after the next boot.

use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result};
use redirector_agent::history::note_data_plane;
use redirector_dataplane::program::load;

use super::drain::wait_until_drained;
use super::target::NodeArgs;
use crate::supervise::node_drain::DrainClient;

/// Longest time by which the drain delays a shutdown. A UPS may be running out.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Name of the file in the data directory that remembers the drain across the boot.
const MARKER: &str = "shutdown.drains";

pub(super) fn at_shutdown(node: &NodeArgs) -> Result<()> {
    let agent = node.agent()?;
    // The data plane may have forwarded without its agent until now. Record that, or it would count as downtime.
    if load::directory(&agent.settings.pin_dir).exists() {
        note_data_plane(&agent.settings.data_dir);
    }
    if !agent.consensus()?.quorum {
        println!("{} is not drained, since it has no quorum", agent.settings.name);
        return Ok(());
    }
    if let Err(error) = DrainClient::new(&agent.settings, MARKER).start() {
        // The agent does not drain the last node that serves. That must not fail the systemd unit.
        println!("{} is not drained: {error:#}", agent.settings.name);
        return Ok(());
    }
    wait_until_drained(&agent, agent.settings.id, &agent.settings.name, DRAIN_TIMEOUT).context("the shutdown continues")
}

pub(super) fn at_boot(node: &NodeArgs) -> Result<()> {
    let agent = node.agent()?;
    let mut drain = DrainClient::new(&agent.settings, MARKER);
    let mut last_error = String::new();
    // After a shutdown of the whole site, the quorum may come hours later.
    while let Err(error) = drain.end() {
        let error = format!("{error:#}");
        if error != last_error {
            println!("{} is still drained, retrying: {error}", agent.settings.name);
            last_error = error;
        }
        thread::sleep(RETRY_INTERVAL);
    }
    Ok(())
}
