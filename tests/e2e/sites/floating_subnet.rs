//! Floating VIPs in subnets where the nodes have no address, and a holder that loses its agent.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use lab::testbed::{Lab, Role, Topology};
use lab::traffic::HTTP_PORT;
use redirector_base::net::arp_nd::socket::Segment;

use crate::harness::backends::TRY;
use crate::harness::examples::{SiteFiles, answering_host, kill_nginx, start_nginx};
use crate::harness::{Cluster, shell, wait_until};

fn vips() -> [IpAddr; 2] {
    [[192, 0, 2, 10].into(), [0x2001, 0xdb8, 0, 0, 0, 0, 0, 0x10].into()]
}

#[test]
fn floating_vip_works_alone_in_its_subnet_and_leaves_a_holder_without_agent() -> Result<()> {
    let members = [("192.0.2.1", Role::Node(1).v4().into()), ("192.0.2.2", Role::Node(2).v4().into())];
    let mut files = SiteFiles::example("floating")?.with_addresses(&members);
    // Only the application of n1 passes this probe, as a primary would.
    files.cluster = files
        .cluster
        .replace("[vip.probe]", "prefix_length = 24\none_active = true\n[vip.probe]\nbody = 'backend: n1'");
    files.cluster += "prefix_length = 64\n";
    let cluster = files.lab(&Topology { nodes: 2, backends: 0, ..Topology::for_test("floatnet") }, &[])?;
    let lab = &cluster.lab;

    lab.client().ip(&["address add 192.0.2.77/24 dev eth0", "address add 2001:db8::77/64 dev eth0 nodad"])?;
    // As many routers do, the client ignores ARP requests from outside the subnet.
    shell(lab, "c1", "echo 2 > /proc/sys/net/ipv4/conf/all/arp_ignore")?;
    for node in ["n1", "n2"] {
        shell(lab, node, "echo 1 > /proc/sys/net/ipv6/conf/all/forwarding")?;
        start_nginx(lab, node, HTTP_PORT)?;
    }
    lab.start_agents()?;
    wait_until_served_by(lab, "n1")?;
    wait_until("the replica is no problem", || {
        let has_failed = cluster.run_ok("n1", &["get", "vips", "-o", "wide"])?.contains("local check fails");
        Ok(has_failed && cluster.run("n1", &["status"])?.status.success())
    })?;
    addresses_are_restored(lab)?;
    address_of_another_program_is_named(&cluster)?;

    kill_nginx(lab, "n2")?;
    cluster.wait_for_output("n1", &["status"], "local-check-fails")?;
    let files = SiteFiles { cluster: files.cluster.replace("backend: n1", "backend"), ..files.clone() };
    files.write(lab)?;
    cluster.run_ok("n2", &["apply", "--force", &lab.config_file("n2").display().to_string()])?;
    dead_agent_yields_only_to_a_healthy_node(&cluster)?;
    stopped_agent_yields(lab)
}

fn wait_until_served_by(lab: &Lab, node: &str) -> Result<()> {
    let serves = |vip| answering_host(lab, SocketAddr::new(vip, HTTP_PORT), TRY).is_ok_and(|host| host == node);
    wait_until(&format!("{node} serves both VIPs"), || Ok(vips().into_iter().all(serves)))?;
    let neighbour = shell(lab, "c1", "ip neighbour show 2001:db8::10")?;
    ensure!(neighbour.contains("router"), "the router flag is missing: {neighbour}");
    Ok(())
}

/// Waits until a node has each VIP on this number of interfaces.
fn wait_for_addresses(lab: &Lab, node: &str, count: usize) -> Result<()> {
    wait_until(&format!("{node} has each VIP {count} times"), || {
        let addresses = shell(lab, node, "ip -br address")?;
        Ok(vips().iter().all(|vip| addresses.matches(&format!(" {vip}/")).count() == count))
    })
}

