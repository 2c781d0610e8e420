//! From clean roots to a redundant cluster that serves. The test prints each command with its time.

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use lab::testbed::{Container, Role, Topology, VIPS6, vip4, vip6};

use crate::harness::wait_until;
use crate::packages::systemd::{INSTALL, Site, prepare_backend, property, wait_for_success, with_journals};

const IS_REDUNDANT: &str = "redirector status -o json | grep '\"is_redundant\": *true'";

/// Returns the tables that the operator adds to those of `init`.
fn services() -> String {
    let vip4 = vip4(1);
    let vip6 = vip6(1);
    let backend = Role::Backend(1).v4();
    let service = |name, vip: String| {
        format!("[[service]]\nname = \"{name}\"\nvip = \"{vip}\"\nprotocol = \"tcp\"\nports = 80\npool = \"web\"\n")
    };
    format!("\n[[vip]]\naddress = \"{vip4}\"\nadvertise = \"arp\"\n[[vip]]\naddress = \"{vip6}\"\n")
        + &service("web", vip4.to_string())
        + &service("web6", vip6.to_string())
        + &format!("[[pool]]\nname = \"web\"\n[[pool.backend]]\nname = \"b1\"\naddress = \"{backend}\"\n")
}

#[test]
fn three_clean_roots_become_a_redundant_cluster() -> Result<()> {
    let site = Site::up(&Topology { nodes: 3, backends: 2, ..Topology::for_test("roots") })?;
    let first = site.boot("n1")?;
    let mut third = site.boot("n3")?;
    let nodes = [&first, &site.boot("n2")?, &third];
    let backend = site.boot("b1")?;
    let witness = site.boot("b2")?;
    let live = || {
        let printed = create_cluster(&site, nodes, &backend)?;
        site.without_loss(|| {
            for (node, weight) in nodes.into_iter().zip(2..) {
                node.run(&format!("systemctl restart redirector; redirector set backend web/b1 weight={weight}"))?;
                wait_for_success(node, IS_REDUNDANT)?;
            }
            witness_joins(&witness, &printed)?;
            upgrade_keeps_the_processes(nodes, &witness)
        })?;
        // A drill needs more than redundancy: no node may be on its way in or out.
        wait_for_success(nodes[0], "redirector drill --next --dry-run")?;
        nodes[0].run("systemctl start redirector-drill.service").map(drop)
    };
    with_journals(live(), &[nodes[0], nodes[1], nodes[2], &witness])?;
    let rebooted = poweroff_drains_until_the_boot(&site, &first, &mut third);
    with_journals(rebooted, &[&first, &third])
}

fn poweroff_drains_until_the_boot(site: &Site, peer: &Container, node: &mut Container) -> Result<()> {
    let count_incidents = "redirector get incidents -o json | grep -o '\"number\"' | wc -l";
    // The lab's routes are static, so they would lead to a host that is off.
    site.lab.steer(VIPS6, &["n1", "n2"])?;
    wait_for_success(peer, IS_REDUNDANT)?;
    let before = peer.run(count_incidents)?;
    site.without_loss(|| {
        node.try_run("systemctl poweroff")?;
        wait_for_success(peer, "redirector get events | grep 'stopped after its drain'")?;
        node.power_off()?;
        node.power_on(&site.lab)?;
        wait_for_success(peer, "redirector status; ! redirector get nodes -o wide | grep drain")
    })?;
    ensure!(peer.run(count_incidents)? == before, "{}", peer.run("redirector get incidents")?);
    Ok(())
}

/// Runs one command after the other, as an operator would. Returns the output of `init`.
fn create_cluster(site: &Site, [first, second, third]: [&Container; 3], backend: &Container) -> Result<String> {
    site.share("services.toml", &services())?;
    let started = Instant::now();
    let run = |host: &Container, line: &str| {
        let began = Instant::now();
        let printed = host.run(line)?;
        let shown = line.split(" --token").next().unwrap_or(line);
        println!("{:>5.1} s  {}  {shown}", began.elapsed().as_secs_f64(), host.name());
        anyhow::Ok(printed)
    };
    run(first, INSTALL)?;
    let printed = run(first, "redirector init")?;
    for node in [second, third] {
        run(node, INSTALL)?;
        run(node, join_command(&printed, |line| !line.contains("--witness"))?)?;
    }
    run(backend, INSTALL)?;
    run(backend, &prepare_backend())?;
    run(first, "redirector get config | cat - /mnt/services.toml > site.toml && redirector apply site.toml")?;
    site.wait_until_it_serves()?;
    println!("{:>5.1} s  until it serves", started.elapsed().as_secs_f64());
    wait_for_success(first, &format!("{IS_REDUNDANT}; redirector status"))?;
    println!("{:>5.1} s  until it is redundant, and `status` finds no problem", started.elapsed().as_secs_f64());
    Ok(printed)
}

fn join_command(printed: &str, fits: impl Fn(&&str) -> bool) -> Result<&str> {
    let mut commands = printed.lines().map(str::trim).filter(|line| line.starts_with("redirector join"));
    commands.find(fits).with_context(|| format!("`init` has printed no such command: {printed}"))
}

fn witness_joins(witness: &Container, printed: &str) -> Result<()> {
    witness.run(INSTALL)?;
    witness.run(join_command(printed, |line| line.contains("--witness"))?)?;
    witness.run("systemctl reload redirector-witness; systemctl restart redirector-witness; redirector get nodes")?;
    witness.run("grep -E '^CapBnd:.0+$' /proc/$(systemctl show -P MainPID redirector-witness)/status")?;
    let fed_at = || property(witness, "redirector-witness", "WatchdogTimestampMonotonic");
    let first = fed_at()?;
    wait_until("the witness sends keepalives", || Ok(fed_at()? != first))?;
    witness.run("systemctl is-enabled redirector-witness").map(drop)
}

/// The units let `upgrade` copy and run binaries, and systemd sees no restart.
fn upgrade_keeps_the_processes(nodes: [&Container; 3], witness: &Container) -> Result<()> {
    let members: Vec<_> =
        nodes.map(|node| (node, "redirector")).into_iter().chain([(witness, "redirector-witness")]).collect();
    let pids = || members.iter().map(|(host, unit)| property(host, unit, "MainPID")).collect::<Result<Vec<_>>>();
    let before = pids()?;
    for (host, _) in &members {
        // A further byte makes it another binary.
        host.run("cd /usr/bin; cp redirector new; echo >> new; mv new redirector")?;
    }
    wait_for_success(nodes[0], IS_REDUNDANT)?;
    println!("{}", nodes[0].run("redirector upgrade --watch 1s")?);
    ensure!(pids()? == before, "systemd has restarted a member");
    for ((host, unit), pid) in members.iter().zip(before) {
        wait_for_success(host, &format!("cmp /proc/{pid}/exe /usr/bin/redirector; systemctl is-active {unit}"))?;
    }
    wait_for_success(nodes[0], IS_REDUNDANT)
}
