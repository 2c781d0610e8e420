//! What clients notice when a backend fails, with the default settings for its flows.

use std::io::ErrorKind;
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::testbed::Topology;
use lab::traffic::{ECHO_PORT, HTTP_PORT, ask};

use super::{PROBE, start_with_endpoints};
use crate::harness::backends::{
    ensure_new_connections_reach, wait_for_backends, wait_for_entries, wait_for_state, wait_until_checked,
};
use crate::harness::clients::{
    OUTAGE_MAX, ensure_calls_move, ensure_reset_on, open_busy, start_calls, wait_for_lines, wait_for_replies,
};
use crate::harness::servers::{connect_from, forget};
use crate::harness::traffic::{Idle, ensure_unbroken};
use crate::harness::{Cluster, REPLY_TIMEOUT, all_service_kinds, ensure_for, wait_until};

#[test]
fn clients_leave_backends_that_die_or_refuse() -> Result<()> {
    let topology = Topology::for_test("dead");
    let mut config = all_service_kinds(&topology, &["l2"]);
    // The other two pools have nothing but names and addresses.
    for pool in &mut config.pool[1..3] {
        pool.probe = PROBE.parse()?;
    }
    let (cluster, _endpoints) = start_with_endpoints(&topology, config)?;
    missing_vip_breaks_no_connection_of_others(&cluster)?;
    wait_until_checked(&cluster)?;
    clients_leave_an_unreachable_backend(&cluster)?;
    clients_leave_a_refusing_backend(&cluster)?;
    only_host_that_returns_gets_all_new_flows(&cluster)
}

fn clients_leave_an_unreachable_backend(cluster: &Cluster) -> Result<()> {
    let calls = start_calls(cluster, &cluster.config.targets(ECHO_PORT))?;
    let busy = open_busy(cluster, &cluster.config.targets(HTTP_PORT), 48)?;
    let forgotten = connect_from_fixed_ports(cluster)?;

    cluster.lab.unplug("b1")?;
    forgotten.into_iter().try_for_each(|connection| forget(&connection))?;
    connect_from_fixed_ports(cluster).context("from ports whose flows were on b1")?;
    ensure_calls_move(calls)?;
    ensure_reset_on(&busy.finish(), "b1")?;
    ensure_new_flows_reach(cluster, &["b2", "b3"])
}

/// A NAT gateway or a proxy uses its ports again.
fn connect_from_fixed_ports(cluster: &Cluster) -> Result<Vec<TcpStream>> {
    let connect = |vip| (2_000..2_030).map(move |port| connect_from(port, vip, 2 * REPLY_TIMEOUT));
    cluster.lab.client().run(|| cluster.config.targets(HTTP_PORT).into_iter().flat_map(connect).collect())?
}

/// Once the tables have left a backend, no query from a new port may count as an old flow of it.
fn ensure_new_flows_reach(cluster: &Cluster, backends: &[&str]) -> Result<()> {
    wait_for_entries(cluster, backends)?;
    for vip in cluster.config.targets(ECHO_PORT).repeat(20) {
        cluster.lab.client().run(|| ask(vip, None, b"query", REPLY_TIMEOUT))??;
    }
    ensure_new_connections_reach(cluster, backends)
}

/// The host of b2 is alive, but refuses everything, as after the end of its servers. Less than half of the pool is healthy
/// then, but panic mode would only add backends that cannot serve.
fn clients_leave_a_refusing_backend(cluster: &Cluster) -> Result<()> {
    let calls = start_calls(cluster, &cluster.config.targets(ECHO_PORT))?;
    let busy = open_busy(cluster, &cluster.config.targets(HTTP_PORT), 48)?;
    cluster.lab.refuse("b2", "meta l4proto tcp reject with tcp reset")?;
    cluster.lab.refuse("b2", "udp dport 7 reject")?;
    // The clients' sockets report errors until their flows have moved.
    wait_for_replies(&calls)?;
    let calls = calls.finish()?;
    ensure!(calls.moved > 0 && Duration::from_micros(calls.gap_max_us) < OUTAGE_MAX, "{calls:#?}");
    ensure_reset_on(&busy.finish(), "b2")?;
    ensure_new_flows_reach(cluster, &["b3"])
}

fn only_host_that_returns_gets_all_new_flows(cluster: &Cluster) -> Result<()> {
    cluster.lab.unplug("b2")?;
    cluster.lab.unplug("b3")?;
    wait_for_state(cluster, "b1", "panic")?;
    for vip in cluster.config.targets(HTTP_PORT) {
        wait_until(&format!("{vip} refuses its clients"), || {
            let connected =
                cluster.lab.client().run(|| TcpStream::connect_timeout(&vip, Duration::from_millis(500)))?;
            Ok(connected.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused))
        })?;
    }
    cluster.lab.plug("b1")?;
    wait_for_backends(cluster, &["b1"])?;
    wait_for_state(cluster, "b3", "down")
}

/// A service is new, and its VIP still missing on b1. Other services of the pool have connections there.
fn missing_vip_breaks_no_connection_of_others(cluster: &Cluster) -> Result<()> {
    const VIP: &str = "10.77.100.99";
    for backend in ["b2", "b3"] {
        cluster.lab.host(backend)?.ip(&[format!("address add {VIP} dev lo")])?;
    }
    let mut idle = Idle::open(cluster, &cluster.config.targets(HTTP_PORT)[..1], 48)?;
    cluster.run_ok("n1", &["add", "vip", VIP])?;
    let vip = format!("vip={VIP}");
    cluster.run_ok("n1", &["add", "service", "new", &vip, "ports=80", "protocol=tcp", "pool=l2-stateless-v4"])?;
    cluster.wait_for_output("n1", &["get", "backends", "l2-stateless-v4/b1"], "partial")?;
    ensure_for(Duration::from_secs(1), || idle.ensure_on(&["b1", "b2", "b3"]))?;
    cluster.run_ok("n1", &["remove", "service", "new", "--force"]).map(drop)
}

mod long {
    use super::*;

    /// The decapsulator also responds to the heartbeats of paths without a tunnel, whose packets do not need it.
    #[test]
    fn dead_decapsulator_ends_only_the_flows_of_its_tunnels() -> Result<()> {
        let topology = Topology { nodes: 2, between: true, ..Topology::for_test("nodecap") };
        let mut config = all_service_kinds(&topology, &["l2", "ipip"]).with_fabrics(&topology);
        config.heartbeat = Some("50ms x 3".into());
        for pool in config.pool.iter_mut().filter(|pool| pool.mode == "ipip") {
            // The probes go to the backends' own addresses, so they bypass the tunnel.
            pool.health.l4_check = Some("off".into());
            pool.probe = format!("kind = 'tcp'\nport = {HTTP_PORT}").parse()?;
        }
        let cluster = Cluster::up(&topology, config)?;
        cluster.lab.wait_for_paths()?;
        let web = cluster.config.targets(HTTP_PORT);
        let direct = open_busy(&cluster, &web[..4], 48)?;
        let tunnelled = open_busy(&cluster, &web[4..], 48)?;
        let calls = start_calls(&cluster, &cluster.config.targets(ECHO_PORT)[4..])?;

        cluster.lab.process("b1-decap")?.stop()?;
        ensure_calls_move(calls)?;
        ensure_reset_on(&tunnelled.finish(), "b1")?;
        ensure_new_flows_reach(&cluster, &["b2", "b3"])?;
        wait_for_lines(&direct)?;
        let direct = direct.finish();
        ensure!(direct.backends.contains_key("b1"), "{direct:#?}");
        ensure_unbroken(&direct)
    }
}
