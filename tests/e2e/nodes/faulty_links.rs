//! A node whose link loses frames, or does not lead to the clients, leaves its traffic to its peers.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use lab::testbed::{Between, Cut, Fault, FaultKind, HostProfile, Role, Topology, vip4};
use lab::traffic::HTTP_PORT;
use redirector::api::view::ProblemKind;
use redirector_dataplane::maps::held_vips::held;

use crate::harness::agents::throttle;
use crate::harness::consensus::wait_until_redundant;
use crate::harness::examples::wait_for_hosts;
use crate::harness::views::blamed;
use crate::harness::vips::{count_events, wait_for_holder};
use crate::harness::{Cluster, all_service_kinds, ensure_for, one_service, wait_at_most, wait_for, wait_until};

const BACKENDS: [&str; 2] = ["b1", "b2"];
const HANDOVER_EVENT: &str = "this node has a faulty link";

/// What clients must see after a fault.
#[derive(Clone, Copy)]
struct Clients<'a> {
    /// A VIP that must move once.
    vip: IpAddr,
    targets: &'a [SocketAddr],
}

/// Returns whether a node holds a VIP, or has a route to one.
fn attracts_traffic(cluster: &Cluster, node: &str) -> Result<bool> {
    let routes = cluster.lab.host(node)?.command("ip").args(["route", "show", "table", "201"]).output()?;
    Ok(!routes.stdout.is_empty() || !held(&cluster.maps(node)?)?.is_empty())
}

/// Checks that a node gives its traffic up, stays out, and is the only part that `status` blames.
fn ensure_leaves(
    cluster: &Cluster,
    node: &str,
    clients: Clients<'_>,
    fault: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let acquired = format!("VIP {} acquired", clients.vip);
    let moves = count_events(cluster, &acquired)?;
    let handovers = count_events(cluster, HANDOVER_EVENT)?;
    fault()?;
    let began = Instant::now();
    wait_until(&format!("{node} has no VIP and no route"), || Ok(!attracts_traffic(cluster, node)?))?;
    println!("{node} has left after {:.1?}", began.elapsed());
    wait_for_hosts(&cluster.lab, clients.targets, &BACKENDS, began)?;

    for asked in cluster.lab.nodes() {
        wait_for(
            &format!("`status` on {asked} names {node}"),
            || blamed(cluster, &asked),
            |found| matches!(&found[..], [(ProblemKind::LinkFaulty | ProblemKind::InterfaceDown, subject)] if subject == node),
        )?;
    }
    ensure_for(Duration::from_secs(3), || {
        ensure!(!attracts_traffic(cluster, node)?, "{node} is back with its faulty link");
        Ok(())
    })?;
    let handovers = count_events(cluster, HANDOVER_EVENT)? - handovers;
    let moves = count_events(cluster, &acquired)? - moves;
    println!("{} has moved {moves} times", clients.vip);
    ensure!(handovers == 1, "{handovers} handovers");
    ensure!(moves == 1, "the VIP has moved {moves} times");
    Ok(())
}

fn repair(cluster: &Cluster) -> Result<()> {
    cluster.lab.heal()?;
    // Peers that have often suspected the node wait for up to 30 s.
    wait_at_most(Duration::from_secs(60), "all is well again", || Ok(blamed(cluster, "n1")?.is_empty()))
}

fn lose_frames(cluster: &Cluster, node: &str, percent: u8) -> Result<()> {
    Fault::new(FaultKind::Loss, node).with(percent).inject(&cluster.lab).map(drop)
}

fn start(cluster: &Cluster) -> Result<()> {
    cluster.lab.route_vips_on_link()?;
    cluster.lab.start_agents()?;
    wait_until_redundant(cluster)
}

#[test]
fn node_with_a_faulty_link_gives_up_vips_routes_and_slots() -> Result<()> {
    let topology = Topology { backends: 2, ..Topology::for_test("lossy") };
    let mut config = all_service_kinds(&topology, &["l2"]).with_holders();
    config.more = format!("[[vip]]\naddress = '{}'\nadvertise = 'route'\n", vip4(9));
    let cluster = Cluster::without_agents(&topology, config)?;
    let lab = &cluster.lab;
    for node in lab.nodes() {
        lab.host(&node)?.ip(&[format!("route add default via {}", Role::Client.v4())])?;
    }
    lab.apply_profiles(&[HostProfile::Firewall], &[])?;
    start(&cluster)?;
    let targets = cluster.config.targets(HTTP_PORT);

    lab.partition(&["n1", "n2", "n3"], &["c1"], Cut::BothWays)?;
    wait_until("`status` names the router, and nothing else", || {
        Ok(blamed(&cluster, "n1")? == [(ProblemKind::RouterUnreachable, Role::Client.v4().to_string())])
    })?;
    ensure!(cluster.run("n1", &["status"])?.status.code() == Some(5), "all clients fail, but nothing is down");
    repair(&cluster)?;
    ensure!(count_events(&cluster, HANDOVER_EVENT)? == 0, "a fault of all nodes has moved traffic");

    let node = wait_for_holder(&cluster, targets[0].ip())?;
    let clients = Clients { vip: targets[0].ip(), targets: &targets };
    // A limit on ICMP must not hide the faulty link.
    for backend in BACKENDS {
        lab.refuse(backend, "icmp type echo-request limit rate over 5/second drop")?;
    }
    lossy_node_leaves_although_its_agent_gets_little_cpu_time(&cluster, &node, clients)?;
    repair(&cluster)?;
    wait_until("the VIP is back", || Ok(lab.holders(targets[0].ip())? == [node.as_str()]))?;
    ensure_leaves(&cluster, &node, clients, || lab.partition(&[&node], &["c1"], Cut::BothWays))?;
    node_without_default_route_leaves(&cluster, if node == "n1" { "n2" } else { "n1" })
}

