//! `trace` shows packets of the fast and the slow path, also after a restart of the agent.

use std::fs;
use std::net::SocketAddr;

use anyhow::{Result, ensure};
use lab::testbed::{Json, VIPS4};
use lab::traffic::{HTTP_PORT, ask, fetch};

use crate::harness::{Cluster, REPLY_TIMEOUT, wait_until};

/// Port without a service, whose packets the slow path handles.
const UNUSED_PORT: u16 = 9;

/// Returns the reasons of all traced packets so far.
fn traced_reasons(cluster: &Cluster) -> Result<Vec<String>> {
    let log = fs::read_to_string(cluster.lab.directory().join("n1-trace.log"))?;
    // The last line may be incomplete.
    let decisions = log.lines().filter_map(|line| serde_json::from_str::<Json>(line).ok());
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
    let is_on = || Ok(cluster.maps("n1")?.node.get(&0, 0)?.trace != 0);
    wait_until("the trace is on", || {
        ensure!(trace.alive(), "the trace has ended: {}", trace.log_tail());
        is_on()
    })?;
    wait_for_traces(cluster, vip)?;

    cluster.lab.process("n1-agent")?.stop()?;
    cluster.lab.start_agent("n1")?;
    wait_until("the trace is on again", is_on)?;
    wait_for_traces(cluster, vip)?;

    trace.signal(libc::SIGHUP);
    wait_until("the trace ends and is off", || Ok(!trace.alive() && !is_on()?))
}
