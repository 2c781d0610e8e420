//! Loses hosts in each way that `recovery.md` knows, and runs the commands of the guide with the lab's names and addresses.

use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::testbed::{Container, Role, Topology};
use serde_json::Value;

use crate::harness::output_text;
use crate::packages::systemd::{
    INSTALL, SERVICES, Site, in_lab, prepare_backend, wait_for_success, wait_until_well, with_journals,
};

const GUIDE: &str = include_str!("../../../../../redirector/docs/recovery.md");

/// How long all nodes are off.
const OUTAGE: Duration = Duration::from_secs(20);

struct Hosts {
    nodes: [Container; 3],
    site: Site,
}

impl Hosts {
    /// Runs the blocks of a section on the hosts that their first lines name.
    fn follow(&self, heading: &str) -> Result<()> {
        let section = GUIDE.split("\n## ").find(|section| section.starts_with(heading));
        let section = in_lab(section.with_context(|| format!("the guide has no section {heading:?}"))?);
        let mut token = String::new();
        for block in section.split("```sh\n# on ").skip(1).filter_map(|rest| rest.split("```").next()) {
            let (names, script) = block.split_once('\n').context("a block is empty")?;
            for name in names.split(", ") {
                let node = self.nodes.iter().find(|node| node.name() == name).context("a block names no node")?;
                let output = node.run(&format!("cd /root\n{}", script.replace("TOKEN", &token)))?;
                println!("{name}# {script}{output}\n");
                if let Some(printed) = output.split_whitespace().find(|word| word.starts_with("rdr1.node.")) {
                    printed.clone_into(&mut token);
                }
            }
        }
        Ok(())
    }

    fn reinstall(&mut self, index: usize) -> Result<()> {
        self.site.reinstall(&mut self.nodes[index])?;
        self.nodes[index].run(INSTALL).map(drop)
    }

    fn join(&self, index: usize) -> Result<()> {
        self.nodes[index].run(&self.nodes[0].run("redirector pki token")?).map(drop)
    }

    /// Waits until the first node sees no problem with so many nodes, and the service responds.
    fn wait_until_well(&self, nodes: usize) -> Result<()> {
        wait_until_well(&self.nodes[0], nodes)?;
        self.site.wait_for_web_service()
    }
}

/// Runs a line that must fail, and checks its advice.
fn ensure_refused(host: &Container, line: &str, advice: &str) -> Result<()> {
    let output = host.try_run(line)?;
    let text = output_text(&output);
    println!("{}# {line}\n{text}\n", host.name());
    ensure!(!output.status.success() && text.contains(advice), "`{line}` does not fail with `{advice}`: {text}");
    Ok(())
}

#[test]
fn recovery_guide_works_as_written() -> Result<()> {
    let site = Site::up(&Topology { nodes: 3, backends: 2, ..Topology::for_test("recovery") })?;
    let mut hosts = Hosts { nodes: [site.boot("n1")?, site.boot("n2")?, site.boot("n3")?], site };
    let backends = [hosts.site.boot("b1")?, hosts.site.boot("b2")?];
    hosts.nodes.iter().chain(&backends).try_for_each(|host| host.run(INSTALL).map(drop))?;
    backends.iter().try_for_each(|host| host.run(&prepare_backend()).map(drop))?;
    let steps = [
        two_servers_get_their_services,
        first_of_two_is_reinstalled,
        first_of_three_is_reinstalled,
        two_of_three_are_lost,
        outage_of_all_nodes_counts,
        all_hosts_are_lost,
        removed_host_leaves_its_own_cluster,
    ];
    let result = steps.iter().try_for_each(|step| step(&mut hosts));
    with_journals(result, &hosts.nodes.each_ref())
}

fn two_servers_get_their_services(hosts: &mut Hosts) -> Result<()> {
    let [first, second, _] = &hosts.nodes;
    hosts.site.share("services.toml", &in_lab(SERVICES))?;
    first.run("redirector init; redirector init")?;
    let join = first.run("redirector pki token")?;
    second.run(&format!("{join}; {join}; redirector init"))?;
    second.run("redirector check /mnt/services.toml; redirector apply /mnt/services.toml")?;
    first.run("redirector add pool spare")?;
    first.run(&format!("redirector add backend spare/b1 address={}", Role::Backend(1).v4()))?;
    hosts.wait_until_well(2)
}