fn addresses_are_restored(lab: &Lab) -> Result<()> {
    shell(lab, "n1", "ip address flush to 192.0.2.10; ip address flush to 2001:db8::10")?;
    wait_for_addresses(lab, "n1", 1)?;
    wait_until_served_by(lab, "n1")
}

/// A leftover keepalived adds the VIP to a node. Here it is on a link that is down, so the holder meets no conflict.
fn address_of_another_program_is_named(cluster: &Cluster) -> Result<()> {
    shell(&cluster.lab, "n2", "ip link add other type veth peer other-peer; ip address add 192.0.2.10/32 dev other")?;
    cluster.wait_for_output("n1", &["status"], "vip-conflict: 192.0.2.10")?;
    shell(&cluster.lab, "n2", "ip link delete other")?;
    cluster.wait_for_success("n1", &["status"])?;
    wait_until_served_by(&cluster.lab, "n1")
}

fn dead_agent_yields_only_to_a_healthy_node(cluster: &Cluster) -> Result<()> {
    let lab = &cluster.lab;
    lab.kill_agent("n1")?;
    // The watcher must find the VIP also if the kernel has no `IFA_PROTO` to mark it.
    shell(lab, "n1", "ip address change 2001:db8::10/64 dev eth0 nodad")?;
    std::thread::sleep(Duration::from_secs(7));
    shell(lab, "c1", "ip neighbour flush dev eth0")?;
    wait_until_served_by(lab, "n1")?;

    kill_nginx(lab, "n1")?;
    start_nginx(lab, "n2", HTTP_PORT)?;
    wait_until_served_by(lab, "n2")?;
    ensure_one_host_answers(lab)?;
    wait_until_removed(lab, "n1")?;

    start_nginx(lab, "n1", HTTP_PORT)?;
    lab.start_agent("n1")?;
    cluster.wait_for_success("n1", &["status"])?;
    wait_until_served_by(lab, "n2")
}

fn stopped_agent_yields(lab: &Lab) -> Result<()> {
    let agent = lab.process("n2-agent")?;
    let stopped = Instant::now();
    agent.signal(libc::SIGSTOP);
    let moved = kill_nginx(lab, "n2").and_then(|()| wait_until_served_by(lab, "n1"));
    println!("n1 serves {:?} after the holder's agent has stopped", stopped.elapsed());
    let result = moved.and_then(|()| ensure_one_host_answers(lab)).and_then(|()| wait_until_removed(lab, "n2"));
    agent.signal(libc::SIGCONT);
    result?;
    wait_until_served_by(lab, "n1")
}

/// Waits until a former holder has neither the VIPs nor their local routes. Its own programs then reach the new holder.
fn wait_until_removed(lab: &Lab, node: &str) -> Result<()> {
    wait_for_addresses(lab, node, 0)?;
    wait_until(&format!("{node} has no local route for a VIP"), || {
        let routes = shell(lab, node, "ip route show table local; ip -6 route show table local")?;
        Ok(vips().iter().all(|vip| !routes.contains(&format!("local {vip} "))))
    })
}

/// Probes from the client. Neither XDP nor the kernel of the former holder may answer.
fn ensure_one_host_answers(lab: &Lab) -> Result<()> {
    let mut segment = lab.client().run(|| Segment::open("eth0", [2, 0, 0, 0, 0, 77]))??;
    let mut counts = BTreeMap::<_, usize>::new();
    wait_until("both VIPs have answered 20 times", || {
        for vip in vips().into_iter().cycle().take(20) {
            segment.probe(vip)?;
        }
        segment.claims().into_iter().for_each(|claim| *counts.entry((claim.address, claim.sender)).or_default() += 1);
        counts.retain(|(address, _), _| vips().contains(address));
        Ok(counts.values().filter(|count| **count >= 20).count() >= 2)
    })?;
    // The former holder may send a few ARP requests of its own.
    ensure!(counts.values().filter(|count| **count >= 10).count() == 2, "two hosts answer: {counts:?}");
    Ok(())
}
