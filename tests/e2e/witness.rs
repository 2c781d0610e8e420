//! Two nodes and a witness: if any one of them fails, configuration changes still work, and `get nodes` shows the right
//! state.

use std::fs;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use xtask::lab::{Config, Json, Topology, binary};

use crate::consensus::{committed_state, nodes, slot_tables_match};
use crate::disk::{apply_change, consensus_status, have_applied_config};
use crate::harness::{Cluster, all_service_kinds, output_text, wait_until};
use crate::node_failures::{Traffic, ensure_unbroken};

/// Host of the witness. It has no data plane.
const HOST: &str = "c1";
const ID: u8 = 9;

/// Writes the witness's certificate and configuration. The configuration is that of a node with another `[node]`
/// section.
fn create_witness_files(cluster: &Cluster) -> Result<()> {
    let pki = cluster.lab.directory().join("pki");
    // `Lab::redirector` adds `--config`, which `pki issue` does not accept.
    let issue = format!("redirector pki issue --node {ID} --dir {}", pki.display());
    let issued = Command::new(binary()?).args(issue.split(' ').skip(1)).output()?;
    ensure!(issued.status.success(), "{}", output_text(&issued));
    let file = fs::read_to_string(cluster.lab.config_file("n1"))?;
    let own = cluster.lab.config_file(HOST);
    let directory = own.parent().context("a directory")?;
    fs::create_dir_all(directory.join("data"))?;
    let (node, rest) = file.split_once("[cluster]").context("a [cluster]")?;
    let home = |name: &str| cluster.lab.config_file(name).parent().map(|path| path.display().to_string());
    let (theirs, ours) = (home("n1").context("a directory")?, home(HOST).context("a directory")?);
    let node = node.replace("id = 1", &format!("id = {ID}")).replace("\"n1\"", "\"w9\"").replace(&theirs, &ours);
    let rest = rest.replacen("node-1.crt", "node-9.crt", 1).replacen("node-1.key", "node-9.key", 1);
    Ok(fs::write(own, format!("{node}[cluster]{rest}"))?)
}

fn start_witness(cluster: &Cluster) -> Result<()> {
    cluster.lab.spawn(HOST, "agent", cluster.lab.redirector(HOST, &["witness"])?).map(drop)
}

fn witness(cluster: &Cluster, by: &str) -> Result<Json> {
    let all = nodes(cluster, by)?;
    let found = all.into_iter().find(|one| one["id"] == ID);
    found.with_context(|| format!("{by} does not show the witness"))
}

fn ensure_output_contains(cluster: &Cluster, node: &str, expected: &str) -> Result<()> {
    let shown = cluster.run_ok(node, &["get", "nodes"])?;
    ensure!(shown.contains(expected), "`{expected}` is not in: {shown}");
    Ok(())
}

/// Returns whether all three are present and redundant.
fn is_whole(cluster: &Cluster) -> Result<bool> {
    let status = ["n1", "n2"].map(|node| consensus_status(cluster, node));
    Ok(status
        .into_iter()
        .collect::<Result<Vec<_>>>()?
        .iter()
        .all(|status| status["quorum"] == true && status["redundant"] == true && status["has_spare_voter"] == true))
}

#[test]
fn cluster_with_witness_survives_any_single_failure() -> Result<()> {
    let topology = Topology { nodes: 2, ..Topology::for_test("witness") };
    let more = format!("[[witness]]\nid = {ID}\naddress = \"10.77.3.1\"\n");
    let config = all_service_kinds(&topology, &["l2", "ipip"]).with_holders();
    let mut cluster = Cluster::without_agents(&topology, Config { down_after: Some("2s".into()), more, ..config })?;
    cluster.lab.route_vips_on_link()?;
    create_witness_files(&cluster)?;
    let rejected = cluster.run_err(HOST, &["run"])?;
    ensure!(rejected.contains("redirector witness"), "{rejected}");
    let rejected = cluster.run_err("n1", &["witness"])?;
    ensure!(rejected.contains("redirector run"), "{rejected}");
    start_witness(&cluster)?;
    cluster.lab.start_agents()?;
    wait_until("the witness votes", || Ok(witness(&cluster, "n1")?["cluster_state"]["raft_role"] == "voter"))?;
    wait_until("all members are present", || is_whole(&cluster))?;
    ensure_output_contains(&cluster, "n1", "redundant: any one node may fail\n")?;
    let seen = nodes(&cluster, HOST)?;
    ensure!(seen.len() == 3 && seen.iter().all(|one| one["state"] == "reached"), "the witness shows {seen:?}");
    let rejected = cluster.run_err(HOST, &["apply", &cluster.lab.config_file(HOST).display().to_string()])?;
    ensure!(rejected.contains("is a witness"), "{rejected}");
    wait_until("a node is the Raft leader", || Ok(consensus_status(&cluster, "n1")?["leader"] != ID))?;

    let traffic = Traffic::start(&cluster)?;
    let mut seconds = 70;
    for (victim, survivor) in [("n2", "n1"), ("n1", "n2")] {
        wait_until("every flow gets replies", || Ok(traffic.all_flows_get_replies()))?;
        cluster.lab.kill(victim)?;
        wait_until(&format!("{survivor} shows that it is not redundant"), || {
            Ok(consensus_status(&cluster, survivor)?["redundant"] == false)
        })?;
        wait_until(&format!("{victim} is down"), || Ok(committed_state(&cluster, survivor, victim)? == "down"))?;
        wait_until(&format!("{victim} owns nothing"), || {
            let id = victim.as_bytes()[1] - b'0';
            Ok(!cluster.maps(survivor)?.slots()?.iter().any(|slot| slot.ranks.contains(&id)))
        })?;
        wait_until("all flows get replies without it", || Ok(traffic.all_flows_get_replies()))?;
        let status = apply_change(&mut cluster, survivor, seconds)?;
        ensure!(status.contains("durable on 2 of 3"), "{status}");
        let status = consensus_status(&cluster, survivor)?;
        ensure!(
            status["quorum"] == true && status["redundant"] == false && status["has_spare_voter"] == false,
            "{status}"
        );
        ensure_output_contains(&cluster, survivor, "not redundant: another fault")?;
        cluster.lab.heal()?;
        wait_until(&format!("{victim} is back"), || is_whole(&cluster))?;
        cluster.lab.wait_for_voters()?;
        seconds += 1;
    }

    cluster.lab.process(&format!("{HOST}-agent"))?.kill()?;
    wait_until("the nodes see that the witness is away", || {
        let status = consensus_status(&cluster, "n1")?;
        Ok(status["redundant"] == true
            && status["has_spare_voter"] == false
            && witness(&cluster, "n2")?["state"] == "away")
    })?;
    ensure_output_contains(&cluster, "n1", "not redundant for changes")?;
    let status = apply_change(&mut cluster, "n1", seconds)?;
    ensure!(status.contains("durable on 2 of 3"), "{status}");
    start_witness(&cluster)?;
    wait_until("the witness is back", || is_whole(&cluster))?;
    wait_until("the witness has the whole log", || {
        Ok(consensus_status(&cluster, HOST)?["last_index"] == consensus_status(&cluster, "n1")?["last_index"]
            && consensus_status(&cluster, HOST)?["role"] == "follower")
    })?;
    wait_until("all nodes have the same slot table", || {
        Ok(have_applied_config(&cluster, &cluster.lab.nodes())? && slot_tables_match(&cluster)?)
    })?;
    let (stream, long) = traffic.finish()?;
    ensure_unbroken(&long)?;
    ensure!(stream.wrong == 0 && stream.moved == 0, "{stream:#?}");
    Ok(())
}
