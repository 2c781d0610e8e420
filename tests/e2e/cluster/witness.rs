//! Two nodes and a witness: if any one of them fails, configuration changes still work, and `get nodes` shows the right
//! state.

use anyhow::{Context, Result, ensure};
use lab::testbed::{Config, Lab, Topology};
use serde_json::Value;

use crate::harness::consensus::{apply_change, committed_state, consensus_status, nodes};
use crate::harness::traffic::finish_unbroken;
use crate::harness::views::holds_on_all;
use crate::harness::{Cluster, wait_until};

const HOST: &str = Lab::WITNESS_HOST;
const ID: u8 = 9;

fn witness(cluster: &Cluster, by: &str) -> Result<Value> {
    let all = nodes(cluster, by)?;
    let found = all.into_iter().find(|one| one["id"] == ID);
    found.with_context(|| format!("{by} does not show the witness"))
}

/// Returns whether all three are present and redundant.
fn is_whole(cluster: &Cluster) -> Result<bool> {
    holds_on_all(&["n1", "n2"], |node| {
        let status = consensus_status(cluster, node)?;
        Ok(status["quorum"] == true && status["redundant"] == true && status["has_spare_voter"] == true)
    })
}

#[test]
fn cluster_with_witness_survives_any_single_failure() -> Result<()> {
    let topology = Topology { nodes: 2, ..Topology::for_test("witness") };
    let config = Config::standard(&topology).with_echo().with_holders();
    let mut cluster =
        Cluster::without_agents(&topology, Config { down_after: Some("2s".into()), has_witness: true, ..config })?;
    cluster.lab.route_vips_on_link()?;
    cluster.ensure_fails(HOST, &["run"], "redirector run --witness")?;
    cluster.ensure_fails("n1", &["run", "--witness"], "redirector run")?;
    cluster.lab.start_witness()?;
    cluster.lab.start_agents()?;
    wait_until("the witness votes", || Ok(witness(&cluster, "n1")?["cluster_state"]["raft_role"] == "voter"))?;
    wait_until("all members are present", || is_whole(&cluster))?;
    // The node that has started first may still be handing VIPs over.
    cluster.wait_for_output("n1", &["get", "nodes"], "redundant: any one node may fail")?;
    let seen = nodes(&cluster, HOST)?;
    ensure!(seen.len() == 3 && seen.iter().all(|one| one["state"] == "reached"), "the witness shows {seen:?}");
    cluster.ensure_fails(HOST, &["apply", &cluster.file(HOST)], "is a witness")?;
    cluster.ensure_fails(HOST, &["init"], "is a witness")?;
    wait_until("a node is the Raft leader", || {
        Ok(matches!(consensus_status(&cluster, "n1")?["leader"].as_u64(), Some(1 | 2)))
    })?;

    let traffic = cluster.start_workload()?;
    // The death of the leader also needs the vote of the witness.
    let victim = &cluster.lab.leader()?;
    let survivor = if victim == "n1" { "n2" } else { "n1" };
    wait_until("every flow gets replies", || Ok(traffic.all_flows_get_replies()))?;
    cluster.lab.kill(victim)?;
    wait_until(&format!("{victim} is down"), || Ok(committed_state(&cluster, survivor, victim)? == "down"))?;
    wait_until("all flows get replies without it", || Ok(traffic.all_flows_get_replies()))?;
    let status = apply_change(&mut cluster, survivor, 70)?;
    ensure!(status.contains("committed: "), "{status}");
    let status = consensus_status(&cluster, survivor)?;
    ensure!(status["quorum"] == true && status["redundant"] == false && status["has_spare_voter"] == false, "{status}");
    cluster.wait_for_output(survivor, &["get", "nodes"], "not redundant: another fault")?;
    cluster.lab.heal()?;
    wait_until(&format!("{victim} is back"), || is_whole(&cluster))?;
    cluster.lab.wait_for_voters()?;

    cluster.lab.process(&format!("{HOST}-agent"))?.kill()?;
    wait_until("the nodes see that the witness is away", || {
        let status = consensus_status(&cluster, "n1")?;
        Ok(status["redundant"] == true
            && status["has_spare_voter"] == false
            && witness(&cluster, "n2")?["state"] == "down")
    })?;
    cluster.wait_for_output("n1", &["get", "nodes"], "not redundant for changes")?;
    let status = apply_change(&mut cluster, "n1", 71)?;
    ensure!(status.contains("committed: "), "{status}");
    // It starts from what is committed, so a typo in the shared tables does not stop it.
    let file = cluster.lab.config_file(HOST);
    std::fs::write(&file, std::fs::read_to_string(&file)? + "[[pool\n")?;
    cluster.lab.start_witness()?;
    wait_until("the witness is back", || is_whole(&cluster))?;
    wait_until("the witness has the whole log", || {
        let last_index = |host| consensus_status(&cluster, host).map(|status| status["last_index"].as_u64());
        let of_witness = last_index(HOST)?;
        Ok(of_witness.is_some()
            && of_witness == last_index("n1")?
            && consensus_status(&cluster, HOST)?["role"] == "follower")
    })?;
    finish_unbroken(traffic).map(drop)
}
