//! An operator manages a cluster by the names of its members, and with a file that lists none.

use std::fs;

use anyhow::{Result, ensure};
use lab::testbed::{Role, Topology, vip4};

use crate::cluster::join::{add_web_service, blank_hosts, join, path};
use crate::harness::consensus::nodes;
use crate::harness::{Cluster, output_text, wait_until};

/// The lab's hosts, and their names in the cluster.
const NAMES: [(&str, &str); 3] = [("n1", "north"), ("n2", "south"), ("n3", "west")];

#[test]
fn file_without_members_applies_and_no_change_undoes_a_join() -> Result<()> {
    let cluster = &blank_hosts(&Topology { backends: 2, ..Topology::for_test("names") })?;
    for (host, name) in NAMES {
        let file = cluster.lab.config_file(host);
        fs::write(&file, fs::read_to_string(&file)?.replace(&format!("name = {host:?}"), &format!("name = {name:?}")))?;
    }
    // A node that has served alone keeps its id, which is not that of its name.
    add_web_service(&cluster.lab)?;
    cluster.lab.start_agent("n1")?;
    let services = cluster.run_ok("n1", &["get", "config"])?.split_once('\n').unwrap_or_default().1.to_owned();
    cluster.run_ok("n1", &["init"])?;
    add_node(cluster, "n2", 2)?;

    let floating = format!("[[vip]]\naddress = '{}'\nadvertise = 'floating'\nnodes = ['south', 'north']\n", vip4(2));
    let file = cluster.lab.write_file("services.toml", &format!("{services}\n{floating}"))?.display().to_string();
    let output = cluster.run_ok("n2", &["apply", &file])?;
    ensure!(output.contains("+ vip") && !output.contains("member"), "{output}");

    // The same text has other members now.
    add_node(cluster, "n3", 3)?;
    let output = cluster.run_ok("n2", &["apply", &file])?;
    ensure!(!output.contains("member"), "{output}");
    partial_files_remove_nothing(cluster, &services, &floating)?;
    let output = cluster.run_ok("n3", &["rollback", "1", "--dry-run"])?;
    ensure!(output.contains("- vip") && !output.contains("- member"), "{output}");
    cluster.ensure_fails("n3", &["rollback"], "the last change has added west")?;
    let output = cluster.run_ok("n3", &["rollback", "1", "--force"])?;
    ensure!(output.contains("- vip") && !output.contains("- member"), "{output}");

    cluster.ensure_prints("n1", &["set", "member", "south", "weight=2"], "~ member south: weight 1 -> 2")?;
    cluster.ensure_prints("n1", &["rollback"], "~ member south: weight 2 -> 1")?;
    cluster.ensure_fails("n1", &["set", "member", "south", "name=east"], "south cannot get another name")?;

    cluster.lab.kill("n3")?;
    wait_until("the dead node has its name", || {
        Ok(nodes(cluster, "n1")?.iter().any(|node| node["name"] == "west" && node["alive"] == false))
    })
}

/// `services` and `floating` together are the running configuration, without its members.
fn partial_files_remove_nothing(cluster: &Cluster, services: &str, floating: &str) -> Result<()> {
    let apply = |text: &str, flags: &[&str]| -> Result<(bool, String)> {
        let file = path(cluster, "n1", "next.toml");
        fs::write(&file, text)?;
        let output = cluster.run("n1", &[&["apply", &file.display().to_string()], flags].concat())?;
        Ok((output.status.success(), output_text(&output)))
    };
    // The file that `init` has written lists only the first node.
    let of_init = fs::read_to_string(path(cluster, "n1", "cluster.toml"))?;
    let (is_applied, output) = apply(&format!("{of_init}\n{floating}"), &[])?;
    ensure!(is_applied && output.contains("0 changes") && output.contains("stay: south, west"), "{output}");

    let inline = format!("member = [{{ name = 'north', address = '{}', interface = 'eth0' }}]", Role::Node(1).v4());
    for (text, flags, why) in [
        (&*format!("{inline}\n{services}"), &["--force"][..], "only `redirector remove member` removes a member"),
        (&of_init, &[], "the floating VIP"),
        // The cluster file beside it is not meant.
        ("", &["--force"], "next.toml is empty"),
    ] {
        let (is_applied, output) = apply(text, flags)?;
        ensure!(!is_applied && output.contains(why), "`{why}` is not in: {output}");
    }
    Ok(())
}

/// Lets a host join, and waits until that many nodes vote.
fn add_node(cluster: &Cluster, host: &str, voters: usize) -> Result<()> {
    join(cluster, host)?;
    cluster.lab.start_agent(host)?;
    wait_until(&format!("{host} votes"), || {
        Ok(nodes(cluster, host)?.iter().filter(|node| node["cluster_state"]["raft_role"] == "voter").count() == voters)
    })
}
