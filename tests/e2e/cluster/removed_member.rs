//! Nodes that the configuration cuts off or removes can return, and never form a second cluster.

use std::process::Command;
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context as _, Result, ensure};
use lab::testbed::{Config, Cut, Topology};
use serde_json::json;
use xtask::step;

use crate::harness::consensus::{nodes, wait_until_member};
use crate::harness::{Cluster, output_text, wait_until};

/// A router that nobody has.
const NOBODY: &str = "10.77.250.250";

/// Returns the running text, with another next hop for each member.
fn with_next_hop(text: &str, next_hop: &str) -> String {
    let mut is_member = false;
    let lines = text.lines().map(|line| {
        is_member = if line.starts_with('[') { line == "[[member]]" } else { is_member };
        if is_member && line.starts_with("next_hop") {
            format!("next_hop = \"{next_hop}\"\n")
        } else {
            format!("{line}\n")
        }
    });
    lines.collect()
}

/// Removes several members in one change, which only the API can.
fn remove_at_once(cluster: &Cluster, names: &[&str]) -> Result<String> {
    let edits: Vec<_> =
        names.iter().map(|name| json!({ "kind": "member", "name": name, "action": "remove" })).collect();
    let body = json!({ "edits": edits }).to_string();
    let mut curl = Command::new("curl");
    curl.args(["-sS", "-X", "PATCH", "-d", &body, "http://localhost/v1/config", "--unix-socket"]);
    step::read(curl.arg(cluster.lab.directory().join("n1/run/n1.sock")))
}

#[test]
fn rollback_reaches_nodes_that_a_wrong_next_hop_has_isolated() -> Result<()> {
    let topology = Topology { backends: 2, ..Topology::for_test("isolated") };
    let config = Config { down_after: Some("1s".to_owned()), ..Config::standard(&topology) };
    let cluster = Cluster::up(&topology, config)?;
    let config = |node: &str| cluster.run_ok(node, &["get", "config"]);
    let before = config("n1")?;
    let version = before.split([' ', '.']).nth(2).context("the version in the first line")?;
    let path = cluster.lab.config_file("n1").with_file_name("wrong.toml");
    fs::write(&path, with_next_hop(&before, NOBODY))?;
    let output = output_text(&cluster.run("n1", &["apply", &path.display().to_string()])?);
    ensure!(output.contains("10.77.250.250, the next hop of n2, does not answer ARP"), "{output}");
    wait_until("the leader has marked the other nodes down", || {
        let members = nodes(&cluster, "n2")?;
        Ok(members.iter().filter(|node| node["cluster_state"]["state"] == "down").count() == 2)
    })?;
    cluster.run("n2", &["rollback", version])?;
    wait_until("all nodes use the old version again", || {
        cluster.lab.nodes().iter().try_fold(true, |all, node| Ok(all && !config(node)?.contains(NOBODY)))
    })?;
    cluster.lab.wait_until_healthy()
}

fn ensure_refused(cluster: &Cluster, action: &[&str], why: &str) -> Result<()> {
    let output = output_text(&cluster.run("n3", action)?);
    ensure!(output.contains(why), "{action:?}: {output}");
    Ok(())
}

/// Checks that n3 reports its removal, and accepts no change.
fn ensure_knows_its_removal(cluster: &Cluster) -> Result<()> {
    wait_until("n3 knows that it is no member", || {
        Ok(cluster.run_ok("n3", &["get", "nodes"])?.contains("not a member: to return this node"))
    })?;
    let mut status = String::new();
    wait_until("its status blames no peer", || {
        status = output_text(&cluster.run("n3", &["status"])?);
        Ok(status.contains("node-removed: n3") && !status.contains("n1"))
    })
    .context(status)?;

    let file = cluster.lab.config_file("n3").display().to_string();
    let not_a_member = "not a member of the cluster any more";
    ensure_refused(cluster, &["apply", &file], not_a_member)?;
    ensure_refused(cluster, &["init"], "a cluster")?;
    ensure_refused(cluster, &["unsafe-recover", "--remove", "n1", "--remove", "n2"], not_a_member)
}

