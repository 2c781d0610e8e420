//! A node with an outdated file, or with the file, certificate or data of another node, harms no other node.

use std::time::Duration;
use std::{fs, thread};

use anyhow::{Result, ensure};
use lab::testbed::{Config, Topology};
use redirector::api::view::ProblemKind;

use super::run_steps;
use crate::harness::consensus::{nodes, nodes_text};
use crate::harness::views::wait_for_problem;
use crate::harness::{Cluster, output_text, wait_until};

#[test]
fn node_with_wrong_files_stays_out_and_says_why() -> Result<()> {
    let topology = Topology { backends: 2, ..Topology::for_test("wrongfiles").with_fast_planner() };
    let cluster = &Cluster::up(&topology, Config::standard(&topology))?;
    run_steps(
        cluster,
        &[
            node_that_gets_no_new_state_hands_over,
            node_that_cannot_join_serves_nothing,
            agent_does_not_start_with_the_file_of_another_host,
            node_with_the_data_of_another_does_not_count_as_voter,
        ],
    )
}

/// Its heartbeats work, but its agent has the certificate of another node.
fn node_that_gets_no_new_state_hands_over(cluster: &Cluster) -> Result<()> {
    let certificates = cluster.lab.directory().join("pki");
    let own = ["crt", "key"].map(|file| certificates.join(format!("node-n3.{file}")));
    let right: Vec<Vec<u8>> = own.iter().map(fs::read).collect::<Result<_, _>>()?;
    cluster.lab.kill_agent("n3")?;
    for (path, file) in own.iter().zip(["crt", "key"]) {
        fs::copy(certificates.join(format!("node-n2.{file}")), path)?;
    }
    cluster.lab.start_agent("n3")?;
    cluster.ensure_prints("n3", &["get", "nodes"], "cannot talk to other agents: the certificate is for n2")?;
    wait_for_problem(cluster, "n3", ProblemKind::NotAMember, "cannot talk to other agents")?;

    let output = output_text(&cluster.run("n1", &["set", "backend", "stateless4/b1", "weight=3"])?);
    ensure!(output.contains("n3: "), "{output}");
    wait_until("n3 owns no slots", || {
        Ok(nodes(cluster, "n1")?.iter().any(|node| node["name"] == "n3" && node["primary_slots"] == 0))
    })?;
    let output = cluster.run_err("n3", &["unsafe-recover", "--remove", "n1", "--remove", "n2"])?;
    ensure!(output.contains("answers heartbeats, so it is not lost"), "{output}");

    cluster.lab.kill_agent("n3")?;
    own.iter().zip(right).try_for_each(|(path, content)| fs::write(path, content))?;
    cluster.lab.start_agent("n3")?;
    cluster.lab.wait_until_healthy()
}

/// Its data directory is lost, and its file lists other members than the cluster has now.
fn node_that_cannot_join_serves_nothing(cluster: &Cluster) -> Result<()> {
    let file = cluster.lab.config_file("n3");
    let right = fs::read_to_string(&file)?;
    let old = right
        .replace("[[member]]\nname = \"n1\"", "[[member]]\nname = \"n7\"")
        .replace("[[member]]\nname = \"n2\"", "[[member]]\nname = \"n8\"");
    cluster.lab.kill_agent("n3")?;
    fs::remove_dir_all(file.with_file_name("data"))?;
    fs::write(&file, old)?;
    cluster.lab.start_agent("n3")?;
    wait_until("n1 sends nothing to n3", || {
        Ok(nodes(cluster, "n1")?.iter().all(|node| node["name"] != "n3" || node["alive"] == false))
    })?;
    cluster.wait_for_output("n3", &["get", "nodes"], "n1 tries to connect, but has no [[member]] here")?;
    cluster.ensure_fails("n3", &["init"], "tries to connect, but has no [[member]]")?;

    cluster.lab.kill_agent("n3")?;
    fs::write(&file, right)?;
    cluster.lab.start_agent("n3")?;
    cluster.lab.wait_until_healthy()
}

/// A replacement of n3 gets the file and the certificate of n1.
fn agent_does_not_start_with_the_file_of_another_host(cluster: &Cluster) -> Result<()> {
    cluster.lose_data("n3")?;
    let file = cluster.lab.config_file("n3");
    let own = fs::read_to_string(&file)?;
    let of_n1 = fs::read_to_string(cluster.file("n1"))?.replace("/n1/", "/n3/").replace("-n1\"", "-n3\"");
    fs::write(&file, &of_n1)?;
    cluster.ensure_fails("n3", &["run"], "this host does not have 10.77.1.1, the address of node n1")?;

    // With this host's address in the file, the agent starts, but the cluster keeps the right n1.
    let text = fs::read_to_string(&file)?.replace("\"10.77.1.3\"", "\"10.77.1.33\"");
    fs::write(&file, text.replace("\"10.77.1.1\"", "\"10.77.1.3\""))?;
    cluster.lab.start_agent("n3")?;
    thread::sleep(Duration::from_secs(5));
    let output = output_text(&cluster.run("n2", &["set", "backend", "stateless4/b1", "weight=7"])?);
    ensure!(output.contains("committed: 1 change"), "{output}");
    let nodes = nodes_text(cluster, "n1")?;
    ensure!(!nodes.contains("no quorum"), "{nodes}");

    cluster.lab.kill_agent("n3")?;
    cluster.run_ok("n3", &["unload"])?;

    // With the data of n1 too, like a copied virtual machine.
    fs::write(&file, of_n1)?;
    for entry in fs::read_dir(cluster.data_dir("n1"))? {
        let entry = entry?;
        // The running agent replaces its files through temporary ones.
        let is_temporary = entry.path().extension().is_some_and(|extension| extension == "next");
        if entry.file_type()?.is_file() && !is_temporary {
            fs::copy(entry.path(), file.with_file_name("data").join(entry.file_name()))?;
        }
    }
    let copy = cluster.lab.spawn("n3", "copy", cluster.lab.redirector("n3", &["run"])?)?;
    wait_until("the copy waits", || {
        Ok(copy.log_tail().contains("The agent starts when another node accepts this host"))
    })?;
    thread::sleep(Duration::from_secs(3));
    ensure!(copy.alive() && cluster.program("n3")?.is_none(), "the copy serves: {}", copy.log_tail());
    copy.stop()?;

    fs::remove_dir_all(file.with_file_name("data"))?;
    fs::write(&file, own)?;
    cluster.lab.start_agent("n3")?;
    cluster.lab.wait_until_healthy()
}

fn node_with_the_data_of_another_does_not_count_as_voter(cluster: &Cluster) -> Result<()> {
    let data = |node: &str| cluster.data_dir(node);
    cluster.lab.kill_agent("n2")?;
    fs::copy(data("n1").join("raft.redb"), data("n2").join("raft.redb"))?;
    cluster.lab.start_agent("n2")?;
    let why = "the Raft log belongs to node 1";
    wait_until("n1 does not count on n2", || {
        let nodes = nodes_text(cluster, "n1")?;
        Ok(nodes.contains(why) && nodes.contains("\nnot redundant"))
    })?;
    let nodes = nodes_text(cluster, "n2")?;
    ensure!(nodes.contains(why) && nodes.ends_with("not a member: correct this, and restart the agent\n"), "{nodes}");
    Ok(())
}
