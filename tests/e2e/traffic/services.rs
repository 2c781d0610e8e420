//! Requests to every kind of service, and other packets that clients send to VIPs.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;

use anyhow::{Result, ensure};
use lab::testbed::{Fabric, Topology};
use lab::traffic::{ECHO_PORT, HTTP_PORT, ask, fetch};
use redirector_ebpf::reason::Reason;
use redirector_tables::liveness::LivenessTables as _;

use crate::harness::requests::{check_datagrams, check_icmp_echo, check_requests, ports_without_service_are_rejected};
use crate::harness::traffic::ensure_unbroken;
use crate::harness::{Cluster, REPLY_TIMEOUT, all_service_kinds, wait_for};

#[test]
fn all_services_reply() -> Result<()> {
    let topology = Topology::for_test("services");
    let config = all_service_kinds(&topology, &["l2", "ipip", "gue"]);
    let cluster = Cluster::up(&topology, config)?;
    check_all_protocols(&cluster)?;
    cluster.ensure_no_drops()?;
    ports_without_service_are_rejected(&cluster)?;
    connections_of_a_client_stay_together(&cluster)
}

/// Nodes forward packets with a forward header there.
#[test]
fn all_services_reply_across_routers() -> Result<()> {
    let topology = Topology { fabric: Fabric::Routed, ..Topology::for_test("routed") };
    let cluster = Cluster::up(&topology, all_service_kinds(&topology, &["gue", "ipip"]))?;
    check_all_protocols(&cluster)?;
    ports_without_service_are_rejected(&cluster)?;
    forwarded_packets_survive_a_new_key(&cluster)
}

fn check_all_protocols(cluster: &Cluster) -> Result<()> {
    check_requests(cluster)?;
    check_datagrams(cluster, b"one datagram", 16)?;
    // Larger than any MTU: the client sends fragments, which must all reach the same backend.
    check_datagrams(cluster, &[b'x'; 4000], 12)?;
    check_icmp_echo(cluster)
}

fn forwarded_packets_survive_a_new_key(cluster: &Cluster) -> Result<()> {
    let traffic = cluster.start_workload()?;
    let key_ids = || anyhow::Ok(cluster.maps("n2")?.liveness.heartbeat_config()?.key_ids);
    let [old, _] = key_ids()?;
    cluster.ensure_prints("n1", &["pki", "rotate"], "all nodes use the new heartbeat key")?;
    wait_for("only a new key is left", key_ids, |ids| ids[0] != old && ids[1] == 0)?;
    cluster.restart_agent("n2")?;
    cluster.lab.wait_until_healthy()?;
    // New UDP flows go to their slots' owners.
    let hops = cluster.count_hops()?;
    check_datagrams(cluster, b"one datagram", 16)?;
    ensure!(cluster.count_hops()? > hops, "no packet was forwarded with the new key");
    ensure_unbroken(&traffic.finish()?.1)?;
    for reason in [Reason::ForwardBadAuth, Reason::HeartbeatBadAuth] {
        ensure!(cluster.count_on_all(reason)? == 0, "nodes have counted {}", reason.name());
    }
    Ok(())
}

/// With `hash = "client"`, all connections of a client reach one backend, by TCP and UDP, to stateless and stateful
/// services.
fn connections_of_a_client_stay_together(cluster: &Cluster) -> Result<()> {
    cluster.edit_file("n1", "[[service]]\n", "[[service]]\nhash = 'client'\n")?;
    cluster.run_ok("n1", &["apply", "--force", &cluster.file("n1")])?;
    // A port of an earlier tracked flow would keep that flow's backend.
    cluster.lab.client().run(|| fs::write("/proc/sys/net/ipv4/ip_local_port_range", "5000 9999"))??;
    cluster.lab.client().run(|| {
        for web in cluster.config.targets(HTTP_PORT) {
            let mut backends = BTreeSet::new();
            for _ in 0..12 {
                backends.insert(fetch(web, "/", None, REPLY_TIMEOUT)?.backend);
                let echo = SocketAddr::new(web.ip(), ECHO_PORT);
                backends.insert(ask(echo, None, b"together", REPLY_TIMEOUT)?);
            }
            ensure!(backends.len() == 1, "one client has reached {backends:?} at {web}");
        }
        Ok(())
    })?
}