#[test]
fn removed_node_forms_no_second_cluster_and_can_return() -> Result<()> {
    let topology = Topology { backends: 2, ..Topology::for_test("leaving") };
    let config = Config { down_after: Some("1s".to_owned()), ..Config::standard(&topology) };
    let cluster = Cluster::up(&topology, config)?;
    let output = cluster.run_err("n1", &["remove", "witness", "n3"])?;
    ensure!(output.contains("n3 is a node, and no witness"), "{output}");
    let output = cluster.run_ok("n1", &["remove", "member", "n3"])?;
    ensure!(output.contains("- member n3") && output.contains("n3 has left the cluster"), "{output}");

    ensure_knows_its_removal(&cluster)?;

    // A removed node discards its log if a peer's notice arrives before the connection closes.
    let file = cluster.lab.config_file("n3");
    cluster.lab.kill_agent("n3")?;
    fs::remove_file(file.with_file_name("data").join("raft.redb"))?;
    cluster.lab.start_agent("n3")?;
    ensure_knows_its_removal(&cluster)?;

    // The operator starts it again, with its old file.
    cluster.lab.kill_agent("n3")?;
    cluster.run_ok("n3", &["unload"])?;
    fs::remove_dir_all(file.with_file_name("data"))?;
    cluster.lab.start_agent("n3")?;
    ensure_refused(&cluster, &["init"], "add this node there by `redirector add member`")?;

    let member = ["address=10.77.1.3", "interface=eth0", "next_hop=10.77.1.3", "forward=l2"];
    cluster.run_ok("n2", &[&["add", "member", "n3"], &member[..]].concat())?;
    wait_until_member(&cluster, "n3")?;
    cluster.lab.wait_until_healthy()?;

    // Without n3, a dead voter would be half of the voters.
    cluster.lab.kill("n2")?;
    let output = cluster.run_err("n1", &["remove", "member", "n3"])?;
    ensure!(output.contains("no quorum without it, since n2 does not respond"), "{output}");
    wait_until("n2 is down", || {
        Ok(nodes(&cluster, "n1")?.iter().any(|node| node["cluster_state"]["state"] == "down"))
    })?;
    let output = cluster.run_err("n1", &["remove", "member", "n3"])?;
    ensure!(output.contains("no quorum without it, since n2 does not respond"), "{output}");
    Ok(())
}

#[test]
fn member_joins_only_after_the_confirmation() -> Result<()> {
    let topology = Topology { backends: 2, ..Topology::for_test("trial") };
    let cluster = Cluster::up(&topology, Config::standard(&topology))?;
    let all = cluster.run_ok("n1", &["get", "config"])?;
    let all = all.split_once('\n').context("the line with the version")?.1;
    let all = cluster.lab.write_file("all.toml", all)?.display().to_string();
    let is_member = || -> Result<bool> {
        Ok(nodes(&cluster, "n1")?.iter().any(|node| node["name"] == "n3" && !node["cluster_state"].is_null()))
    };
    let lists_n3 = |node: &str| -> Result<bool> {
        Ok(cluster.run_ok(node, &["get", "config"])?.contains("[[member]]\nname = \"n3\"\n"))
    };

    cluster.run_ok("n1", &["set", "backend", "stateless4/b1", "weight=2"])?;
    cluster.run_ok("n1", &["remove", "member", "n3"])?;
    let output = cluster.run_err("n1", &["rollback"])?;
    ensure!(output.contains("a rollback cannot bring a member back"), "{output}");

    // Nobody confirms, and no node can reach another.
    cluster.run_ok("n1", &["apply", &all, "--revert-after", "5s"])?;
    cluster.lab.partition(&["n1"], &["n2", "n3"], Cut::BothWays)?;
    cluster.lab.partition(&["n2"], &["n3"], Cut::BothWays)?;
    wait_until("the members have returned to the old version", || Ok(!lists_n3("n1")? && !lists_n3("n2")?))?;
    cluster.lab.heal()?;
    wait_until("the old version is committed", || {
        Ok(cluster.run_ok("n1", &["get", "history"])?.contains("missing confirmation"))
    })?;

    cluster.run_ok("n1", &["apply", &all, "--revert-after", "10m"])?;
    wait_until("n3 asks to join", || Ok(cluster.run_ok("n3", &["get", "nodes"])?.contains("joins the cluster")))?;
    thread::sleep(Duration::from_secs(2));
    ensure!(!is_member()?, "n3 has joined before the confirmation");
    cluster.run_ok("n2", &["apply", "--confirm"])?;
    cluster.lab.wait_until_healthy()
}

