//! The `mysql` probe of real MariaDB servers. They block a host that connects too often without a login.

use std::fs;
use std::io::Read as _;
use std::net::{SocketAddr, TcpStream};

use anyhow::{Context as _, Result, ensure};
use lab::testbed::{Role, Topology};
use redirector::api::view::{CheckResult, Path, PathState, ProblemKind};
use redirector_agent::PathStatus;

use crate::harness::views::{paths, wait_for_problem};
use crate::harness::{Cluster, REPLY_TIMEOUT, one_service, output_text, wait_until};

const PORT: u16 = 3306;
/// The server's `max_connect_errors`.
const MAX_ERRORS: u64 = 20;
const PASSWORD_FILE: &str = "redirector/passwords/db";
const PROBE: &str = "kind = \"mysql\"\ninterval = \"100ms\"\ntimeout = \"100ms\"";

/// Starts MariaDB on a backend, with this user for all hosts. The server knows the node by name: it counts the errors of
/// no others. It has a temporary directory of its own, since a server that starts deletes all temporary tables there.
fn start_server(cluster: &Cluster, backend: &str, user: &str) -> Result<()> {
    /// The parameters are the directory, the node's address, the user and [`MAX_ERRORS`].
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
    printf "FLUSH PRIVILEGES;\nCREATE USER %s;\n" "$3"
} | (run --bootstrap)
run --socket="$PWD/socket" --pid-file="$PWD/pid" --bind-address='*' --max-connect-errors=$4"#;
    let directory = cluster.lab.directory().join(format!("{backend}-mariadb"));
    fs::create_dir_all(&directory)?;
    let mut command = cluster.lab.host(backend)?.command("unshare");
    command.args(["--mount", "sh", "-c", SCRIPT, "sh"]).arg(&directory);
    command.arg(Role::Node(1).v4().to_string()).arg(user).arg(MAX_ERRORS.to_string());
    cluster.lab.start_server(backend, "mariadb", command, PORT)
}

/// Returns the state of a backend's only path.
fn health(cluster: &Cluster, backend: &str) -> Result<PathStatus> {
    let mut paths = paths(cluster, "n1")?.into_iter();
    paths.find(|path: &Path| path.backend == backend).and_then(|path| path.health).context("the path has no state")
}

/// Waits until a backend has responded to `count` probes.
fn wait_for_successes(cluster: &Cluster, backend: &str, count: u64) -> Result<()> {
    let successes = || Ok::<_, anyhow::Error>(health(cluster, backend)?.probe.context("there is no probe")?.succeeded);
    wait_until(&format!("{backend} has answered {count} probes"), || Ok(successes()? >= count))
}

fn failures(cluster: &Cluster, backend: &str) -> Result<u64> {
    Ok(health(cluster, backend)?.probe.context("there is no probe")?.failed)
}

fn wait_for_result(cluster: &Cluster, backend: &str, expected: CheckResult) -> Result<()> {
    wait_until(&format!("the probe of {backend} is {expected:?}, and its path follows"), || {
        let PathStatus { probe, state, .. } = health(cluster, backend)?;
        let is_alive = matches!(state, PathState::Alive | PathState::Unchecked);
        Ok(probe.is_some_and(|probe| probe.result == expected) && is_alive == (expected != CheckResult::Unhealthy))
    })
}

#[test]
fn mysql_probes_are_quiet_and_do_not_block_the_node() -> Result<()> {
    let topology = Topology { nodes: 1, backends: 2, ..Topology::for_test("mysql") };
    let mut config = one_service(&topology);
    config.pool[0].probe = PROBE.parse()?;
    config.pool[0].health.l4_check = Some("off".into());
    let mut cluster = Cluster::without_agents(&topology, config)?;
    // The first server accepts the probe's login, the second one denies it.
    let servers = [("b1", "redirector"), ("b2", "app IDENTIFIED BY 'secret'")];
    for (backend, user) in servers {
        start_server(&cluster, backend, user)?;
    }
    cluster.lab.write_etc_file(PASSWORD_FILE, "")?;
    cluster.lab.start_agents()?;
    for (backend, _) in servers {
        wait_for_successes(&cluster, backend, 2 * MAX_ERRORS)?;
    }
    // A probe that times out on a busy machine may cost two more lines.
    let log = cluster.lab.process("b2-mariadb")?.log_tail();
    let lines = log.matches("'n1'").count() as u64;
    ensure!((1..=1 + 2 * failures(&cluster, "b2")?).contains(&lines), "{log}");

    frozen_server_returns(&cluster)?;
    missing_password_is_reported(&mut cluster)?;
    unfinished_logins_block_the_node(&cluster)
}

/// A server that wakes up would count each connection that a probe has abandoned.
fn frozen_server_returns(cluster: &Cluster) -> Result<()> {
    let server = cluster.lab.process("b1-mariadb")?;
    let before = failures(cluster, "b1")?;
    server.signal(libc::SIGSTOP);
    wait_until("many probes have failed", || Ok(failures(cluster, "b1")? > before + 2 * MAX_ERRORS))?;
    server.signal(libc::SIGCONT);
    wait_for_result(cluster, "b1", CheckResult::Healthy)
}

fn missing_password_is_reported(cluster: &mut Cluster) -> Result<()> {
    cluster.config.pool[0].probe = format!("{PROBE}\nuser = 'app'\npassword_file = '/etc/{PASSWORD_FILE}'").parse()?;
    cluster.lab.configure(&cluster.config)?;
    let apply = ["apply", "--force", &cluster.file("n1")];
    let rejected = cluster.run("n1", &apply)?;
    ensure!(!rejected.status.success() && output_text(&rejected).contains(PASSWORD_FILE), "{rejected:?}");
    cluster.lab.write_etc_file(PASSWORD_FILE, "secret\n")?;
    cluster.run_ok("n1", &apply)?;
    wait_for_result(cluster, "b1", CheckResult::Unhealthy)?;

    cluster.lab.write_etc_file(PASSWORD_FILE, "")?;
    cluster.restart_agent("n1")?;
    wait_for_problem(cluster, "n1", ProblemKind::ConfigNotApplied, PASSWORD_FILE)?;
    wait_for_result(cluster, "b2", CheckResult::Unknown)
}

fn unfinished_logins_block_the_node(cluster: &Cluster) -> Result<()> {
    // No probe runs without the password, so no successful login resets the count.
    let server = SocketAddr::new(Role::Backend(2).v4().into(), PORT);
    cluster.lab.host("n1")?.run(|| -> Result<()> {
        for _ in 0..2 * MAX_ERRORS {
            let mut stream = TcpStream::connect_timeout(&server, REPLY_TIMEOUT)?;
            stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
            ensure!(stream.read(&mut [0; 128])? > 0, "the server does not greet");
        }
        Ok(())
    })??;
    cluster.lab.write_etc_file(PASSWORD_FILE, "secret")?;
    wait_until("the server has blocked the node", || {
        let reason = health(cluster, "b2")?.reason.unwrap_or_default();
        // ER_HOST_IS_BLOCKED
        Ok(reason.contains("server returned error 1129"))
    })
}
