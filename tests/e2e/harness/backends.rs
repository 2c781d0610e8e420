//! Waits until backends have a state, or get requests.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::Result;
use lab::testbed::{Role, client_addresses};
use lab::traffic::{ECHO_PORT, HTTP_PORT, ask, fetch};
use redirector::api::view::Backend;
use serde_json::Value;
use xtask::step;

use crate::harness::traffic::Idle;
use crate::harness::{Cluster, wait_until};

/// Time limit for one try. A lost SYN is repeated only after a second.
pub(crate) const TRY: Duration = Duration::from_millis(300);

/// Sends 100 requests or queries from new ports. Returns the backends that responded, or the first error.
pub(crate) fn answering(cluster: &Cluster, targets: &[SocketAddr]) -> Result<BTreeSet<String>> {
    let one = |target: &SocketAddr| match target.port() {
        HTTP_PORT => fetch(*target, "/", None, TRY).map(|response| response.backend),
        _ => ask(*target, None, b"query", TRY),
    };
    cluster.lab.client().run(|| targets.iter().cycle().take(100).map(one).collect())?
}

/// Waits until all new flows to a port work, and reach exactly these backends.
pub(crate) fn wait_for_port(cluster: &Cluster, port: u16, backends: &[&str]) -> Result<()> {
    wait_until(&format!("new flows to port {port} reach {backends:?}"), || {
        Ok(answering(cluster, &cluster.config.targets(port)).is_ok_and(|found| found.iter().eq(backends)))
    })
}

/// The same for TCP and UDP.
pub(crate) fn wait_for_backends(cluster: &Cluster, backends: &[&str]) -> Result<()> {
    let started = Instant::now();
    [HTTP_PORT, ECHO_PORT].into_iter().try_for_each(|port| wait_for_port(cluster, port, backends))?;
    println!("new flows reach {backends:?} after {:.1?}", started.elapsed());
    Ok(())
}

/// Returns whether n1 shows this state for a backend in all its pools.
pub(crate) fn has_state(cluster: &Cluster, backend: &str, state: &str) -> Result<bool> {
    has_state_on(cluster, "n1", backend, state)
}

fn has_state_on(cluster: &Cluster, node: &str, backend: &str, state: &str) -> Result<bool> {
    let mut listed: Vec<Value> = cluster.lab.ask(node, &["get", "backends"])?;
    listed.retain(|one| one["name"] == backend);
    Ok(!listed.is_empty() && listed.iter().all(|one| one["health"]["state"] == state))
}

pub(crate) fn wait_for_state(cluster: &Cluster, backend: &str, state: &str) -> Result<()> {
    wait_until(&format!("{backend} is {state}"), || has_state(cluster, backend, state))
}

/// As [`wait_for_state`], for every node. Each runs its own checks, and applies a commit at its own time.
pub(crate) fn wait_for_state_on_all(cluster: &Cluster, backend: &str, state: &str) -> Result<()> {
    for node in cluster.lab.nodes() {
        wait_until(&format!("{backend} is {state} on {node}"), || has_state_on(cluster, &node, backend, state))?;
    }
    Ok(())
}

/// Waits until every node has found all backends alive. A node ignores the silence of a host that has never responded.
pub(crate) fn wait_until_checked(cluster: &Cluster) -> Result<()> {
    cluster.lab.backends().iter().try_for_each(|backend| wait_for_state_on_all(cluster, backend, "alive"))
}

/// Returns `get backends` of a node.
pub(crate) fn backends(cluster: &Cluster, node: &str) -> Result<Vec<Backend>> {
    cluster.lab.ask(node, &["get", "backends"])
}

/// Waits until these backends have Maglev entries in all of their pools on every node, and the others have none.
pub(crate) fn wait_for_entries(cluster: &Cluster, with: &[&str]) -> Result<()> {
    for node in cluster.lab.nodes() {
        wait_until(&format!("on {node} only {with:?} have entries"), || {
            Ok(backends(cluster, &node)?
                .iter()
                .all(|backend| (backend.entries > 0) == with.contains(&backend.name.as_str())))
        })?;
    }
    Ok(())
}

/// Checks that new connections to all web services work at once, and reach exactly these backends.
pub(crate) fn ensure_new_connections_reach(cluster: &Cluster, backends: &[&str]) -> Result<()> {
    Idle::open(cluster, &cluster.config.targets(HTTP_PORT), 80)?.ensure_on(backends)
}

/// Makes n1 the gateway of b1 and b2 for replies from their own addresses, as mode `nat` needs it.
pub(crate) fn route_replies_through_n1(cluster: &Cluster) -> Result<()> {
    cluster.lab.enable_forwarding()?;
    for backend in 1..=2 {
        let host = cluster.lab.host(&format!("b{backend}"))?;
        for (index, family) in ["-4", "-6"].into_iter().enumerate() {
            let [own, node] = [Role::Backend(backend), Role::Node(1)].map(|role| role.addresses()[index]);
            let routes = client_addresses(own).into_iter().map(|to| format!("route add {to} via {node} table 100"));
            host.ip(&routes.collect::<Vec<_>>())?;
            step::read(host.command("ip").args([family, "rule", "add", "from", &own.to_string(), "lookup", "100"]))?;
        }
    }
    Ok(())
}
