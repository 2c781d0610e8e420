//! Hot standby: `supervise --group` on two nodes with a witness.

mod applications;
mod checkpoints;
mod copies;
mod example;
mod failures;
mod files;
mod long;

use std::process::Output;

use anyhow::{Result, ensure};
use lab::testbed::{GroupOptions, GroupSite};
use xtask::step;

use crate::harness::examples::with_logs;
use crate::harness::{output_text, wait_until};

const BOTH: [&str; 2] = ["n1", "n2"];

/// Runs a test in a new lab.
pub(crate) fn with_site(name: &str, options: GroupOptions, test: impl FnOnce(&GroupSite) -> Result<()>) -> Result<()> {
    let site = GroupSite::up(name, options)?;
    with_logs(&site.lab, test(&site))
}

fn run(site: &GroupSite, node: &str, args: &[&str]) -> Result<Output> {
    Ok(site.lab.redirector(node, args)?.output()?)
}

fn run_ok(site: &GroupSite, node: &str, args: &[&str]) -> Result<String> {
    let output = run(site, node, args)?;
    ensure!(output.status.success(), "{args:?} on {node}: {}", output_text(&output));
    Ok(output_text(&output))
}

fn nft(site: &GroupSite, host: &str, commands: &str) -> Result<String> {
    step::read(site.lab.host(host)?.command("nft").arg(commands))
}

/// Waits until `status` on a node fails, and has these words.
fn wait_for_problem(site: &GroupSite, node: &str, words: &[&str]) -> Result<()> {
    wait_until(&format!("`status` says {words:?}"), || {
        let output = run(site, node, &["status", "-o", "wide"])?;
        let text = output_text(&output).split_whitespace().collect::<Vec<_>>().join(" ");
        Ok(!output.status.success() && words.iter().all(|word| text.contains(word)))
    })
}

/// Ends a supervisor in order, so that it unmounts and stores its checksums. `Process::stop` would kill a slow one.
fn stop(site: &GroupSite, node: &str) -> Result<()> {
    let supervisor = site.supervisor(node)?;
    supervisor.signal(libc::SIGTERM);
    wait_until("the supervisor ends", || Ok(!supervisor.alive()))
}

/// Ends all faults, and starts the supervisors that have ended. Returns the active node and its token.
fn heal(site: &GroupSite, start: impl Fn(&str) -> Result<()>) -> Result<(String, u64)> {
    site.lab.heal()?;
    for node in BOTH {
        if !site.supervisor(node).is_ok_and(|supervisor| supervisor.alive()) {
            start(node)?;
        }
    }
    site.wait_until_redundant()
}