/// Its router still responds.
fn node_without_default_route_leaves(cluster: &Cluster, node: &str) -> Result<()> {
    wait_until(&format!("{node} serves"), || attracts_traffic(cluster, node))?;
    cluster.lab.host(node)?.ip(&["route del default"])?;
    wait_until(&format!("{node} has left because of its route"), || Ok(!attracts_traffic(cluster, node)?))
}

fn lossy_node_leaves_although_its_agent_gets_little_cpu_time(
    cluster: &Cluster,
    node: &str,
    clients: Clients<'_>,
) -> Result<()> {
    let agent = cluster.lab.process(&format!("{node}-agent"))?;
    let _throttle = throttle(agent, Duration::from_millis(230), Duration::from_millis(150));
    ensure_leaves(cluster, node, clients, || lose_frames(cluster, node, 20))
}

mod long {
    use super::*;

    const GATEWAY: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 78, 100, 254));

    fn web(vip: u8) -> SocketAddr {
        (vip4(vip), HTTP_PORT).into()
    }

    /// No heartbeat passes that link, and ARP has no payload.
    #[test]
    fn node_leaves_if_its_link_to_the_clients_corrupts_payloads() -> Result<()> {
        let topology = Topology { nodes: 2, backends: 2, between: true, ..Topology::for_test("corrupt") };
        let cluster = Cluster::without_agents(&topology, one_service(&topology).with_holders())?;
        let lab = &cluster.lab;
        lab.join_nodes_by_fabric_a()?;
        lab.apply_profiles(&[HostProfile::StrictRpFilter], &[])?;
        start(&cluster)?;

        let clients = Clients { vip: web(1).ip(), targets: &[web(1)] };
        let node = wait_for_holder(&cluster, clients.vip)?;
        ensure_leaves(&cluster, &node, clients, || Fault::new(FaultKind::Corrupt, &node).with(20).inject(lab).map(drop))
    }

    /// Starts two nodes without a router. Clients are on eth0, and the backends and their [`GATEWAY`] on eth1.
    fn start_nat_site(name: &str, has_heartbeats_on_eth1: bool) -> Result<Cluster> {
        let topology = Topology { nodes: 2, backends: 2, between: true, ..Topology::for_test(name) };
        let mut config = one_service(&topology).with_holders();
        config.pool[0].mode = "nat".into();
        for (backend, number) in config.pool[0].backend.iter_mut().zip(1..) {
            backend.address = Role::Backend(number).addresses_on(Between::A)[0];
            backend.path.clear();
        }
        config.more = format!("[[vip]]\naddress = '{GATEWAY}'\nadvertise = 'arp'\ninterface = 'eth1'\n");
        let cluster = Cluster::without_agents(&topology, config)?;
        let lab = &cluster.lab;
        if has_heartbeats_on_eth1 {
            lab.join_nodes_by_fabric_a()?;
        }
        for backend in BACKENDS {
            lab.host(backend)?.ip(&[format!("route replace 10.77.3.0/24 via {GATEWAY}")])?;
        }
        lab.enable_forwarding()?;
        start(&cluster)?;
        wait_for_hosts(lab, &[web(1)], &BACKENDS, Instant::now())?;
        Ok(cluster)
    }

    #[test]
    fn nat_gateway_leaves_a_node_with_a_faulty_link() -> Result<()> {
        let cluster = start_nat_site("outer", true)?;
        let lab = &cluster.lab;
        let node = wait_for_holder(&cluster, GATEWAY)?;
        let clients = Clients { vip: GATEWAY, targets: &[web(1)] };
        // A cut link keeps its carrier, and there is no router whose silence would show it.
        for fault in [FaultKind::Cut, FaultKind::Link] {
            ensure_leaves(&cluster, &node, clients, || Fault::new(fault, &node).inject(lab).map(drop))?;
            repair(&cluster)?;
            wait_until("the gateway is back", || Ok(lab.holders(GATEWAY)? == [node.as_str()]))?;
        }
        ensure_leaves(&cluster, &node, clients, || lose_frames(&cluster, &format!("{node}-a"), 50))
    }

    /// Each node loses its peer, and only the packets of clients show which one is cut off.
    #[test]
    fn nat_gateway_follows_the_clients_if_heartbeats_fail_too() -> Result<()> {
        let cluster = start_nat_site("follows", false)?;
        let lab = &cluster.lab;
        let holder = wait_for_holder(&cluster, GATEWAY)?;
        let other = if holder == "n1" { "n2" } else { "n1" };
        for cut_off in [other, &holder] {
            Fault::new(FaultKind::Cut, cut_off).inject(lab)?;
            wait_for_hosts(lab, &[web(1)], &BACKENDS, Instant::now())?;
            ensure_for(Duration::from_secs(2), || {
                let holders = lab.holders(GATEWAY)?;
                ensure!(
                    holders.len() == 1 && holders != [cut_off],
                    "{cut_off} is cut off, and {holders:?} are gateways"
                );
                Ok(())
            })?;
            repair(&cluster)?;
        }
        Ok(())
    }
}
