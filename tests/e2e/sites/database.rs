//! `examples/database` with a Redis primary and two replicas.

use std::collections::BTreeSet;
use std::io::{self, BufRead as _, BufReader, ErrorKind, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use lab::testbed::{Config, Cut, Pool, Role, Topology, vip4, vip6};
use lab::traffic::HTTP_PORT;
use redirector::api::view::{Backend, Incidents};
use redirector_dataplane::maps::held_vips;
use xtask::step;

use crate::harness::backends::{backends, wait_for_state};
use crate::harness::consensus::consensus_status;
use crate::harness::examples::{SiteFiles, apply_host_profiles, wait_for_hosts, wait_until_all_is_well};
use crate::harness::views::wait_for_event;
use crate::harness::{Cluster, REPLY_TIMEOUT, output_text, wait_until};

const PORT: u16 = 6379;

fn vips() -> [SocketAddr; 2] {
    [(vip4(1), PORT).into(), (vip6(1), PORT).into()]
}

/// A connection to Redis.
struct Redis(BufReader<TcpStream>);

impl Redis {
    fn connect(cluster: &Cluster, to: SocketAddr) -> Result<io::Result<Self>> {
        cluster.lab.client().run(|| {
            let stream = TcpStream::connect_timeout(&to, REPLY_TIMEOUT)?;
            stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
            Ok(Self(BufReader::new(stream)))
        })
    }

    /// Sends a command, and returns the last line of a reply that has this many.
    fn command(&mut self, command: &str, lines: usize) -> io::Result<String> {
        self.0.get_mut().write_all(format!("{command}\r\n").as_bytes())?;
        let mut line = String::new();
        for _ in 0..lines {
            line.clear();
            self.0.read_line(&mut line)?;
        }
        Ok(line.trim().to_owned())
    }

    /// Writes a key, and returns the server's name.
    fn write(&mut self) -> io::Result<String> {
        match self.command("SET key value", 1)? {
            reply if reply == "+OK" => self.command("CONFIG GET dbfilename", 5),
            reply => Err(io::Error::other(reply)),
        }
    }
}

/// Starts `dbN` on the host `bN`, as a primary or as the replica of another server.
fn start_redis(cluster: &Cluster, number: u8, replica_of: Option<u8>) -> Result<()> {
    let host = format!("b{number}");
    let mut redis = cluster.lab.host(&host)?.command("redis-server");
    redis.args(["--protected-mode", "no", "--save", "", "--repl-diskless-sync-delay", "0"]);
    redis.args(["--dbfilename", &format!("db{number}"), "--dir"]);
    redis.arg(cluster.data_dir(&host));
    if let Some(primary) = replica_of {
        redis.args(["--replicaof", &Role::Backend(primary).v4().to_string(), &PORT.to_string()]);
    }
    cluster.lab.start_server(&host, "redis", redis, PORT)
}

/// Makes a server a primary, or the replica of another one.
fn set_role(cluster: &Cluster, number: u8, replica_of: Option<u8>) -> Result<()> {
    let primary = replica_of.map_or_else(|| "NO ONE".to_owned(), |of| format!("{} {PORT}", Role::Backend(of).v4()));
    let mut redis = Redis::connect(cluster, (Role::Backend(number).v4(), PORT).into())??;
    let reply = redis.command(&format!("REPLICAOF {primary}"), 1)?;
    ensure!(reply == "+OK", "{reply}");
    Ok(())
}

/// Starts the example. The primary is the second backend, so that the order alone does not choose it.
fn start() -> Result<Cluster> {
    let files = SiteFiles::example("database")?.with_lab_addresses();
    let cluster = files.lab(&Topology::for_test("database"), &vips().map(|vip| vip.ip()))?;
    apply_host_profiles(&cluster.lab, &[])?;
    for (number, replica_of) in [(2, None), (1, Some(2)), (3, Some(2))] {
        start_redis(&cluster, number, replica_of)?;
    }
    cluster.lab.start_agents()?;
    Ok(cluster)
}

/// Lets the client send to the VIPs through this node.
fn enter_at(cluster: &Cluster, node: &str) -> Result<()> {
    vips().iter().try_for_each(|vip| cluster.lab.steer(&vip.ip().to_string(), &[node]))
}

/// Writes over new connections to both VIPs. Returns the servers that took the writes, or the errors.
fn writers(cluster: &Cluster, connections: usize) -> Result<BTreeSet<String>> {
    let write = |vip| {
        let written = Redis::connect(cluster, vip)?.and_then(|mut redis| redis.write());
        Ok(written.unwrap_or_else(|error| format!("{:?}", error.kind())))
    };
    vips().into_iter().cycle().take(connections).map(write).collect()
}

/// Waits until new connections have this result of [`writers`], and checks it with 90 more.
fn wait_for_writer(cluster: &Cluster, expected: &str) -> Result<()> {
    let started = Instant::now();
    // Nodes apply a switch some milliseconds apart, so the wait needs connections through each of them.
    wait_until(&format!("new connections get {expected}"), || {
        Ok(writers(cluster, 2)?.iter().eq([expected]) && writers(cluster, 60)?.iter().eq([expected]))
    })?;
    println!("new connections get {expected} after {:.1?}", started.elapsed());
    let found = writers(cluster, 90)?;
    ensure!(found.iter().eq([expected]), "90 connections got {found:?} instead of {expected}");
    Ok(())
}

const REFUSED: &str = "ConnectionRefused";

/// Waits until `status` finds no problem, and no incident is open.
fn wait_until_recovered(cluster: &Cluster) -> Result<()> {
    wait_until_all_is_well(&cluster.lab)?;
    wait_until("no incident is open", || {
        let all: Incidents = serde_json::from_str(&cluster.run_ok("n1", &["get", "incidents", "-o", "json"])?)?;
        Ok(all.incidents.iter().all(|incident| incident.ended_at_ms.is_some()))
    })
}

#[test]
fn only_one_server_takes_writes() -> Result<()> {
    let cluster = &start()?;
    replicas_get_nothing(cluster)?;
    enter_at(cluster, "n1")?;
    restart_of_an_agent_keeps_connections(cluster)?;
    old_primary_gets_nothing(cluster)?;
    partitioned_node_does_not_serve(cluster)?;
    wait_until_recovered(cluster)
}

fn replicas_get_nothing(cluster: &Cluster) -> Result<()> {
    for node in cluster.lab.nodes() {
        wait_until(&format!("{node} has the roles"), || {
            let states =
                backends(cluster, &node)?.into_iter().filter_map(|backend| Some(backend.health?.state.to_string()));
            Ok(states.eq(["standby", "active", "standby"]))
        })?;
    }
    wait_for_writer(cluster, "db2")?;
    for node in cluster.lab.nodes() {
        let all = backends(cluster, &node)?;
        ensure!(all.iter().all(|backend| backend.name == "db2" || backend.packets == 0), "{node}: {all:#?}");
    }
    wait_until_recovered(cluster)?;
    cluster.ensure_prints("n1", &["why", "tcp", "192.0.2.99:5000", &vips()[0].to_string()], "redis/db2 is active")?;
    let metrics = cluster.lab.get_ok("n1", "/metrics")?;
    ensure!(metrics.contains(r#"backend_state{pool="redis",backend="db2",state="active"} 1"#), "{metrics}");
    println!("{}{}", cluster.run_ok("n1", &["get", "backends"])?, cluster.run_ok("n1", &["status"])?);
    Ok(())
}

fn restart_of_an_agent_keeps_connections(cluster: &Cluster) -> Result<()> {
    let mut open = Redis::connect(cluster, vips()[0])??;
    thread::scope(|scope| {
        let restart = scope.spawn(|| {
            cluster.restart_agent("n1")?;
            wait_until_recovered(cluster)
        });
        while !restart.is_finished() {
            ensure!(open.write()? == "db2");
            thread::sleep(Duration::from_millis(5));
        }
        restart.join().unwrap_or_else(|payload| std::panic::resume_unwind(payload))
    })
}

/// The primary is killed, a replica is promoted, and the old primary starts again as a second one.
fn old_primary_gets_nothing(cluster: &Cluster) -> Result<()> {
    cluster.lab.process("b2-redis")?.kill()?;
    wait_for_state(cluster, "db2", "not-ready")?;
    wait_for_writer(cluster, REFUSED)?;
    wait_until("`status` names the dead server", || {
        let status = output_text(&cluster.run("n1", &["status"])?);
        Ok(status.contains("service-down") && status.contains("backend-down: redis/db2"))
    })?;
    set_role(cluster, 3, None)?;
    wait_for_writer(cluster, "db3")?;
    start_redis(cluster, 2, None)?;
    for node in cluster.lab.nodes() {
        wait_until(&format!("{node} finds db2 healthy"), || Ok(backends(cluster, &node)?[1].paths_alive == 1))?;
    }
    wait_until_recovered(cluster)?;
    wait_for_writer(cluster, "db3")?;
    wait_for_event(cluster, "n1", "redis/db3 is the active backend")
}

/// Node n3 reaches clients and servers, but no other node. The others switch from db3, which stays alive, to db2.
fn partitioned_node_does_not_serve(cluster: &Cluster) -> Result<()> {
    let mut open = [Redis::connect(cluster, vips()[0])??, Redis::connect(cluster, vips()[1])??];
    cluster.lab.partition(&["n3"], &["n1", "n2"], Cut::BothWays)?;
    enter_at(cluster, "n3")?;
    wait_for_writer(cluster, REFUSED)?;
    enter_at(cluster, "n1")?;
    for redis in &mut open {
        ensure!(redis.write()? == "db3");
    }
    set_role(cluster, 3, Some(2))?;
    wait_for_writer(cluster, "db2")?;
    for redis in &mut open {
        let reply = redis.command("PING", 1);
        ensure!(reply.as_ref().is_err_and(|error| error.kind() == ErrorKind::ConnectionReset), "{reply:?}");
    }
    enter_at(cluster, "n3")?;
    wait_for_writer(cluster, REFUSED)?;
    cluster.lab.heal()?;
    wait_for_writer(cluster, "db2")
}

mod long {
    use super::*;

    /// A node that hears no peer cannot know whether it is the last one alive.
    #[test]
    fn node_that_is_isolated_keeps_only_the_vips_that_it_can_serve() -> Result<()> {
        let topology = Topology { backends: 2, ..Topology::for_test("dbandweb") };
        let mut config = Config::standard(&topology).with_holders();
        // The IPv6 VIPs have routes. The first VIP of each family is that of a database.
        config.vip.iter_mut().filter(|vip| vip.address.contains(':')).for_each(|vip| vip.advertise = "route".into());
        for (pool, number) in config.pool.iter_mut().zip(0..) {
            *pool = Pool { one_active: number < 2, ..Pool::of_all(&topology, &pool.name, "l2", false) };
        }
        let cluster = Cluster::up(&topology, config)?;
        let lab = &cluster.lab;
        let [database, web] = [1, 2].map(|number| SocketAddr::from((vip4(number), HTTP_PORT)));
        lab.route_vips_on_link()?;
        let node = lab.holder(database.ip())?;
        let wait_for_vips = |what: &str, held: [bool; 2], routed: [bool; 2]| {
            wait_until(what, || {
                let now_held = held_vips::held(&cluster.maps(&node)?)?;
                let routes = step::read(lab.host(&node)?.command("ip").args(["-6", "route", "show", "table", "all"]))?;
                let now_routed = [1, 2].map(|number| routes.contains(&format!("blackhole {} ", vip6(number))));
                Ok([database, web].map(|it| now_held.contains(&it.ip())) == held && now_routed == routed)
            })
        };
        let nodes = lab.nodes();
        let others: Vec<&str> = nodes.iter().map(String::as_str).filter(|other| *other != node).collect();
        wait_for_hosts(lab, &[database], &["b1"], Instant::now())?;
        lab.partition(&[&node], &others, Cut::BothWays)?;
        wait_for_vips("the node keeps only the VIPs of the web", [false, true], [false, true])?;
        wait_for_hosts(lab, &[database], &["b1"], Instant::now())?;
        wait_for_hosts(lab, &[web], &["b1", "b2"], Instant::now())?;
        lab.heal()?;
        wait_for_vips("the node has its VIPs again", [true, false], [true, true])?;

        lab.partition(&[&node], &[&others[..], &["b1", "b2"]].concat(), Cut::BothWays)?;
        wait_until("the node has found both backends dead, and has no quorum", || {
            let is_alive =
                |backend: &Backend| backend.health.as_ref().is_some_and(|it| it.state.to_string() == "alive");
            let has_no_quorum = consensus_status(&cluster, &node)?["quorum"] == false;
            Ok(has_no_quorum && !backends(&cluster, &node)?.iter().any(is_alive))
        })?;
        wait_for_vips("a node without backends keeps only the VIPs of the web too", [false, true], [false, true])?;
        wait_for_hosts(lab, &[database], &["b1"], Instant::now()).map(drop)
    }
}
