//! The product on this kernel: it serves requests, probes backends at their VIPs, fails over without a broken connection,
//! and unloads completely.

use std::net::SocketAddr;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use lab::testbed::{Config, Lab, Topology};
use lab::traffic::{HTTP_PORT, KeptConnection, fetch};
use redirector_health::doctor::{self, TestMode};
use serde_json::Value;
use xtask::step;

/// Time limit for any expected event, on an emulated CPU too.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// A peer is suspected after 1.6 s. Emulated agents may send heartbeats late.
pub(crate) const HEARTBEATS: &str = "200ms x 8";
/// An emulated host responds late.
const PROBE: &str = "kind = \"http\"\ntarget = \"vip\"\ninterval = \"2s\"\ntimeout = \"2s\"";
/// Time for which a replying peer must not be suspected.
const OBSERVATION: Duration = Duration::from_secs(5);

#[test]
fn cluster_serves_fails_over_and_unloads() -> Result<()> {
    let topology = Topology { nodes: 2, backends: 1, ..Topology::for_test("kernel") };
    let mut config = Config { heartbeat: Some(HEARTBEATS.into()), ..Config::standard(&topology).with_holders() };
    // Tunnels need another BPF program on the backend, which takes time to verify.
    for pool in &mut config.pool {
        pool.mode = "l2".into();
        pool.probe = PROBE.parse()?;
    }
    let mut lab = Lab::up(&topology)?;
    lab.serve()?;
    lab.configure(&config)?;
    lab.route_vips_on_link()?;
    lab.start_agents()?;

    let targets = config.targets(HTTP_PORT);
    fetch_all(&lab, &targets)?;
    ensure_counted(&lab, &["arp-reply-sent", "nd-reply-sent", "served"])?;

    wait_until("all probes reach the VIPs", || {
        let paths: Vec<Value> = lab.paths("n1")?;
        Ok(!paths.is_empty() && paths.iter().all(|path| path["health"]["probe"]["succeeded"].as_u64() > Some(0)))
    })?;

    let survivor = fail_over(&lab, &targets)?;
    unload(&lab, survivor)?;
    lab.down()
}

#[test]
fn doctor_finds_all_features() -> Result<()> {
    let features = doctor::gather(None, TestMode::Look)?.host.kernel_features;
    ensure!(features.iter().all(|feature| feature.is_present == Some(true)), "{features:?}");
    Ok(())
}

/// Kills the holder of a VIP under open connections. Returns the other node.
fn fail_over(lab: &Lab, targets: &[SocketAddr]) -> Result<&'static str> {
    let open = |number| KeptConnection::open(targets, number, WAIT_TIMEOUT);
    let connections = lab.client().run(|| (0..2 * targets.len()).map(open).collect::<Result<Vec<_>>>())??;
    let holder = lab.holder(targets[0].ip())?;
    let survivor = if holder == "n1" { "n2" } else { "n1" };

    let until = Instant::now() + OBSERVATION;
    while Instant::now() < until {
        ensure!(sees_alive(lab, survivor, &holder)?, "{survivor} suspects {holder}, which replies");
        thread::sleep(Duration::from_millis(500));
    }
    lab.kill(&holder)?;
    wait_until("the dead node is suspected", || Ok(!sees_alive(lab, survivor, &holder)?))?;

    for mut connection in connections {
        connection.send()?;
        connection.receive(WAIT_TIMEOUT)?;
    }
    Ok(survivor)
}

fn unload(lab: &Lab, node: &str) -> Result<()> {
    lab.process(&format!("{node}-agent"))?.stop()?;
    step::read(&mut lab.redirector(node, &["unload"])?)?;
    ensure!(!Path::new("/sys/fs/bpf").join(lab.host(node)?.namespace()).exists(), "pins remain");
    wait_until("no program is attached", || {
        let link = step::read(lab.host(node)?.command("ip").args(["link", "show", "dev", "eth0"]))?;
        Ok(!link.contains("xdp"))
    })
}

/// Sends one request to each target.
pub(crate) fn fetch_all(lab: &Lab, targets: &[SocketAddr]) -> Result<()> {
    for &target in targets {
        lab.client().run(|| fetch(target, "/", None, WAIT_TIMEOUT))?.with_context(|| format!("request to {target}"))?;
    }
    Ok(())
}

/// Checks that n1 or n2 has counted a packet with each of these reasons.
pub(crate) fn ensure_counted(lab: &Lab, reasons: &[&str]) -> Result<()> {
    let n1 = lab.packet_counters("n1")?;
    let n2 = lab.packet_counters("n2")?;
    for &reason in reasons {
        ensure!(n1.contains_key(reason) || n2.contains_key(reason), "no packet was {reason}: n1 {n1:?}, n2 {n2:?}");
    }
    Ok(())
}

fn sees_alive(lab: &Lab, node: &str, peer: &str) -> Result<bool> {
    Ok(lab.node_views(node)?.iter().any(|view| view.name == peer && view.alive))
}

pub(crate) fn wait_until(what: &str, mut holds: impl FnMut() -> Result<bool>) -> Result<()> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while !holds()? {
        ensure!(Instant::now() <= deadline, "timeout after {WAIT_TIMEOUT:?}, waiting until {what}");
        thread::sleep(Duration::from_millis(200));
    }
    Ok(())
}