fn first_of_two_is_reinstalled(hosts: &mut Hosts) -> Result<()> {
    hosts.reinstall(0)?;
    let [first, second, _] = &hosts.nodes;
    ensure_refused(first, "redirector init", "belongs to a cluster that still runs")?;
    ensure_refused(first, &second.run("redirector pki token")?, "`--replace`")?;
    ensure_refused(second, "redirector status", "recovery.md")?;
    hosts.follow("A host was reinstalled")?;
    hosts.wait_until_well(2)
}

fn first_of_three_is_reinstalled(hosts: &mut Hosts) -> Result<()> {
    hosts.join(2)?;
    hosts.wait_until_well(3)?;
    hosts.reinstall(0)?;
    ensure_refused(&hosts.nodes[0], "redirector init", "belongs to a cluster that still runs")?;
    hosts.follow("A host was reinstalled")?;
    hosts.wait_until_well(3)?;
    hosts.follow("Backups")?;
    hosts.site.share("cluster.backup", &hosts.nodes[0].run("cat /root/cluster.backup")?)
}

fn two_of_three_are_lost(hosts: &mut Hosts) -> Result<()> {
    hosts.nodes[1..].iter_mut().try_for_each(Container::power_off)?;
    wait_for_success(&hosts.nodes[0], "redirector status | grep quorum")?;
    hosts.follow("Quorum is lost for good")?;
    hosts.wait_until_well(1)?;
    let shown = hosts.nodes[0].run("redirector get config; redirector get nodes; redirector status")?;
    ensure!(shown.contains("n1") && !shown.contains("n2") && !shown.contains("n3"), "{shown}");
    Ok(())
}

fn outage_of_all_nodes_counts(hosts: &mut Hosts) -> Result<()> {
    let down_time = |node: &Container| {
        let report: Value = serde_json::from_str(&node.run("redirector get availability -o json")?)?;
        let outages = report["services"][0]["outages"].as_array().with_context(|| report.to_string())?;
        anyhow::Ok(Duration::from_millis(outages.iter().filter_map(|outage| outage["down_ms"].as_u64()).sum()))
    };
    let before = down_time(&hosts.nodes[0])?;
    hosts.nodes[0].power_off()?;
    thread::sleep(OUTAGE);
    hosts.nodes[0].power_on(&hosts.site.lab)?;
    hosts.wait_until_well(1)?;
    println!("{}", hosts.nodes[0].run("redirector get availability")?);
    ensure!(down_time(&hosts.nodes[0])? >= before + OUTAGE, "the outage does not count");
    Ok(())
}

fn all_hosts_are_lost(hosts: &mut Hosts) -> Result<()> {
    (0..3).try_for_each(|index| hosts.reinstall(index))?;
    hosts.nodes[0].run("cp /mnt/cluster.backup /root; redirector init --from /root/cluster.backup")?;
    hosts.site.wait_for_web_service().context("the first host alone")?;
    println!("{}", output_text(&hosts.nodes[0].try_run("redirector status")?));
    // This repeats the command.
    hosts.follow("All hosts are lost")?;
    hosts.wait_until_well(3)?;
    hosts.nodes[2].run("redirector get config | grep spare").map(drop)
}

fn removed_host_leaves_its_own_cluster(hosts: &mut Hosts) -> Result<()> {
    hosts.reinstall(2)?;
    hosts.follow("A host is lost for good")?;
    hosts.wait_until_well(2)?;

    let [first, _, third] = &hosts.nodes;
    third.run("redirector init")?;
    ensure_refused(first, &third.run("redirector pki token")?, "is a member of another cluster")?;
    ensure_refused(third, &first.run("redirector pki token")?, "has served alone")?;
    hosts.follow("Two clusters")?;
    hosts.join(2)?;
    hosts.wait_until_well(3)
}
