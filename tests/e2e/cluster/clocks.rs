//! A wrong clock costs no member its certificate, and stops no rotation for good.

use std::fs;
use std::time::SystemTime;

use anyhow::{Context as _, Result, ensure};
use lab::testbed::Topology;
use redirector_transport::pki::Certificate;

use super::join::{WITNESS, blank_hosts, join, join_commands, path};
use crate::harness::consensus::consensus_status;
use crate::harness::views::wait_for_event;
use crate::harness::wall_clock::WallClock;
use crate::harness::{Cluster, wait_until};

const NODES: [&str; 2] = ["n1", "n2"];

/// Starts an agent with a wall clock of its own.
fn start_with_clock(cluster: &Cluster, node: &str) -> Result<WallClock> {
    let directory = cluster.lab.directory().join(format!("{node}-clock"));
    fs::create_dir(&directory)?;
    let (clock, library) = WallClock::build(&directory)?;
    cluster.lab.preload(&library)?;
    cluster.lab.start_agent(node)?;
    Ok(clock)
}

fn certificate(cluster: &Cluster, host: &str, file: &str) -> Result<Certificate> {
    Ok(Certificate::read(&path(cluster, host, file))?.remove(0))
}

fn wait_until_connected(cluster: &Cluster) -> Result<()> {
    NODES.into_iter().try_for_each(|node| {
        wait_until(&format!("{node} has a quorum with its peer"), || {
            let status = consensus_status(cluster, node)?;
            let members = status["members"].as_array().into_iter().flatten();
            let voters = members.filter(|member| member["raft_role"] == "voter" && member["is_connected"] == true);
            Ok(status["quorum"] == true && voters.count() == NODES.len())
        })
    })
}

#[test]
fn wrong_clock_costs_no_certificate_and_stops_no_rotation() -> Result<()> {
    let cluster = &blank_hosts(&Topology { nodes: 2, backends: 0, ..Topology::for_test("clocks") })?;
    cluster.run_ok("n1", &["init"])?;
    let first = start_with_clock(cluster, "n1")?;
    join(cluster, "n2")?;
    // Agents that start later get this clock.
    let second = start_with_clock(cluster, "n2")?;
    wait_until_connected(cluster)?;

    node_with_a_wrong_clock_signs_nothing(cluster, &second)?;
    rotation_ends_after_the_clocks_are_corrected(cluster, [&first, &second]).context("a CA from the future")?;

    // The whole cluster was off until its certificates had expired.
    NODES.into_iter().try_for_each(|node| cluster.lab.kill_agent(node).map(drop))?;
    second.jump(2)?;
    NODES.into_iter().try_for_each(|node| cluster.lab.start_agent(node).map(drop))?;
    wait_until_connected(cluster).context("expired certificates")?;

    // That was an error of the clocks.
    second.jump(0)?;
    cluster.restart_agent("n2")?;
    wait_until_connected(cluster).context("certificates from the future")?;
    cluster.ensure_prints("n1", &["pki", "rotate"], "the CA is replaced")?;
    ensure!(certificate(cluster, "n2", "ca.crt")?.is_valid_at(SystemTime::now()), "the CA keeps its wrong dates");
    Ok(())
}

fn node_with_a_wrong_clock_signs_nothing(cluster: &Cluster, clock: &WallClock) -> Result<()> {
    let files = || anyhow::Ok([certificate(cluster, "n2", "ca.crt")?, certificate(cluster, "n2", "node.crt")?]);
    let before = files()?;
    let token = cluster.run_ok("n2", &["pki", "token", "--witness"])?;
    for years in [1, -1] {
        clock.jump(years)?;
        cluster.ensure_fails("n2", &["pki", "rotate"], "clock differs from that of n1")?;
        cluster.ensure_fails("n1", &["pki", "rotate"], "clock differs from that of n2")?;
        cluster.ensure_fails(WITNESS, &join_commands(&token)[0], "clocks")?;
    }

    // A start checks at once whether the certificate is due.
    clock.jump(1)?;
    cluster.restart_agent("n2")?;
    wait_for_event(cluster, "n2", "cannot renew the certificate")?;
    clock.jump(0)?;
    wait_until_connected(cluster)?;
    ensure!(files()? == before, "a wrong clock has made a certificate");
    Ok(())
}

/// No member can tell that the time is wrong if all agree on it.
fn rotation_ends_after_the_clocks_are_corrected(cluster: &Cluster, clocks: [&WallClock; 2]) -> Result<()> {
    clocks.iter().try_for_each(|clock| clock.jump(1))?;
    cluster.ensure_fails("n1", &["pki", "rotate", "--wait", "0s"], "the cluster continues")?;
    clocks.iter().try_for_each(|clock| clock.jump(0))?;
    wait_until("the rotation has ended", || Ok(consensus_status(cluster, "n1")?["rotates_keys"] == false))?;

    let now = SystemTime::now();
    ensure!(certificate(cluster, "n2", "ca.crt")?.not_before > now, "the CA is not from the future");
    for node in NODES {
        ensure!(certificate(cluster, node, "node.crt")?.is_valid_at(now), "{node} cannot use its certificate");
    }
    join(cluster, WITNESS)?;
    cluster.run_ok("n1", &["remove", "member", "n9"]).map(drop)
}