/// While both still vote, they must not pass the leadership to each other.
#[test]
fn two_drained_nodes_can_be_removed_while_one_of_them_leads() -> Result<()> {
    let topology = Topology { nodes: 4, backends: 1, ..Topology::for_test("pair") };
    let cluster = Cluster::up(&topology, Config::standard(&topology))?;
    let leader = || -> Result<Option<String>> {
        let nodes = nodes(&cluster, "n1")?;
        Ok(nodes.iter().find(|node| node["is_leader"] == true).and_then(|node| Some(node["name"].as_str()?.to_owned())))
    };
    // They would leave their slots to the others before these have their flows.
    let output = remove_at_once(&cluster, &["n3", "n4"])?;
    ensure!(output.contains("removes n3 and n4, which serve"), "{output}");
    ["n3", "n4"].iter().try_for_each(|node| cluster.run_ok("n1", &["drain", node]).map(drop))?;
    wait_until("n3 or n4 leads", || {
        let Some(name) = leader()? else { return Ok(false) };
        if ["n3", "n4"].contains(&name.as_str()) {
            return Ok(true);
        }
        cluster.lab.kill_agent(&name)?;
        thread::sleep(Duration::from_secs(2));
        cluster.lab.start_agent(&name)?;
        Ok(false)
    })?;
    let output = remove_at_once(&cluster, &["n3", "n4"])?;
    ensure!(output.contains("- member n3") && output.contains("- member n4"), "{output}");

    // It is safe to stop them now.
    ["n3", "n4"].iter().try_for_each(|node| cluster.lab.kill(node).map(drop))?;
    cluster.run_ok("n2", &["set", "backend", "stateless4/b1", "weight=2"])?;
    let members = nodes(&cluster, "n1")?.into_iter().filter(|node| !node["cluster_state"].is_null()).count();
    ensure!(members == 2, "{members} members are left");
    Ok(())
}

/// Its data directory is lost, and its file lists other members than the cluster has now.
#[test]
fn node_that_cannot_join_serves_nothing() -> Result<()> {
    let topology = Topology { backends: 2, ..Topology::for_test("oldfile") };
    let cluster = Cluster::up(&topology, Config::standard(&topology))?;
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
        Ok(nodes(&cluster, "n1")?.iter().all(|node| node["name"] != "n3" || node["alive"] == false))
    })?;
    wait_until("n3 says why it cannot join", || {
        Ok(cluster.run_ok("n3", &["get", "nodes"])?.contains("n1 tries to connect, but has no [[member]] here"))
    })?;
    let output = cluster.run_err("n3", &["init"])?;
    ensure!(output.contains("tries to connect, but has no [[member]]"), "{output}");

    cluster.lab.kill_agent("n3")?;
    fs::write(&file, right)?;
    cluster.lab.start_agent("n3")?;
    cluster.lab.wait_until_healthy()
}

/// Returns the running text, with addresses in 10.77.9.0/24 for all members.
fn with_new_addresses(text: &str) -> String {
    (1..=3).fold(text.to_owned(), |text, id| text.replace(&format!("\"10.77.1.{id}\""), &format!("\"10.77.9.{id}\"")))
}

#[test]
fn node_returns_after_all_members_have_changed_their_addresses() -> Result<()> {
    let topology = Topology { backends: 2, ..Topology::for_test("renumbered") };
    let cluster = Cluster::up(&topology, Config::standard(&topology))?;
    let ip = |id: u8, line: &str| cluster.lab.host(&format!("n{id}"))?.ip(&[line.replace('N', &id.to_string())]);
    cluster.lab.kill_agent("n3")?;
    (1..=3).try_for_each(|id| ip(id, "addr add 10.77.9.N/32 dev eth0"))?;
    let path = cluster.lab.config_file("n1").with_file_name("renumbered.toml");
    fs::write(&path, with_new_addresses(&cluster.run_ok("n1", &["get", "config"])?))?;
    let output = output_text(&cluster.run("n1", &["apply", &path.display().to_string()])?);
    let mut remarks = output.lines().filter(|line| !line.starts_with("~ member"));
    ensure!(output.contains("n3: its agent does not run") && !remarks.any(|line| line.contains("n2")), "{output}");

    // The network of the old addresses ends, except on the node that was away.
    for id in 1..=2 {
        ip(id, "addr del 10.77.1.N/16 dev eth0")?;
        ip(id, "addr add 10.77.9.N/16 dev eth0")?;
    }
    cluster.lab.start_agent("n3")?;
    cluster.lab.wait_until_healthy()
}

