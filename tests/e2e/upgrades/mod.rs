//! Rolling upgrades under busy and idle connections. The tests in this file need no second build: their new binary is
//! the old one with another BPF object, or a script that fails after its check.

mod long;
mod protocol;
mod site;
mod stored;

use anyhow::{Result, ensure};
use lab::testbed::{Config, Topology};
use redirector_status::upgrade::{MemberStep, UpgradeState};
use site::{CRASH, HANG, Site, ensure_undisturbed, start_clients, upgrade_with};

use crate::harness::{all_service_kinds, output_text, wait_until};

#[test]
fn two_nodes_and_a_witness_are_upgraded_without_a_broken_connection() -> Result<()> {
    let topology = Topology { nodes: 2, ..Topology::for_test("upgrade") };
    let site = Site::up(&topology, Config { has_witness: true, ..all_service_kinds(&topology, &["l2"]) })?;

    let clients = start_clients(&site.cluster)?;
    let new = site.copy_of_old()?;
    let old_program = site.cluster.program("n1")?;
    site.install(&new)?;
    let output = site.upgrade("n1", &[])?;
    ensure!(output.contains("small share") && output.matches("is upgraded").count() == 3, "{output}");
    site.ensure_all_run(&new)?;
    ensure!(site.cluster.program("n1")? != old_program, "the XDP program of the old binary is still attached");
    site.cluster.ensure_prints("n2", &["upgrade", "finish"], "the cluster version stays")?;
    ensure_undisturbed(clients)
}

#[test]
fn single_node_returns_to_its_old_binary_and_keeps_its_connections() -> Result<()> {
    let topology = Topology { nodes: 1, ..Topology::for_test("goback") };
    let site = Site::up(&topology, all_service_kinds(&topology, &["ipip"]))?;

    let clients = start_clients(&site.cluster)?;
    site.ensure_caught(&protocol::binary_of_next(&site)?, &[], "cannot work together")?;
    site.ensure_caught(&site.script("crashes", &site.old, CRASH)?, &[], "has crashed")?;
    let status = output_text(&site.cluster.run("n1", &["status"])?);
    ensure!(status.contains("upgrade-stopped: n1") && status.contains("0 of 1 done; stopped"), "{status}");
    site.ensure_caught(&site.script("hangs", &site.old, HANG)?, &["--timeout", "1s"], "hangs")?;
    guard_is_killed(&site)?;
    upgrade_is_resumed_and_aborted(&site)?;
    ensure_undisturbed(clients)
}

/// The process manager then starts the installed binary, which was not kept.
fn guard_is_killed(site: &Site) -> Result<()> {
    site.install(&site.copy_of_old()?)?;
    site.start("n1", &upgrade_with(&["--watch", "1h"]))?;
    let trial = site.wait_for("n1", "the new binary serves", |status| {
        status.in_turn().is_some_and(|member| member.step == MemberStep::Serving)
    })?;
    site.cluster.lab.kill_agent("n1")?;
    wait_until("the agent on trial has ended with its guard", || Ok(site.status("n1").is_err()))?;
    site.cluster.lab.heal()?;
    // A new agent first sees older states, such as the end of the upgrade before.
    let status = site.wait_for("n1", "the upgrade ends", |status| status.id == trial.id && !status.is_active)?;
    ensure!(status.failure.as_ref().is_some_and(|failure| failure.contains("was restarted")), "{status:?}");
    site.ensure_runs("n1", &site.old)
}

fn upgrade_is_resumed_and_aborted(site: &Site) -> Result<()> {
    site.start("n1", &["upgrade", "resume"])?;
    site.wait_for_step("n1", MemberStep::Serving)?;
    site.cluster.ensure_fails("n1", &["upgrade", "finish"], "an upgrade is running")?;
    site.cluster.ensure_prints("n1", &["upgrade", "abort"], "aborted: 0 of 1")?;
    site.wait_for("n1", "the status has the abort", |status| status.state == UpgradeState::Aborted)?;
    site.ensure_runs("n1", &site.old)
}
