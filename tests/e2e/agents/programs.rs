//! The kernel verifies each BPF program once, when a configuration first needs it.

use std::time::Duration;

use anyhow::{Result, ensure};
use lab::testbed::{Config, Topology, binary};

use crate::harness::programs::{copy_with_invalid_program, pinned_programs};
use crate::harness::requests::ensure_served;
use crate::harness::views::{committed_state, nodes, slots_by_owner};
use crate::harness::{Cluster, ensure_for, wait_until};

/// Fast path, slow path, transmission and timer.
const DSR_PROGRAMS: usize = 4;
const SET_SCHEDULER: [&str; 4] = ["set", "service", "stateful4", "scheduler=round-robin"];

#[test]
fn programs_load_once_and_a_rejected_one_fails_only_its_change() -> Result<()> {
    let topology = Topology { backends: 1, ..Topology::for_test("programs").with_fast_planner() };
    let cluster = Cluster::without_agents(&topology, Config::standard(&topology))?;
    let invalid = cluster.lab.directory().join("redirector-invalid");
    copy_with_invalid_program(&binary()?, &invalid, "redirector_schedule")?;
    cluster.lab.install("n2", &invalid)?;

    agent_adopts_the_programs_of_load(&cluster)?;
    rejected_program_fails_the_change(&cluster)?;
    node_that_cannot_catch_up_takes_no_traffic(&cluster)?;
    another_object_replaces_all_programs(&cluster)?;
    rebooted_node_loads_the_program_of_a_former_scheduler(&cluster)?;

    for node in cluster.lab.nodes() {
        let programs = pinned_programs(&cluster, &node)?;
        ensure!(programs.len() == DSR_PROGRAMS + 1, "{node} has {programs:?}");
    }
    ensure_served(&cluster)
}

fn agent_adopts_the_programs_of_load(cluster: &Cluster) -> Result<()> {
    cluster.run_ok("n1", &["load"])?;
    let loaded = pinned_programs(cluster, "n1")?;
    ensure!(loaded.len() == DSR_PROGRAMS, "{loaded:?}");
    cluster.lab.start_agents()?;
    ensure!(pinned_programs(cluster, "n1")? == loaded, "the agent has loaded programs again");
    Ok(())
}

/// Only the kernel of n2 rejects it, whichever node is asked.
fn rejected_program_fails_the_change(cluster: &Cluster) -> Result<()> {
    for node in cluster.lab.nodes() {
        cluster.ensure_fails(&node, &SET_SCHEDULER, "rejects the BPF program `redirector_schedule`")?;
        ensure!(!cluster.run_ok(&node, &["get", "config"])?.contains("round-robin"), "the change was committed");
    }
    ensure_served(cluster)
}

fn node_that_cannot_catch_up_takes_no_traffic(cluster: &Cluster) -> Result<()> {
    let wait_for_state =
        |state| wait_until(&format!("n2 is {state}"), || Ok(committed_state(&nodes(cluster, "n1")?, "n2") == state));
    cluster.lab.kill("n2")?;
    wait_for_state("down")?;
    cluster.run_ok("n1", &SET_SCHEDULER)?;
    cluster.lab.heal()?;
    wait_for_state("up")?;
    ensure_for(Duration::from_secs(3), || {
        let slots = slots_by_owner(cluster, "n1")?;
        ensure!(slots.get("n2").is_none_or(|count| *count == 0), "n2 serves by its old configuration: {slots:?}");
        Ok(())
    })
}

fn another_object_replaces_all_programs(cluster: &Cluster) -> Result<()> {
    let before = pinned_programs(cluster, "n2")?;
    cluster.lab.install("n2", &binary()?)?;
    cluster.restart_agent("n2")?;

    let after = pinned_programs(cluster, "n2")?;
    ensure!(before.keys().all(|pin| !after.contains_key(pin)), "old programs are still pinned: {after:?}");
    let attached = cluster.program("n2")?;
    ensure!(after.values().any(|id| Some(*id) == attached), "an old program is still attached");
    cluster.lab.wait_until_healthy()
}

/// A service stays scheduled for a while after it has lost its scheduler, which the configuration does not show.
fn rebooted_node_loads_the_program_of_a_former_scheduler(cluster: &Cluster) -> Result<()> {
    cluster.run_ok("n1", &["set", "service", "stateful4", "scheduler=hash"])?;
    cluster.lab.kill("n2")?;
    cluster.lab.heal()?;
    cluster.lab.wait_until_healthy()?;
    let programs = pinned_programs(cluster, "n2")?;
    ensure!(programs.keys().any(|pin| pin.ends_with("redirector_schedule")), "n2 has only {programs:?}");
    Ok(())
}
