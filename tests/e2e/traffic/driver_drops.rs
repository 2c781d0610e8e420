//! Frames that a driver drops after XDP has sent them: `get stats` counts them, `status` names them, and
//! `doctor` shows the fix.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::testbed::{Config, Topology, VIPS4, binary};
use lab::traffic::{HTTP_PORT, fetch};
use redirector::api::view::ProblemKind;
use serde_json::Value;

use super::run_on_node;
use crate::harness::backends::has_state;
use crate::harness::views::problems;
use crate::harness::{Cluster, REPLY_TIMEOUT, output_text, wait_until};

/// Timeout for a request that should fail.
const LOSS_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns the numbers of served packets and of driver drops from `get stats`.
fn served_and_dropped(cluster: &Cluster) -> Result<(u64, u64)> {
    let stats: Value = cluster.lab.ask("n1", &["get", "stats"])?;
    let served = stats["reasons"]["served"].as_u64().context("no count of served packets")?;
    let dropped = stats["driver_drops"]["eth0"].as_u64().context("no count of driver drops on eth0")?;
    Ok((served, dropped))
}

fn gets_reply(cluster: &Cluster, vip: SocketAddr, timeout: Duration) -> Result<bool> {
    Ok(cluster.lab.client().run(|| fetch(vip, "/", None, timeout))?.is_ok())
}

#[test]
fn veth_drops_are_counted_and_fixed_by_the_command_of_doctor() -> Result<()> {
    let topology = Topology { nodes: 2, backends: 1, between: true, ..Topology::for_test("drops") };
    let cluster = Cluster::without_agents(&topology, Config::standard(&topology))?;
    // Heartbeats take another interface, so only clients notice the fault.
    cluster.lab.join_nodes_by_fabric_a()?;
    cluster.lab.start_agents()?;
    cluster.lab.steer(VIPS4, &["n1"])?;
    let vip = cluster.config.targets(HTTP_PORT)[0];
    ensure!(gets_reply(&cluster, vip, REPLY_TIMEOUT)?, "{vip} does not reply");
    let before = served_and_dropped(&cluster)?;
    ensure!(before.0 > 0, "nothing was served: {before:?}");

    // Set up the peer of the node's veth as outside a lab: without program, and with GRO off.
    cluster.lab.host("bridge")?.ip(&["link set dev n1 xdpdrv off"])?;
    ensure!(!gets_reply(&cluster, vip, LOSS_TIMEOUT)?, "no frame is lost");
    let lossy = served_and_dropped(&cluster)?;
    ensure!(lossy.0 > before.0 && lossy.1 > before.1, "{before:?}, then {lossy:?}");
    let table = cluster.run_ok("n1", &["get", "stats"])?;
    ensure!(table.contains("\ndriver-dropped") && table.contains("by the driver of eth0"), "{table}");
    drops_are_named_on_every_node(&cluster, vip)?;
    command_of_doctor_ends_the_drops(&cluster, vip)
}

fn drops_are_named_on_every_node(cluster: &Cluster, vip: SocketAddr) -> Result<()> {
    for node in cluster.lab.nodes() {
        wait_until(&format!("a request is lost, and {node} knows why"), || {
            let named = problems(cluster, &node, ProblemKind::DriverDrops)?;
            Ok(!gets_reply(cluster, vip, LOSS_TIMEOUT)? && named.iter().map(|problem| &problem.subject).eq(["n1"]))
        })?;
    }
    ensure!(has_state(cluster, "b1", "alive")?, "the backend is blamed");
    Ok(())
}

fn command_of_doctor_ends_the_drops(cluster: &Cluster, vip: SocketAddr) -> Result<()> {
    let doctor = cluster.lab.host("n1")?.command(binary()?).args(["doctor", "eth0", "-o", "json"]).output()?;
    let findings: Vec<Value> = serde_json::from_slice(&doctor.stdout).with_context(|| output_text(&doctor))?;
    let is_lost =
        |one: &&Value| one["message"].as_str().is_some_and(|message| message.starts_with("frames that XDP sends here"));
    let finding = findings.iter().find(is_lost).with_context(|| format!("not found: {findings:#?}"))?;
    ensure!(finding["level"] == "error", "{finding}");
    let command = finding["fix"].as_str().context("the finding has no fix")?;
    let output = run_on_node(cluster, command)?;

    ensure!(gets_reply(cluster, vip, REPLY_TIMEOUT)?, "`{command}` did not fix it: {output}");
    let fixed = served_and_dropped(cluster)?;
    ensure!(gets_reply(cluster, vip, REPLY_TIMEOUT)?, "{vip} does not reply any more");
    ensure!(served_and_dropped(cluster)?.1 == fixed.1, "frames are still lost");
    Ok(())
}
