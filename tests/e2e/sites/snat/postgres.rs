//! `examples/postgres`: two services share the port of a primary and its replica, in the client's subnet.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use anyhow::Result;
use lab::testbed::{Lab, Role, Topology, retry, vip4};
use lab::traffic::{POSTGRES_PORT, PostgresSession};

use super::example;
use crate::harness::examples::{apply_host_profiles, wait_until_all_is_well};
use crate::harness::{REPLY_TIMEOUT, wait_until};

const WRITE_PORT: u16 = 5000;
const READ_PORT: u16 = 5001;

/// The second in the file, so that only the probe can make it active.
const PRIMARY: Role = Role::Backend(2);
const REPLICA: Role = Role::Backend(1);

#[test]
fn writes_follow_the_primary_and_reads_reach_both_servers() -> Result<()> {
    let topology = Topology { backends: 2, mtu: 1500, ..Topology::for_test("postgres") };
    let cluster = &example("postgres")?.lab(&topology, &[])?;
    apply_host_profiles(&cluster.lab, &[])?;
    let lab = &cluster.lab;
    lab.start_postgres("b2")?;
    // It listens before it accepts sessions.
    retry(|| query(lab, (PRIMARY.v4(), POSTGRES_PORT), "create user probe"))?;
    lab.start_postgres_replica("b1", PRIMARY.v4().into())?;
    lab.start_agents()?;
    wait_until_all_is_well(lab)?;
    lab.reload_network_managers()?;
    wait_for_servers(lab, WRITE_PORT, &[PRIMARY])?;
    wait_for_servers(lab, READ_PORT, &[PRIMARY, REPLICA])?;

    // SIGQUIT ends its sessions too, as a crash does.
    lab.process("b2-postgres")?.signal(libc::SIGQUIT);
    query(lab, (REPLICA.v4(), POSTGRES_PORT), "select pg_promote()")?;
    wait_for_servers(lab, WRITE_PORT, &[REPLICA])?;
    query(lab, (vip4(1), WRITE_PORT), "create table written ()").map(drop)
}

/// Runs a statement in a new session of the client.
fn query(lab: &Lab, target: impl Into<SocketAddr>, statement: &str) -> Result<String> {
    let target = target.into();
    lab.client().run(|| Ok(PostgresSession::open(target, 3 * REPLY_TIMEOUT)?.query(statement)?.concat()))?
}

/// Waits until 20 sessions in a row to a port of the VIP work, and reach exactly these servers.
fn wait_for_servers(lab: &Lab, port: u16, servers: &[Role]) -> Result<()> {
    let expected: BTreeSet<String> = servers.iter().map(|server| server.v4().to_string()).collect();
    wait_until(&format!("port {port} leads to {expected:?}"), || {
        let reached: Result<BTreeSet<String>> =
            (0..20).map(|_| query(lab, (vip4(1), port), "select host(inet_server_addr())")).collect();
        Ok(reached.is_ok_and(|reached| reached == expected))
    })
}
