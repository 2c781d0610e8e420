//! Nodes that cannot apply a version: commands name them, do not wait for dead ones, and the nodes catch up.

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use lab::testbed::{Config, Topology};
use redirector::api::view::ProblemKind;

use crate::harness::backends::backends;
use crate::harness::views::{paths, wait_for_problem, wait_until_node_sees};
use crate::harness::{Cluster, output_text, wait_until};

/// Exit status of `apply` if a committed version is not applied on all live nodes.
const NOT_APPLIED: Option<i32> = Some(3);

#[test]
fn nodes_that_miss_a_version_are_named_and_catch_up() -> Result<()> {
    let topology = Topology { backends: 2, ..Topology::for_test("lagging") };
    let mut cluster = Cluster::without_agents(&topology, Config::standard(&topology))?;
    cluster.lab.give_disk("n2")?;
    cluster.lab.start_agents()?;
    probe_of_a_vip_without_tun_is_reported_until_it_starts(&mut cluster)?;
    let leader = cluster.lab.leader()?;
    let away = if leader == "n3" { "n2" } else { "n3" };
    changes_do_not_wait_for_a_dead_agent(&cluster, &leader, away)?;
    returning_agent_has_the_same_history(&cluster, &leader, away)?;
    node_with_a_full_disk_is_named(&cluster)?;
    change_does_not_wait_for_a_dead_node(&cluster)
}

fn has_weight(cluster: &Cluster, node: &str, weight: u32) -> Result<bool> {
    Ok(cluster.run_ok(node, &["get", "config"])?.contains(&format!("weight = {weight}")))
}

/// Commits a weight that some node cannot apply. Returns the command's output.
fn set_weight_partly(cluster: &Cluster, node: &str, weight: u32) -> Result<String> {
    let output = cluster.run(node, &["set", "backend", "stateless4/b1", &format!("weight={weight}")])?;
    let text = output_text(&output);
    ensure!(output.status.code() == NOT_APPLIED && text.contains("committed: 1 change"), "{text}");
    Ok(text)
}

fn changes_do_not_wait_for_a_dead_agent(cluster: &Cluster, leader: &str, away: &str) -> Result<()> {
    cluster.lab.kill_agent(away)?;
    // The first change also waits for the heartbeats to show the death. A busy host may delay one of the three.
    let mut times = Vec::new();
    for weight in 5..=7 {
        let started = Instant::now();
        let text = set_weight_partly(cluster, leader, weight)?;
        times.push(started.elapsed());
        ensure!(text.contains(&format!("not applied everywhere:\n  {away}: its agent does not run")), "{text}");
    }
    times.sort();
    ensure!(times[1] < Duration::from_secs(2) && times[2] < Duration::from_secs(5), "the changes took {times:?}");
    Ok(())
}

fn returning_agent_has_the_same_history(cluster: &Cluster, leader: &str, away: &str) -> Result<()> {
    ensure!(cluster.run_ok(away, &["get", "history"])?.contains("VERSION"), "`get history` needs the agent");
    cluster.lab.start_agent(away)?;
    wait_until("the node has the last version", || has_weight(cluster, away, 7))?;
    cluster.lab.wait_until_healthy()?;

    let output = cluster.run_ok(away, &["rollback"])?;
    ensure!(output.contains("weight 7 -> 6") && has_weight(cluster, leader, 6)?, "{output}");
    let history = cluster.run_ok(leader, &["get", "history"])?;
    for change in ["weight 1 -> 5", "weight 5 -> 6", "weight 6 -> 7", "weight 7 -> 6"] {
        ensure!(history.contains(change), "`{change}` is not in: {history}");
    }
    for node in &cluster.lab.nodes() {
        let own = cluster.run_ok(node, &["get", "history"])?;
        ensure!(own == history, "{node} has another history than {leader}:\n{own}\n{history}");
    }
    Ok(())
}

fn node_with_a_full_disk_is_named(cluster: &Cluster) -> Result<()> {
    wait_until("n2 notices that its disk is full", || {
        // The agent frees some space at first: it replaces files.
        cluster.lab.fill("n2")?;
        Ok(cluster.run_ok("n2", &["get", "health"])?.contains("No space left"))
    })?;
    let text = set_weight_partly(cluster, "n1", 8)?;
    ensure!(text.contains("n2: ") && text.contains("data directory") && !text.contains("n3: "), "{text}");
    wait_until("n1 shows that n2 stays behind", || {
        let nodes = cluster.run_ok("n1", &["get", "nodes"])?;
        Ok(nodes.contains("n2 stays at version ") && !nodes.contains("\nredundant"))
    })?;
    cluster.lab.empty("n2")?;
    wait_until("n2 uses the version", || has_weight(cluster, "n2", 8))
}