/// Returns the text of `get nodes`.
fn nodes_text(cluster: &Cluster, node: &str) -> Result<String> {
    cluster.run_ok(node, &["get", "nodes"])
}

#[test]
fn node_with_the_data_of_another_does_not_count_as_voter() -> Result<()> {
    let topology = Topology { backends: 2, ..Topology::for_test("cloned") };
    let cluster = Cluster::up(&topology, Config::standard(&topology))?;
    let data = |node: &str| cluster.lab.config_file(node).with_file_name("data");
    cluster.lab.kill_agent("n2")?;
    fs::copy(data("n1").join("raft.redb"), data("n2").join("raft.redb"))?;
    cluster.lab.start_agent("n2")?;
    let why = "the Raft log belongs to node 1";
    wait_until("n1 does not count on n2", || {
        let nodes = nodes_text(&cluster, "n1")?;
        Ok(nodes.contains(why) && nodes.contains("\nnot redundant"))
    })?;
    let nodes = nodes_text(&cluster, "n2")?;
    ensure!(nodes.contains(why) && nodes.ends_with("not a member: correct this, and restart the agent\n"), "{nodes}");
    Ok(())
}

#[test]
fn cluster_recovers_after_two_of_three_nodes_have_lost_their_data() -> Result<()> {
    let topology = Topology { backends: 2, ..Topology::for_test("lostdata") };
    let cluster = Cluster::up(&topology, Config::standard(&topology))?;
    let pool = &cluster.config.pool[0];
    cluster.run_ok("n1", &["remove", "backend", &format!("{}/{}", pool.name, pool.backend[0].name)])?;
    for node in ["n2", "n3"] {
        cluster.lab.kill_agent(node)?;
        cluster.run_ok(node, &["unload"])?;
        fs::remove_dir_all(cluster.lab.config_file(node).with_file_name("data"))?;
    }
    cluster.lab.start_agent("n2")?;
    cluster.lab.start_agent("n3")?;
    // Their files still have the removed backend.
    wait_until("n2 and n3 serve nothing", || {
        Ok(nodes(&cluster, "n1")?.iter().all(|node| node["alive"] == (node["name"] == "n1")))
    })?;
    wait_until("n2 waits for a quorum", || {
        Ok(nodes_text(&cluster, "n2")?.contains("as soon as a quorum of the cluster's voters is reachable"))
    })?;
    let output = cluster.run_err("n1", &["remove", "member", "n3"])?;
    ensure!(output.contains("redirector unsafe-recover"), "{output}");
    cluster.run_ok("n1", &["unsafe-recover", "--remove", "n2", "--remove", "n3"])?;
    cluster.lab.wait_until_healthy()
}

#[test]
fn cluster_begins_again_after_all_raft_logs_are_lost() -> Result<()> {
    let topology = Topology { backends: 2, ..Topology::for_test("lostlogs") };
    let cluster = Cluster::up(&topology, Config::standard(&topology))?;
    let pool = &cluster.config.pool[0];
    let backend = format!("{}/{}", pool.name, pool.backend[0].name);
    cluster.lab.kill_agent("n3")?;
    cluster.run("n1", &["set", "backend", &backend, "weight=7"])?;
    ["n1", "n2"].iter().try_for_each(|node| cluster.lab.kill_agent(node).map(drop))?;
    for node in cluster.lab.nodes() {
        fs::remove_file(cluster.lab.config_file(&node).with_file_name("data").join("raft.redb"))?;
        cluster.lab.start_agent(&node)?;
    }
    wait_until("n1 knows that there is no cluster", || {
        Ok(nodes_text(&cluster, "n1")?.contains("there is no cluster yet"))
    })?;
    let output = cluster.run_err("n3", &["init"])?;
    ensure!(output.contains("and this node only version"), "{output}");
    cluster.run_ok("n1", &["init"])?;
    cluster.lab.wait_until_healthy()?;
    wait_until("n3 has the newest configuration", || {
        Ok(cluster.run_ok("n3", &["get", "config"])?.contains("weight = 7"))
    })
}

