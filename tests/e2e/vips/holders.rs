//! VIP holders: clients resolve VIPs by ARP and neighbour discovery, and VIPs move without breaking connections.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::testbed::{Config, Json, Role, Topology};
use lab::traffic::{HTTP_PORT, Load, LongConnections};
use redirector_agent::vip::held;
use redirector_base::net::arp_nd::packet::{group_mac, solicited_node};
use redirector_ebpf::reason::Reason;
use redirector_policy::vip_plan;
use redirector_policy::vip_plan::HolderPlan;

use crate::harness::vips::neighbour;
use crate::harness::{Cluster, WAIT_TIMEOUT, ensure_all_ok, output_text, targets, wait_until};

#[test]
fn clients_resolve_vips_to_their_current_holders() -> Result<()> {
    let topology = Topology::for_test("holders");
    let cluster = Cluster::without_agents(&topology, Config::standard(&topology).with_holders())?;
    cluster.lab.route_vips_on_link()?;
    cluster.lab.start_agents()?;
    let plan = plan_of(&cluster)?;
    let vips: Vec<IpAddr> = plan.keys().copied().collect();
    ensure!(vips.len() == 4 && plan.values().all(|ranks| ranks.len() == 3), "{plan:?}");
    wait_until("the first planned holder holds each VIP", || Ok(holders(&cluster)? == by_rank(&plan, 0)))?;

    for node in cluster.lab.nodes() {
        wait_until(&format!("{node} shows the plan as committed"), || Ok(committed(&cluster, &node)? == plan))?;
    }

    let client = cluster.lab.client();
    let web = targets(&cluster.config, HTTP_PORT);
    let load = Load::new(web.clone(), 100, Duration::from_secs(1));
    ensure_all_ok(&client.run(|| load.run())?)?;
    for (vip, ranks) in &plan {
        let first = format!("n{}", ranks[0]);
        ensure!(neighbour(&cluster, *vip)? == Some(Role::Node(ranks[0].0).mac()), "{vip} does not resolve to {first}");
        let reason = if vip.is_ipv4() { Reason::ArpReplySent } else { Reason::NdReplySent };
        ensure!(cluster.count(&first, reason)? > 0, "XDP on {first} did not reply for {vip}");
    }

    check_multicast_groups(&cluster, &vips)?;
    let vip = vips[0].to_string();
    let holder = format!("n{}", plan[&vips[0]][0]);
    let dump = cluster.run_ok(&holder, &["maps", "dump", "HELD_VIPS4"])?;
    ensure!(dump.contains(&vip) && dump.contains("eth0"), "{dump}");
    let table = cluster.run_ok(&holder, &["get", "vips"])?;
    let line = table.lines().find(|line| line.contains(&vip)).unwrap_or_default();
    ensure!(line.contains("here") && line.contains(&format!("{holder},n")), "{table}");

    let long = client.run(|| LongConnections::open(&web, 24, Duration::from_millis(150), WAIT_TIMEOUT))??;
    let drained_id = plan[&vips[0]][0];
    let drained = format!("n{drained_id}");
    cluster.lab.drain(&drained)?;
    let next: BTreeMap<IpAddr, BTreeSet<u8>> = plan
        .iter()
        .map(|(vip, ranks)| {
            (*vip, BTreeSet::from([ranks.iter().find(|node| **node != drained_id).map_or(0, |node| node.0)]))
        })
        .collect();
    wait_until("the next holders have the VIPs of the drained node", || Ok(holders(&cluster)? == next))?;
    for (vip, nodes) in &next {
        let mac = nodes.first().map(|node| Role::Node(*node).mac());
        wait_until(&format!("the client resolves {vip} to its new holder"), || Ok(neighbour(&cluster, *vip)? == mac))?;
    }
    let table = cluster.run_ok(&drained, &["get", "vips"])?;
    ensure!(!table.contains("here"), "{drained} still holds VIPs:\n{table}");
    ensure_all_ok(&client.run(|| load.run())?)?;

    cluster.run_ok(&drained, &["undrain", &drained])?;
    wait_until("the first planned holder holds each VIP again", || Ok(holders(&cluster)? == by_rank(&plan, 0)))?;
    ensure_all_ok(&client.run(|| load.run())?)?;
    holders_reply_without_agents(&cluster, &plan)?;
    let long = long.finish();
    ensure!(long.broken == 0 && long.lines > long.opened, "{long:#?}");
    cluster.ensure_no_drops()
}

