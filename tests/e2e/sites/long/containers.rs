//! `examples/two-servers` on hosts with a firewall and a network manager. Each nginx is behind a published container port.

use std::net::{SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use lab::testbed::{Lab, Role, Topology};
use lab::traffic::HTTP_PORT;

use crate::harness::backends::{has_state, wait_for_state};
use crate::harness::consensus::wait_until_redundant;
use crate::harness::examples::{SiteFiles, answering_host, start_nginx, wait_for_hosts};
use crate::harness::{Cluster, REPLY_TIMEOUT, dual_stack, ensure_for, shell, wait_until};

/// The lab's backends play the containers.
const CONTAINERS: [&str; 2] = ["b1", "b2"];

const FIREWALL: &str = "table inet host {
    chain published {
        type nat hook prerouting priority dstnat;
        meta nfproto ipv4 fib daddr type local tcp dport 80 dnat ip to 172.30.0.2:8080;
        meta nfproto ipv6 fib daddr type local tcp dport 80 dnat ip6 to [fd30::2]:8080;
    }
    chain input {
        type filter hook input priority filter; policy drop;
        ct state established,related accept; iif lo accept; meta l4proto ipv6-icmp accept; udp dport 1-9999 accept;
    }
    chain blocked { type filter hook prerouting priority mangle; }
}";

#[test]
fn nodes_check_their_containers_as_clients_do_and_restore_their_hosts() -> Result<()> {
    let files = SiteFiles::example("two-servers")?.with_lab_addresses();
    let cluster = files.lab(&Topology { nodes: 2, backends: 2, ..Topology::for_test("containers") }, &[])?;
    let lab = &cluster.lab;

    start_container(lab, "n1", "b1")?;
    start_container(lab, "n2", "b2")?;
    // Generic XDP sees the node's own checks, and must not balance them.
    cluster.edit_file("n1", "[[interface]]", "[[interface]]\nmode = 'generic'")?;
    lab.start_agents()?;
    wait_until_well(&cluster)?;
    host_is_restored(&cluster)?;
    own_address_cannot_be_spoofed(lab)?;
    blocked_port_takes_the_backend_out(&cluster)?;
    wait_for_state(&cluster, "n1", "alive")?;

    // A rule against spoofing drops the node's own checks, and no packet of a client.
    shell(lab, "n1", &format!("nft add rule inet host blocked iif eth0 ip saddr {} drop", Role::Node(1).v4()))?;
    ensure_for(Duration::from_secs(1), || {
        ensure!(has_state(&cluster, "n1", "alive")?, "n1 blames its own backend");
        Ok(())
    })?;
    wait_until_redundant(&cluster)?;
    let died = lab.kill("n2")?;
    wait_for_hosts(lab, &dual_stack(1, HTTP_PORT), &["b1"], died)
}

fn start_container(lab: &Lab, node: &str, container: &str) -> Result<()> {
    let inside = lab.host(container)?;
    lab.host(node)?.ip(&[
        &format!("link add container0 up type veth peer name inside netns {}", inside.namespace()),
        "address add 172.30.0.1/24 dev container0",
        "address add fd30::1/64 dev container0 nodad",
    ])?;
    inside.ip(&[
        "link set eth0 down",
        "link set inside up",
        "address add 172.30.0.2/24 dev inside",
        "address add fd30::2/64 dev inside nodad",
        "route replace default via 172.30.0.1",
        "route replace ::/0 via fd30::1",
    ])?;
    shell(
        lab,
        node,
        "cd /proc/sys/net; echo 1 | tee ipv4/ip_forward ipv6/conf/all/forwarding ipv4/conf/all/rp_filter",
    )?;
    shell(lab, node, &format!("nft '{FIREWALL}'"))?;
    start_nginx(lab, container, 8080)
}

fn wait_until_well(cluster: &Cluster) -> Result<()> {
    cluster.wait_for_success("n1", &["status"])?;
    wait_for_hosts(&cluster.lab, &dual_stack(1, HTTP_PORT), &CONTAINERS, Instant::now())
}

fn host_is_restored(cluster: &Cluster) -> Result<()> {
    const SETTINGS: &str = "all/arp_ignore all/arp_announce eth0/arp_ignore eth0/arp_announce eth0/accept_local";
    let lab = &cluster.lab;
    let run = |script: &str| shell(lab, "n1", &format!("cd /proc/sys/net/ipv4/conf; {script}"));
    let routes = "ip route show table all proto 202";
    let setup = || run(&format!("cat {SETTINGS}; ip -br address show lo; {routes}; nft list tables | sort"));
    let before = setup()?;

    for target in dual_stack(1, HTTP_PORT).into_iter().cycle().take(10) {
        run("ip address flush dev lo scope global")?;
        answering_host(lab, target, REPLY_TIMEOUT)?;
    }
    wait_until("n1 has its VIPs again", || Ok(setup()? == before))?;

    run(&format!("echo 0 | tee {SETTINGS}; ip route flush table local proto 202; nft delete table inet redirector"))?;
    wait_until("n1 has its settings, routes and rules again", || Ok(setup()? == before))?;
    wait_until_well(cluster)
}

/// The checks need `accept_local`. That must not let a neighbour speak in the node's name.
fn own_address_cannot_be_spoofed(lab: &Lab) -> Result<()> {
    let own = Role::Node(1).v4();
    let server = lab.host("n1")?.run(|| UdpSocket::bind((own, 5060)))??;
    lab.client().run(|| {
        let spoofer = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::DGRAM, None)?;
        spoofer.set_ip_transparent_v4(true)?;
        spoofer.bind(&SocketAddr::from((own, 0)).into())?;
        UdpSocket::from(spoofer).send_to(b"spoofed", (own, 5060))?;
        UdpSocket::bind("0.0.0.0:0")?.send_to(b"honest", (own, 5060))
    })??;
    server.set_read_timeout(Some(REPLY_TIMEOUT))?;
    let (_, sender) = server.recv_from(&mut [0; 16])?;
    ensure!(sender.ip() != own, "n1 has accepted a datagram from its own address");
    Ok(())
}

fn blocked_port_takes_the_backend_out(cluster: &Cluster) -> Result<()> {
    let lab = &cluster.lab;
    shell(lab, "n1", "nft add rule inet host blocked iif != lo tcp dport 80 drop")?;
    wait_for_hosts(lab, &dual_stack(1, HTTP_PORT), &["b2"], Instant::now())?;
    wait_for_state(cluster, "n1", "not-ready")?;
    ensure!(!cluster.run("n1", &["status"])?.status.success(), "`status` names no problem");
    shell(lab, "n1", "nft flush chain inet host blocked")?;
    wait_until_well(cluster)
}
