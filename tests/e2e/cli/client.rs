//! `why`, `trace` and `get flows` find a client by its address, from a node that its packets do not reach.

use std::fs;
use std::net::SocketAddr;

use anyhow::{Context as _, Result, ensure};
use lab::testbed::{vip4, vip6};
use lab::traffic::{HTTP_PORT, KeptConnection, fetch};
use redirector::api::view::{Flow, Vip};
use redirector::api::why::{ClientReport, Explanation};
use serde_json::Value;

use crate::harness::{Cluster, REPLY_TIMEOUT, output_text, wait_until};

/// Length of the header of a pcap file.
const PCAP_HEADER: u64 = 24;

pub(super) fn client_is_found_from_any_node(cluster: &Cluster) -> Result<()> {
    cluster.steer_to(&["n1"])?;
    for (stateless, stateful) in [(vip4(1).into(), vip4(2).into()), (vip6(1).into(), vip6(2).into())] {
        flows_are_listed_once_and_explained(cluster, SocketAddr::new(stateful, HTTP_PORT))?;
        peer_is_traced(cluster, SocketAddr::new(stateless, HTTP_PORT))?;
    }

    let holder = cluster.lab.holder(vip4(1).into())?;
    for node in cluster.lab.nodes() {
        let vips: Vec<Vip> = cluster.lab.ask(&node, &["get", "vips"])?;
        ensure!(vips[0].held_by == [holder.clone()], "{holder} holds it, but {node} shows {:?}", vips[0]);
    }
    Ok(())
}

fn flows_are_listed_once_and_explained(cluster: &Cluster, target: SocketAddr) -> Result<()> {
    let mut connection = cluster.lab.client().run(|| KeptConnection::open(&[target], 0, REPLY_TIMEOUT))??;
    connection.send()?;
    connection.receive(REPLY_TIMEOUT)?;
    let client = connection.source.ip().to_string();
    let is_it = |flow: &&Flow| (flow.source, flow.destination) == (connection.source, target);

    wait_until("the flow has a copy, and is listed once", || {
        let flows: Vec<Flow> = cluster.lab.ask("n2", &["get", "flows", &client])?;
        ensure!(flows.iter().all(|flow| flow.source.ip() == connection.source.ip()), "{flows:#?}");
        let listed: Vec<&Flow> = flows.iter().filter(is_it).collect();
        ensure!(listed.len() == 1 && listed[0].backend == connection.backend, "{flows:#?}");
        Ok(listed[0].nodes.len() == 2)
    })?;

    let report: ClientReport = cluster.lab.ask("n2", &["why", &client])?;
    let is_served = report.services.len() == 4 && report.services.iter().all(|service| service.failure.is_none());
    ensure!(
        is_served && report.flows.iter().any(|flow| is_it(&flow)) && report.missing_nodes.is_empty(),
        "{report:#?}"
    );
    let one_flow = ["why", "tcp", &connection.source.to_string(), &target.to_string()];
    let why: Explanation = cluster.lab.ask("n2", &one_flow)?;
    ensure!(why.flow.is_some() && why.backend.as_ref() == Some(&connection.backend), "{why:#?}");
    println!("{}{}", cluster.run_ok("n2", &["why", &client])?, cluster.run_ok("n2", &one_flow)?);
    cluster.ensure_prints("n2", &["why", &client, &SocketAddr::new(target.ip(), 9).to_string()], "cannot reach")
}

/// n1 serves a stateless service itself, so n2 sees none of these packets.
fn peer_is_traced(cluster: &Cluster, target: SocketAddr) -> Result<()> {
    let client = lab::testbed::client_addresses(target.ip())[0];
    let label = if client.is_ipv4() { "client4" } else { "client6" };
    let pcap = cluster.lab.directory().join(format!("{label}.pcap"));
    let args = ["trace", &client.to_string(), "--count", "3", "--pcap", &pcap.to_string_lossy(), "-o", "json"];
    let trace = cluster.lab.spawn("n2", label, cluster.lab.redirector("n2", &args)?)?;
    wait_until("the trace has ended by itself", || {
        cluster.lab.client().run(|| fetch(target, "/", Some(client), REPLY_TIMEOUT))??;
        Ok(!trace.alive())
    })?;

    let log = cluster.log(&format!("n2-{label}"))?;
    let decisions: Vec<Value> = log.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
    ensure!(decisions.len() == 3 && decisions.iter().any(|decision| decision["node"] == "n1"), "{log}");
    ensure!(fs::metadata(&pcap)?.len() > PCAP_HEADER, "no packet of n1 was written");
    ensure!(cluster.maps("n1")?.node.get().trace == 0, "n1 is still traced");
    Ok(())
}

pub(super) fn node_without_a_response_is_named(cluster: &Cluster) -> Result<()> {
    let agent = cluster.lab.process("n2-agent")?;
    agent.signal(libc::SIGSTOP);
    let lines = ["why 198.51.100.7", "get flows 198.51.100.7", "trace 198.51.100.7 --duration 10ms"];
    let outputs = lines.map(|line| cluster.run("n1", &line.split(' ').collect::<Vec<_>>()));
    agent.signal(libc::SIGCONT);

    for (line, output) in lines.iter().zip(outputs) {
        let output = output?;
        let text = output_text(&output);
        let warning =
            text.lines().find(|line| line.starts_with("warning:")).with_context(|| format!("{line}: {text}"))?;
        ensure!(output.status.success() && warning.contains("n2"), "{line}: {text}");
        println!("{text}");
    }
    Ok(())
}