/// XDP replies to ARP without the agent, and a restarted agent keeps the VIPs.
fn holders_reply_without_agents(cluster: &Cluster, plan: &HolderPlan) -> Result<()> {
    for node in cluster.lab.nodes() {
        cluster.lab.process(&format!("{node}-agent"))?.kill()?;
    }
    let client = cluster.lab.client();
    for vip in plan.keys() {
        client.ip(&[format!("neighbour del {vip} dev eth0")])?;
    }
    let load = Load::new(targets(&cluster.config, HTTP_PORT), 100, Duration::from_secs(1));
    ensure_all_ok(&client.run(|| load.run())?)?;
    cluster.lab.start_agents()?;
    ensure!(holders(cluster)? == by_rank(plan, 0), "restarted agents hold {:?}", holders(cluster)?);
    ensure_all_ok(&client.run(|| load.run())?)
}

/// Checks that every node has joined the solicited-node groups of all IPv6 VIPs, even of those that it does not hold.
fn check_multicast_groups(cluster: &Cluster, vips: &[IpAddr]) -> Result<()> {
    for node in cluster.lab.nodes() {
        let output = cluster.lab.host(&node)?.command("ip").args(["maddress", "show", "dev", "eth0"]).output()?;
        for vip in vips {
            let IpAddr::V6(vip) = vip else { continue };
            let mac = group_mac(solicited_node(*vip)).map(|byte| format!("{byte:02x}")).join(":");
            ensure!(
                output_text(&output).contains(&mac),
                "{node} is not in {vip}'s group {mac}: {}",
                output_text(&output)
            );
        }
    }
    Ok(())
}

fn plan_of(cluster: &Cluster) -> Result<HolderPlan> {
    let plans = cluster
        .lab
        .nodes()
        .into_iter()
        .map(|node| Ok(vip_plan::of(&redirector_config::load(&cluster.lab.config_file(&node))?)));
    let plans: Vec<HolderPlan> = plans.collect::<Result<_>>()?;
    ensure!(plans.windows(2).all(|pair| pair[0] == pair[1]), "nodes plan differently: {plans:?}");
    plans.into_iter().next().context("no nodes")
}

/// Returns the committed holder plan, as a node shows it.
fn committed(cluster: &Cluster, node: &str) -> Result<HolderPlan> {
    let nodes: Vec<Json> = cluster.lab.ask(node, &["get", "nodes"])?;
    let own = nodes.iter().find(|node| node["self"] == true).context("it does not list itself")?;
    Ok(own["consensus"]["vips"].parse()?)
}

fn by_rank(plan: &HolderPlan, rank: usize) -> BTreeMap<IpAddr, BTreeSet<u8>> {
    plan.iter().map(|(vip, ranks)| (*vip, BTreeSet::from([ranks[rank].0]))).collect()
}

/// Returns the holders of each VIP from the nodes' maps.
fn holders(cluster: &Cluster) -> Result<BTreeMap<IpAddr, BTreeSet<u8>>> {
    let mut holders: BTreeMap<IpAddr, BTreeSet<u8>> = BTreeMap::new();
    for (id, node) in (1..).zip(cluster.lab.nodes()) {
        for vip in held(&cluster.maps(&node)?)? {
            holders.entry(vip).or_default().insert(id);
        }
    }
    Ok(holders)
}
