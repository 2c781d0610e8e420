//! The `mysql` probe of real MariaDB servers. They block a host that connects too often without a login.

use std::fs;
use std::io::Read as _;
use std::net::{SocketAddr, TcpStream};
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use lab::testbed::{Role, Topology};
use redirector::api::view::{Path, PathState};
use redirector_agent::PathStatus;

use crate::harness::views::paths;
use crate::harness::{Cluster, REPLY_TIMEOUT, all_service_kinds, wait_until};

const PORT: u16 = 3306;
/// The server's default for `max_connect_errors`.
const MAX_ERRORS: u64 = 100;
const PROBE: &str = "kind = \"mysql\"\ninterval = \"100ms\"\ntimeout = \"100ms\"";

/// Starts MariaDB on a backend, with this user for all hosts. The server knows the node by name: it counts the errors of
/// no others. It has a temporary directory of its own, since a server that starts deletes all temporary tables there.
fn start_server(cluster: &Cluster, backend: &str, user: &str) -> Result<()> {
    /// The parameters are the directory, the node's address and the user.
    const SCRIPT: &str = r#"set -e
cd "$1"
mkdir data tmp
export TMPDIR="$PWD/tmp"
echo "$2 n1" > hosts
mount --bind hosts /etc/hosts
run() { exec mariadbd --no-defaults --user=root --datadir="$PWD/data" --skip-innodb --default-storage-engine=Aria "$@"; }
{
    printf 'CREATE DATABASE mysql;\nUSE mysql;\nSET @auth_root_socket = NULL;\n'
    cat /usr/share/mysql/mysql_system_tables.sql /usr/share/mysql/mysql_system_tables_data.sql
    printf "FLUSH PRIVILEGES;\nCREATE USER '%s'@'%%';\n" "$3"
} | (run --bootstrap)
run --socket="$PWD/socket" --pid-file="$PWD/pid" --bind-address='*'"#;
    let directory = cluster.lab.directory().join(format!("{backend}-mariadb"));
    fs::create_dir_all(&directory)?;
    let mut command = cluster.lab.host(backend)?.command("unshare");
    command.args(["--mount", "sh", "-c", SCRIPT, "sh"]).arg(&directory);
    command.arg(Role::Node(1).v4().to_string()).arg(user).stdin(Stdio::null());
    let server = cluster.lab.spawn(backend, "mariadb", command)?;
    ensure!(server.alive(), "{}", server.log_tail());
    Ok(())
}

/// Returns the state of a backend's only path.
fn health(cluster: &Cluster, backend: &str) -> Result<PathStatus> {
    let mut paths = paths(cluster, "n1")?.into_iter();
    paths.find(|path: &Path| path.backend == backend).and_then(|path| path.health).context("the path has no state")
}

/// Waits until a backend has responded to `count` probes.
fn wait_for_successes(cluster: &Cluster, backend: &str, count: u64) -> Result<()> {
    let successes = || Ok::<_, anyhow::Error>(health(cluster, backend)?.probe.context("there is no probe")?.succeeded);
    wait_until(&format!("{backend} has answered {count} probes"), || Ok(successes()? >= count)).with_context(|| {
        cluster.lab.process(&format!("{backend}-mariadb")).map(|server| server.log_tail()).unwrap_or_default()
    })
}

#[test]
fn mysql_probes_do_not_block_the_node() -> Result<()> {
    let topology = Topology { nodes: 1, backends: 2, ..Topology::for_test("mysql") };
    let mut config = all_service_kinds(&topology, &["l2"]);
    config.pool.truncate(1);
    config.vip.truncate(1);
    config.service.retain(|service| service.pool == config.pool[0].name);
    config.pool[0].probe = PROBE.parse()?;
    config.pool[0].health.l4_check = Some("off".into());
    let cluster = Cluster::without_agents(&topology, config)?;
    // The first server accepts the probe's login, the second one denies it.
    let servers = [("b1", "redirector"), ("b2", "app")];
    for (backend, user) in servers {
        start_server(&cluster, backend, user)?;
    }
    cluster.lab.start_agents()?;
    for (backend, _) in servers {
        // Each step has its own time limit, since a busy machine starts the server late and lets some probes time out.
        for count in (10..=MAX_ERRORS + 10).step_by(10) {
            wait_for_successes(&cluster, backend, count)?;
        }
    }
    let denied = cluster.lab.process("b2-mariadb")?.log_tail();
    ensure!(denied.contains("Access denied for user 'redirector'@'n1'"), "{denied}");

    cluster.lab.process("b1-mariadb")?.stop()?;
    wait_until("the stopped server is out, since it refuses connections", || {
        let health = health(&cluster, "b1")?;
        Ok(health.state == PathState::Suspect && health.reason.unwrap_or_default().contains("Connection refused"))
    })?;

    // The server does count: connections without a login block the node.
    let server = SocketAddr::new(Role::Backend(2).v4().into(), PORT);
    cluster.lab.host("n1")?.run(|| -> Result<()> {
        for _ in 0..=MAX_ERRORS {
            let mut stream = TcpStream::connect_timeout(&server, REPLY_TIMEOUT)?;
            stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
            ensure!(stream.read(&mut [0; 128])? > 0, "the server does not greet");
        }
        Ok(())
    })??;
    wait_until("the server has blocked the node", || {
        let reason = health(&cluster, "b2")?.reason.unwrap_or_default();
        // ER_HOST_IS_BLOCKED
        Ok(reason.contains("server returned error 1129"))
    })
}
