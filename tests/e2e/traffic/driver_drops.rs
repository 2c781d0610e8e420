//! Frames that a driver drops after XDP has sent them: `get stats` counts them, and `doctor` shows the fix.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::testbed::{Config, Json, Topology, binary};
use lab::traffic::{HTTP_PORT, fetch};

use crate::harness::{Cluster, REPLY_TIMEOUT, output_text};

/// Timeout for a request that should fail.
const LOSS_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns the numbers of served packets and of driver drops from `get stats`.
fn served_and_dropped(cluster: &Cluster) -> Result<(u64, u64)> {
    let stats: Json = cluster.lab.ask("n1", &["get", "stats"])?;
    let served = stats["reasons"]["served"].as_u64().context("no count of served packets")?;
    let dropped = stats["driver_drops"]["eth0"].as_u64().context("no count of driver drops on eth0")?;
    Ok((served, dropped))
}

fn gets_reply(cluster: &Cluster, vip: SocketAddr, timeout: Duration) -> Result<bool> {
    Ok(cluster.lab.client().run(|| fetch(vip, "/", None, timeout))?.is_ok())
}

#[test]
fn veth_drops_are_counted_and_fixed_by_the_command_of_doctor() -> Result<()> {
    let topology = Topology { nodes: 1, backends: 1, ..Topology::for_test("drops") };
    let cluster = Cluster::up(&topology, Config::standard(&topology))?;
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
    ensure!(table.lines().any(|line| line.starts_with("driver-dropped") && line.contains("eth0")), "{table}");

    let doctor = cluster.lab.host("n1")?.command(binary()?).args(["doctor", "eth0", "-o", "json"]).output()?;
    let findings: Vec<Json> = serde_json::from_slice(&doctor.stdout).with_context(|| output_text(&doctor))?;
    let is_lost =
        |one: &&Json| one["message"].as_str().is_some_and(|message| message.starts_with("frames that XDP sends here"));
    let finding = findings.iter().find(is_lost).with_context(|| format!("not found: {findings:#?}"))?;
    ensure!(finding["level"] == "error", "{finding}");
    let command = finding["fix"].as_str().context("the finding has no fix")?;
    let program = binary()?;
    let directory = Path::new(&program).parent().context("the program is in no directory")?.display().to_string();
    let path = format!("{directory}:{}", std::env::var("PATH")?);
    let output = cluster.lab.host("n1")?.command("sh").args(["-c", command]).env("PATH", path).output()?;
    ensure!(output.status.success(), "`{command}`: {}", output_text(&output));

    ensure!(gets_reply(&cluster, vip, REPLY_TIMEOUT)?, "`{command}` did not fix it: {}", output_text(&output));
    let fixed = served_and_dropped(&cluster)?;
    ensure!(gets_reply(&cluster, vip, REPLY_TIMEOUT)?, "{vip} does not reply any more");
    ensure!(served_and_dropped(&cluster)?.1 == fixed.1, "frames are still lost");
    Ok(())
}
