//! Backends that were removed from the configuration, and still have flows.

use anyhow::Result;
use lab::testbed::Topology;
use lab::traffic::{ECHO_PORT, HTTP_PORT};

use crate::harness::clients::{ensure_calls_move, start_calls};
use crate::harness::traffic::Idle;
use crate::harness::{Cluster, all_service_kinds};

/// No check would notice that the backend has stopped serving these flows.
#[test]
fn udp_flows_leave_a_removed_backend_without_l4_checks_and_connections_stay() -> Result<()> {
    let topology = Topology { nodes: 1, ..Topology::for_test("unchecked") };
    let mut config = all_service_kinds(&topology, &["l2"]);
    config.pool.iter_mut().for_each(|pool| pool.health.l4_check = Some("off".into()));
    let mut cluster = Cluster::up(&topology, config)?;
    let calls = start_calls(&cluster, &cluster.config.targets(ECHO_PORT))?;
    let mut connections = Idle::open(&cluster, &cluster.config.targets(HTTP_PORT), 100)?;

    cluster.config.pool.iter_mut().for_each(|pool| pool.backend.truncate(2));
    cluster.apply()?;
    cluster.lab.refuse("b3", &format!("udp dport {ECHO_PORT} drop"))?;
    ensure_calls_move(calls)?;
    connections.ensure_on(&["b1", "b2", "b3"])
}
