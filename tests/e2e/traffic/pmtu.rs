//! Path MTU discovery: tunnels have a smaller MTU than the client.

use std::net::UdpSocket;

use anyhow::{Result, ensure};
use lab::testbed::{Config, Fabric, HostProfile, Topology};
use lab::traffic::{ECHO_PORT, HTTP_PORT, upload};
use redirector_ebpf::reason::Reason;

use crate::harness::servers::set_mtu_probing;
use crate::harness::views::{paths, wait_for_event};
use crate::harness::{Cluster, WAIT_TIMEOUT, all_service_kinds, pool_of, targets, wait_until};

#[test]
fn clients_learn_the_mtu_of_tunnels() -> Result<()> {
    let topology = Topology { nodes: 2, backends: 1, mtu: 1500, ..Topology::for_test("pmtu") };
    let config = all_service_kinds(&topology, &["ipip", "gue"]);
    let cluster = Cluster::without_agents(&topology, config)?;
    // Without Docker, forwarding is off.
    cluster
        .lab
        .apply_profiles(&[HostProfile::StrictRpFilter, HostProfile::Firewall, HostProfile::ExtraAddresses], &[])?;
    cluster.lab.start_agents()?;
    let body: String =
        (0_u32..).flat_map(|number| format!("{number:08x}").into_bytes()).take(1 << 20).map(char::from).collect();
    cluster.lab.client().run(|| -> Result<()> {
        for target in targets(&cluster.config, HTTP_PORT) {
            let backend = upload(target, &body, WAIT_TIMEOUT)?;
            ensure!(backend.starts_with('b'), "{target} was served by {backend}");
        }
        Ok(())
    })??;
    let messages: u64 =
        cluster.lab.nodes().iter().map(|node| cluster.count(node, Reason::IcmpTooBigSent)).sum::<Result<_>>()?;
    ensure!(messages > 0, "no ICMP message was sent");
    every_ingress_node_reports_the_mtu(&cluster)
}

/// All flows enter at each node in turn. The ICMP message must come even if another node owns the flow.
fn every_ingress_node_reports_the_mtu(cluster: &Cluster) -> Result<()> {
    for node in cluster.lab.nodes() {
        for target in targets(&cluster.config, ECHO_PORT) {
            cluster.lab.steer(&target.ip().to_string(), &[&node])?;
        }
        cluster.lab.client().run(|| -> Result<()> {
            for target in targets(&cluster.config, ECHO_PORT) {
                // Fills the MTU of the client's link.
                let datagram = vec![b'x'; if target.is_ipv4() { 1472 } else { 1452 }];
                // With this many flows, another node almost certainly owns one.
                for _ in 0..8 {
                    let socket = UdpSocket::bind((if target.is_ipv4() { "0.0.0.0" } else { "::" }, 0))?;
                    set_mtu_probing(&socket, target.ip())?;
                    socket.connect(target)?;
                    let what = format!("{node} reports the MTU to {}", pool_of(&cluster.config, target.ip()));
                    wait_until(&what, || {
                        let error = socket.send(&datagram).err();
                        Ok(error.is_some_and(|error| error.raw_os_error() == Some(libc::EMSGSIZE)))
                    })?;
                }
            }
            Ok(())
        })??;
    }
    Ok(())
}

#[test]
fn node_learns_the_mtu_behind_a_router() -> Result<()> {
    let topology = Topology { nodes: 1, backends: 1, fabric: Fabric::Routed, ..Topology::for_test("routermtu") };
    let cluster = Cluster::up(&topology, Config::standard(&topology))?;
    cluster.lab.host("r1")?.ip(&["link set b1 mtu 1400"])?;
    let body = "x".repeat(100_000);
    let targets = cluster.config.targets(HTTP_PORT);
    cluster
        .lab
        .client()
        .run(|| targets.iter().try_for_each(|target| upload(*target, &body, WAIT_TIMEOUT).map(drop)))??;
    let paths = paths(&cluster, "n1")?;
    ensure!(paths.iter().all(|path| path.mtu == 1400), "{paths:#?}");
    for (router, backend) in [("10.77.0.1", "10.77.2.1"), ("fd77::1", "fd77::2:1")] {
        wait_for_event(&cluster, "n1", &format!("the router {router} reports an MTU of 1400 towards {backend}"))?;
    }
    Ok(())
}