fn change_does_not_wait_for_a_dead_node(cluster: &Cluster) -> Result<()> {
    cluster.lab.kill("n2")?;
    wait_until_node_sees(cluster, "n1", "n2 is dead", |nodes| !nodes["n2"].alive)?;
    let output = cluster.run_ok("n1", &["set", "backend", "stateful4/b1", "weight=99"])?;
    ensure!(output.contains("applied on all live nodes") && output.contains("n2 is down, and gets it"), "{output}");
    // The command returns when the weight is in use.
    let share = backends(cluster, "n1")?.into_iter().map(|backend| backend.share).fold(0.0, f64::max);
    ensure!(share > 95.0, "b1 still has {share} % of new flows");
    Ok(())
}

/// Starts the agent of a node again, in a mount namespace that hides `/dev/net/tun`. Returns its process id.
fn restart_without_tun(cluster: &Cluster, node: &str) -> Result<i32> {
    cluster.lab.kill_agent(node)?;
    let agent = cluster.lab.redirector(node, &["run"])?;
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", r#"mount -t tmpfs none /dev/net && exec "$@""#, "sh"]);
    command.arg(agent.get_program()).args(agent.get_args());
    let pid = cluster.lab.spawn(node, "agent", command)?.pid;
    cluster.wait_for_success(node, &["get", "health"])?;
    Ok(pid)
}

/// Runs a command in the mount namespace of a process.
fn run_in_mounts_of(pid: i32, args: &[&str]) -> Result<()> {
    let own = std::fs::read_link("/proc/self/ns/mnt")?;
    ensure!(std::fs::read_link(format!("/proc/{pid}/ns/mnt"))? != own, "the agent has the mounts of the host");
    let output = Command::new("nsenter").arg(format!("--mount=/proc/{pid}/ns/mnt")).args(args).output()?;
    ensure!(output.status.success(), "{args:?}: {}", output_text(&output));
    Ok(())
}

/// A step that fails after the maps are written is retried until it works.
fn probe_of_a_vip_without_tun_is_reported_until_it_starts(cluster: &mut Cluster) -> Result<()> {
    restart_without_tun(cluster, "n2")?;
    let file = cluster.file("n1");
    cluster.lab.wait_until_healthy()?;

    cluster.config.pool[0].probe = "kind = \"tcp\"\nport = 80\ntarget = \"vip\"".parse()?;
    cluster.lab.configure(&cluster.config)?;
    let output = cluster.run("n1", &["apply", &file])?;
    let text = output_text(&output);
    ensure!(output.status.code() == NOT_APPLIED && text.contains("n2: ") && text.contains("/dev/net/tun"), "{text}");
    ensure!(!text.contains("n3: "), "{text}");

    // `apply` has waited for longer than the agent waits between two attempts.
    let nodes = cluster.run_ok("n2", &["get", "nodes"])?;
    ensure!(nodes.contains("n2 stays at version ") && nodes.contains("/dev/net/tun"), "{nodes}");
    wait_for_problem(cluster, "n2", ProblemKind::ConfigNotApplied, "/dev/net/tun")?;
    let has_probes = || {
        let mut probes = paths(cluster, "n2")?.into_iter().filter_map(|path| path.health?.probe);
        Ok(probes.any(|probe| probe.succeeded + probe.failed > 0))
    };
    ensure!(!has_probes()?, "n2 probes without a device");

    let agent = restart_without_tun(cluster, "n2")?;
    cluster.wait_for_output("n2", &["get", "nodes"], "/dev/net/tun")?;

    run_in_mounts_of(agent, &["umount", "/dev/net"])?;
    wait_until("n2 probes the VIPs", has_probes)?;
    wait_until("n1 shows that n2 has the version", || {
        let nodes = cluster.run_ok("n1", &["get", "nodes"])?;
        Ok(!nodes.contains("stays at version") && nodes.contains("\nredundant"))
    })
}
