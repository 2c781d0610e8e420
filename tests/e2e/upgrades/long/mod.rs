//! Rolling upgrades between two real builds that differ in map layout and cluster version.

mod build;

use std::net::SocketAddr;

use anyhow::{Context as _, Result, ensure};
use lab::testbed::{Topology, vip4};
use lab::traffic::HTTP_PORT;
use redirector_policy::version::MAP_LAYOUT;
use redirector_status::upgrade::{MemberStep, UpgradeState};

use super::site::{CRASH, HANG, Site, ensure_undisturbed, start_clients, upgrade_with};
use crate::harness::consensus::consensus_status;
use crate::harness::examples::{SiteFiles, start_nginx};
use crate::harness::traffic::Idle;
use crate::harness::{all_service_kinds, wait_until};

fn three_nodes(name: &str) -> Result<Site> {
    let topology = Topology::for_test(name).with_fast_planner();
    Site::up(&topology, all_service_kinds(&topology, &["ipip"]))
}

/// Checks that each node has the maps of this layout, and no others.
fn ensure_layout(site: &Site, layout: u32) -> Result<()> {
    for node in site.cluster.lab.nodes() {
        let pins = site.cluster.pins(&node)?;
        let found: Vec<_> = pins.read_dir()?.map(|entry| Ok(entry?.file_name())).collect::<Result<_>>()?;
        ensure!(found == [format!("v{layout}").as_str()], "{node} has {found:?}");
    }
    Ok(())
}

#[test]
fn cluster_goes_to_the_next_release_and_back() -> Result<()> {
    let next = build::next_release()?;
    let site = three_nodes("upback")?;

    let clients = start_clients(&site.cluster)?;
    site.install(&next)?;
    let output = site.upgrade("n1", &[])?;
    ensure!(output.contains("`redirector upgrade finish` raises"), "{output}");
    site.ensure_all_run(&next)?;
    ensure_layout(&site, MAP_LAYOUT + 1)?;

    let output = site.upgrade("n2", &["--binary", &site.old.display().to_string()])?;
    ensure!(!output.contains("finish"), "{output}");
    site.ensure_all_run(&site.old)?;
    ensure_layout(&site, MAP_LAYOUT)?;
    ensure_undisturbed(clients)
}

#[test]
fn upgrade_outlives_the_leader_on_which_it_was_started_and_is_finished() -> Result<()> {
    let next = build::next_release()?;
    let site = three_nodes("updeath")?;

    let lab = &site.cluster.lab;
    let clients = start_clients(&site.cluster)?;
    let leader = lab.leader()?;
    site.install(&next)?;
    site.start(&leader, &upgrade_with(&["--watch", "3s"]))?;
    let first = site.wait_for_step(&leader, MemberStep::Watching)?;
    lab.kill(&leader)?;
    let other = lab.nodes().into_iter().find(|node| ![&leader, &first].contains(&node)).context("no third node")?;
    site.wait_for(&other, "the next turn waits for the dead node", |status| {
        status.done() == 1 && status.waits_for.as_ref().is_some_and(|reason| reason.starts_with(&leader))
    })?;
    site.ensure_runs(&other, &site.old)?;
    lab.heal()?;
    println!("{}", site.cluster.run_ok(&other, &["upgrade", "follow"])?);
    lab.nodes().iter().try_for_each(|node| site.ensure_runs(node, &next))?;

    let before = consensus_status(&site.cluster, &other)?["cluster_version"].as_u64().context("no version")?;
    println!("{}", site.cluster.run_ok(&other, &["upgrade", "finish"])?);
    wait_until("the cluster version has risen", || {
        Ok(consensus_status(&site.cluster, &other)?["cluster_version"].as_u64() == Some(before + 1))
    })?;
    site.install(&site.old)?;
    site.cluster.ensure_fails(&other, &["upgrade"], "supports only")?;
    ensure_undisturbed(clients)
}

#[test]
fn each_bad_binary_is_caught_at_the_first_node() -> Result<()> {
    let next = build::next_release()?;
    let site = three_nodes("upbad")?;

    let lab = &site.cluster.lab;
    let clients = start_clients(&site.cluster)?;
    site.ensure_caught(&site.script("crashes", &next, CRASH)?, &[], "has crashed")?;
    site.ensure_caught(&site.script("hangs", &next, HANG)?, &["--timeout", "5s"], "hangs")?;
    site.ensure_caught(&build::dropping(&next, lab.directory())?, &[], "test packets")?;
    ensure_layout(&site, MAP_LAYOUT)?;

    // The node whose turn it is loses its power. It boots with the new binary installed.
    site.install(&next)?;
    site.start("n1", &upgrade_with(&["--watch", "1h"]))?;
    let victim = site.wait_for_step("n1", MemberStep::Watching)?;
    lab.kill(&victim)?;
    lab.heal()?;
    let status = site.wait_for_end(&victim)?;
    ensure!(status.state == UpgradeState::Stopped && status.stopped_at.as_ref() == Some(&victim), "{status:?}");
    site.ensure_runs(&victim, &site.old)?;
    site.install(&site.old)?;
    lab.wait_for_voters()?;
    ensure_undisturbed(clients)
}

#[test]
fn single_node_changes_its_map_layout_only_by_force() -> Result<()> {
    let next = build::next_release()?;
    let topology = Topology { nodes: 1, ..Topology::for_test("upalone") };
    let site = Site::up(&topology, all_service_kinds(&topology, &["l2"]))?;

    site.ensure_caught(&next, &[], "this is the only node")?;
    site.upgrade("n1", &["--force"])?;
    site.ensure_all_run(&next)?;
    ensure_undisturbed(start_clients(&site.cluster)?)
}

#[test]
fn holder_of_a_floating_vip_keeps_its_connections() -> Result<()> {
    let next = build::next_release()?;
    let files = SiteFiles::example("floating")?.with_lab_addresses();
    let cluster = files.lab(&Topology { nodes: 2, backends: 0, ..Topology::for_test("upfloat") }, &[])?;
    ["n1", "n2"].into_iter().try_for_each(|node| start_nginx(&cluster.lab, node, HTTP_PORT))?;
    let site = Site::of(cluster)?;

    let lab = &site.cluster.lab;
    let target = SocketAddr::from((vip4(1), HTTP_PORT));
    wait_until("the VIP has a holder", || Ok(lab.holder(target.ip()).is_ok()))?;
    let holder = lab.holder(target.ip())?;
    let copy = site.copy_of_old()?;
    let mut connections = Idle::open(&site.cluster, &[target], 8)?;
    site.install(&copy)?;
    site.upgrade("n1", &[])?;
    site.ensure_all_run(&copy)?;
    connections.ensure_on(&[&holder])?;
    site.install(&next)?;
    let refusal = site.cluster.run_err("n1", &upgrade_with(&[]))?;
    ensure!(refusal.contains(&format!("stopped at {holder}")) && refusal.contains("floating VIP"), "{refusal}");
    connections.ensure_on(&[&holder])
}
