//! `examples/snat`: nginx on port 8080, behind a router.

use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use lab::testbed::{Topology, source_addresses, vip4};
use lab::traffic::HTTP_PORT;

use super::{ensure_unbroken, example, open_through};
use crate::harness::Cluster;
use crate::harness::examples::{apply_host_profiles, kill_nginx, start_nginx, wait_for_hosts, wait_until_all_is_well};
use crate::harness::vips::wait_for_holder;

const BOTH: [&str; 2] = ["b1", "b2"];
const NGINX_PORT: u16 = 8080;

/// Connections that the dying node translates.
const CONNECTIONS: usize = 200;

/// Connections that the node translates in addition after its return.
const LATER_CONNECTIONS: usize = 30;

/// Time between two rounds of requests while a node returns.
const PAUSE: Duration = Duration::from_millis(100);

fn web() -> [SocketAddr; 1] {
    [(vip4(1), HTTP_PORT).into()]
}

#[test]
fn connections_to_untouched_servers_survive_their_node() -> Result<()> {
    let topology = Topology { nodes: 2, backends: 2, mtu: 1500, ..Topology::for_test("snat") };
    let cluster = &example("snat")?.lab(&topology, &[])?;
    cluster.lab.move_backends_behind_router()?;
    apply_host_profiles(&cluster.lab, &[])?;
    let lab = &cluster.lab;
    for backend in BOTH {
        start_nginx(lab, backend, NGINX_PORT)?;
    }
    lab.start_agents()?;
    wait_until_all_is_well(lab)?;
    lab.reload_network_managers()?;
    wait_for_hosts(lab, &web(), &BOTH, Instant::now())?;

    connections_survive_their_node(cluster)?;

    kill_nginx(lab, "b1")?;
    wait_for_hosts(lab, &web(), &["b2"], Instant::now())
}

/// The VIP's holder dies under connections that it translates, and returns without its maps. Then the node dies that has
/// stood in for it.
fn connections_survive_their_node(cluster: &Cluster) -> Result<()> {
    let lab = &cluster.lab;
    let victim = wait_for_holder(cluster, vip4(1).into())?;
    let address = source_addresses(victim.trim_start_matches('n').parse()?)[0];
    let mut open = open_through(cluster, address, CONNECTIONS)?;

    let died = lab.kill(&victim)?;
    ensure_unbroken(&mut open).context("after the death")?;
    println!("all {CONNECTIONS} connections have responded {:.1?} after the death", died.elapsed());
    let temporary_holder = wait_for_holder(cluster, address)?;

    // The other half stays idle, so only the flow sync can bring it back to the node.
    let busy = &mut open[..CONNECTIONS / 2];
    thread::scope(|scope| {
        let returning = scope.spawn(|| {
            lab.boot(&victim)?;
            lab.wait_for_voters()?;
            lab.wait_until_healthy()?;
            wait_until_all_is_well(lab)
        });
        while !returning.is_finished() {
            ensure_unbroken(busy).context("during the return")?;
            thread::sleep(PAUSE);
        }
        returning.join().expect("waiting does not panic")
    })?;
    ensure!(lab.holder(address)? == victim, "{victim} has not taken {address} back");

    // A node that has forgotten its ports would give them away again.
    open.extend(open_through(cluster, address, LATER_CONNECTIONS)?);
    ensure_unbroken(&mut open).context("after the return")?;

    lab.kill(&temporary_holder)?;
    ensure_unbroken(&mut open).context("after the death of the temporary holder")
}