/// A replacement of n3 gets the file and the certificate of n1.
#[test]
fn agent_does_not_start_with_the_file_of_another_host() -> Result<()> {
    let topology = Topology { backends: 2, ..Topology::for_test("wrongfile") };
    let cluster = Cluster::up(&topology, Config::standard(&topology))?;
    cluster.lab.kill_agent("n3")?;
    cluster.run_ok("n3", &["unload"])?;
    let file = cluster.lab.config_file("n3");
    fs::remove_dir_all(file.with_file_name("data"))?;
    let own = fs::read_to_string(&file)?;
    let text = fs::read_to_string(cluster.lab.config_file("n1"))?;
    fs::write(&file, text.replace("/n1/", "/n3/").replace("-n1\"", "-n3\""))?;
    let output = cluster.run_err("n3", &["run"])?;
    ensure!(output.contains("this host does not have 10.77.1.1, the address of node n1"), "{output}");

    // With this host's address in the file, the agent starts, but the cluster keeps the right n1.
    let text = fs::read_to_string(&file)?.replace("\"10.77.1.3\"", "\"10.77.1.33\"");
    fs::write(&file, text.replace("\"10.77.1.1\"", "\"10.77.1.3\""))?;
    cluster.lab.start_agent("n3")?;
    thread::sleep(Duration::from_secs(5));
    let pool = &cluster.config.pool[0];
    let backend = format!("{}/{}", pool.name, pool.backend[0].name);
    let output = output_text(&cluster.run("n2", &["set", "backend", &backend, "weight=7"])?);
    ensure!(output.contains("committed: 1 change"), "{output}");
    let nodes = nodes_text(&cluster, "n1")?;
    ensure!(!nodes.contains("no quorum"), "{nodes}");

    cluster.lab.kill_agent("n3")?;
    cluster.run_ok("n3", &["unload"])?;

    // With the data of n1 too, like a copied virtual machine.
    fs::write(
        &file,
        fs::read_to_string(cluster.lab.config_file("n1"))?.replace("/n1/", "/n3/").replace("-n1\"", "-n3\""),
    )?;
    for entry in fs::read_dir(cluster.lab.config_file("n1").with_file_name("data"))? {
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

/// Its heartbeats work, but its agent has the certificate of another node.
#[test]
fn node_that_gets_no_new_state_hands_over() -> Result<()> {
    let topology = Topology { backends: 2, ..Topology::for_test("outdated") };
    let cluster = Cluster::up(&topology, Config::standard(&topology))?;
    let certificates = cluster.lab.directory().join("pki");
    let own = ["crt", "key"].map(|file| certificates.join(format!("node-n3.{file}")));
    let right: Vec<Vec<u8>> = own.iter().map(fs::read).collect::<Result<_, _>>()?;
    cluster.lab.kill_agent("n3")?;
    for (path, file) in own.iter().zip(["crt", "key"]) {
        fs::copy(certificates.join(format!("node-n2.{file}")), path)?;
    }
    cluster.lab.start_agent("n3")?;
    let output = cluster.run_ok("n3", &["get", "nodes"])?;
    ensure!(output.contains("cannot talk to other agents: the certificate is for n2"), "{output}");

    let pool = &cluster.config.pool[0];
    let backend = format!("{}/{}", pool.name, pool.backend[0].name);
    let output = output_text(&cluster.run("n1", &["set", "backend", &backend, "weight=3"])?);
    ensure!(output.contains("n3: "), "{output}");
    wait_until("n3 owns no slots", || {
        Ok(nodes(&cluster, "n1")?.iter().any(|node| node["name"] == "n3" && node["primary_slots"] == 0))
    })?;
    let output = cluster.run_err("n3", &["unsafe-recover", "--remove", "n1", "--remove", "n2"])?;
    ensure!(output.contains("answers heartbeats, so it is not lost"), "{output}");

    cluster.lab.kill_agent("n3")?;
    own.iter().zip(right).try_for_each(|(path, content)| fs::write(path, content))?;
    cluster.lab.start_agent("n3")?;
    cluster.lab.wait_until_healthy()
}
