//! `trace` shows packets of the fast and the slow path, also after a restart of the agent.

use std::net::SocketAddr;

use anyhow::{Result, ensure};
use lab::testbed::VIPS4;
use lab::traffic::{HTTP_PORT, ask, fetch};
use serde_json::Value;

use crate::harness::{Cluster, REPLY_TIMEOUT, output_text, wait_until};

/// Port without a service, whose packets the slow path handles.
const UNUSED_PORT: u16 = 9;

/// Returns the reasons of all traced packets so far.
fn traced_reasons(cluster: &Cluster) -> Result<Vec<String>> {
    let log = cluster.log("n1-trace")?;
    // The last line may be incomplete.
    let decisions = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    Ok(decisions.filter_map(|decision| decision["reason"].as_str().map(str::to_owned)).collect())
}

/// Sends a packet for each of the two programs, and waits until both are traced.
fn wait_for_traces(cluster: &Cluster, vip: SocketAddr) -> Result<()> {
    let before = traced_reasons(cluster)?.len();
    cluster.lab.client().run(|| {
        // This gets no reply.
        let _ = ask((vip.ip(), UNUSED_PORT).into(), None, b"anybody?", REPLY_TIMEOUT / 10);
        fetch(vip, "/", None, REPLY_TIMEOUT)
    })??;
    wait_until("packets of both programs are traced", || {
        let reasons = traced_reasons(cluster)?.split_off(before);
        Ok(["served", "icmp-unreachable-sent"].iter().all(|reason| reasons.iter().any(|one| one == reason)))
    })
}

pub(super) fn trace_shows_both_paths_and_survives_agent_restart(cluster: &Cluster) -> Result<()> {
    cluster.lab.steer(VIPS4, &["n1"])?;
    let vip = cluster.config.targets(HTTP_PORT)[0];
    let trace = cluster.lab.spawn("n1", "trace", cluster.lab.redirector("n1", &["trace", "-o", "json"])?)?;
    let is_on = || Ok(cluster.maps("n1")?.node.get().trace != 0);
    wait_until("the trace is on", || {
        ensure!(trace.alive(), "the trace has ended: {}", trace.log_tail());
        is_on()
    })?;
    wait_for_traces(cluster, vip)?;

    cluster.lab.process("n1-agent")?.stop()?;
    cluster.lab.start_agent("n1")?;
    wait_until("the trace is on again", is_on)?;
    wait_for_traces(cluster, vip)?;

    // The agent may clear the flag for a moment.
    wait_until("a second trace is refused", || {
        let output = cluster.run("n1", &["trace", "--duration", "10ms"])?;
        Ok(!output.status.success() && output_text(&output).contains("another trace is running"))
    })?;
    trace.signal(libc::SIGHUP);
    wait_until("the trace ends and is off", || Ok(!trace.alive() && !is_on()?))?;

    let killed = cluster.lab.spawn("n1", "killed", cluster.lab.redirector("n1", &["trace"])?)?;
    wait_until("the next trace is on", is_on)?;
    killed.kill()?;
    cluster.run_ok("n1", &["trace", "--force", "--duration", "10ms"])?;
    trace_filters_and_counts(cluster, vip)
}

fn trace_filters_and_counts(cluster: &Cluster, vip: SocketAddr) -> Result<()> {
    let wanted = vip.to_string();
    let command = cluster.lab.redirector("n1", &["trace", "--vip", wanted.as_str(), "--count", "20", "-o", "json"])?;
    let trace = cluster.lab.spawn("n1", "filtered", command)?;
    wait_until("the trace has ended by itself", || {
        for target in cluster.config.targets(HTTP_PORT) {
            cluster.lab.client().run(|| fetch(target, "/", None, REPLY_TIMEOUT))??;
        }
        Ok(!trace.alive())
    })?;
    let log = cluster.log("n1-filtered")?;
    let decisions: Vec<Value> = log.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
    let is_wanted = |decision: &Value| decision["vip"].as_str() == Some(wanted.as_str());
    ensure!(decisions.len() == 20 && decisions.iter().all(is_wanted), "{log}");
    Ok(())
}
