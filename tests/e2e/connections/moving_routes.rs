//! Packets arrive at another node every 100 ms, while all pools change.
//!
//! The IPv4 VIPs have holders, and move as their client sees it: its neighbour entries change. The IPv6 VIPs have an ECMP
//! route, whose next hops change.

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use lab::testbed::{Config, Pool, Role, Topology, VIPS6, Vip, vip4, vip6};
use lab::traffic::{KeptConnection, LongConnections, Server, fetch_large};
use redirector_ebpf::reason::Reason;

use crate::harness::backends::{route_replies_through_n1, wait_for_entries};
use crate::harness::clients::{open_busy, wait_for_lines};
use crate::harness::consensus::wait_until_redundant;
use crate::harness::flows::send_new_flows_to;
use crate::harness::traffic::ensure_unbroken;
use crate::harness::{Cluster, REPLY_TIMEOUT, WAIT_TIMEOUT, output_text};

const INTERVAL: Duration = Duration::from_millis(100);
const BACKENDS: [&str; 2] = ["b1", "b2"];
/// Each mode has a VIP and a pool of each family.
const MODES: [&str; 4] = ["l2", "ipip", "nat", "snat"];
/// The services of a VIP: their names, ports and settings.
const KINDS: [(&str, u16, &str); 3] = [
    ("stateless", 8081, "stateful = false"),
    ("stateful", 8082, "stateful = true"),
    ("scheduled", 8083, "scheduler = 'round-robin'"),
];
/// The next hops of the route, in turn.
const ROUTES: [&[&str]; 5] = [&["n1", "n2", "n3"], &["n2"], &["n3", "n1"], &["n1", "n2"], &["n3"]];
/// Clients that make short connections at the same time.
const CLIENTS: usize = 8;

/// Returns the configuration, and the addresses of all its services.
fn config(topology: &Topology) -> (Config, Vec<SocketAddr>) {
    let mut config = Config::default();
    let mut targets = Vec::new();
    for (number, mode) in (1..).zip(MODES) {
        for (vip, advertise) in [(IpAddr::from(vip4(number)), "arp"), (vip6(number).into(), "none")] {
            let pool = format!("{mode}-{advertise}");
            config.vip.push(Vip { advertise: advertise.into(), ..Vip::new(vip) });
            config.pool.push(Pool::of_all(topology, &pool, mode, vip.is_ipv6()));
            for (kind, port, setting) in KINDS.into_iter().filter(|(kind, ..)| (mode, *kind) != ("snat", "stateless")) {
                config.more += &format!(
                    "[[service]]\nname = '{pool}-{kind}'\nvip = '{vip}'\nprotocol = 'tcp'\nports = {port}\n\
                     pool = '{pool}'\n{setting}\n"
                );
                targets.push((vip, port).into());
            }
        }
    }
    (config, targets)
}

#[test]
fn moving_vips_and_routes_break_no_connection_while_pools_change() -> Result<()> {
    let topology = Topology { backends: 2, ..Topology::for_test("moving") };
    let (config, targets) = config(&topology);
    let cluster = &Cluster::without_agents(&topology, config)?;
    let mut servers = Vec::new();
    for backend in BACKENDS {
        for (_, port, _) in KINDS {
            servers.push(cluster.lab.host(backend)?.run(|| Server::start_http(backend, port))??);
        }
    }
    route_replies_through_n1(cluster)?;
    cluster.lab.route_vips_on_link()?;
    cluster.lab.steer(VIPS6, ROUTES[0])?;
    cluster.lab.start_agents()?;
    wait_until_redundant(cluster)?;

    let stop = &AtomicBool::new(false);
    let targets = &targets;
    thread::scope(|scope| {
        let mut workers = vec![scope.spawn(|| keep_moving(cluster, stop))];
        for first in 0..CLIENTS {
            workers.push(scope.spawn(move || cluster.lab.client().run(|| keep_connecting(targets, first, stop))?));
        }
        let changed = change_pools(cluster, targets);
        stop.store(true, Ordering::Relaxed);
        workers.into_iter().try_for_each(|worker| worker.join().expect("workers do not panic")).and(changed)
    })?;

    for node in cluster.lab.nodes() {
        ensure!(cluster.count(&node, Reason::ForwardedFinal)? > 0, "{node} never had to ask its peers for a flow");
    }
    Ok(())
}

/// Sends all new flows to one backend, then to the other, and then to both. Long connections begin before each change.
fn change_pools(cluster: &Cluster, targets: &[SocketAddr]) -> Result<()> {
    let mut long: Vec<LongConnections> = Vec::new();
    for next in [&BACKENDS[..1], &BACKENDS[1..], &BACKENDS] {
        long.push(open_busy(cluster, targets, 2 * targets.len())?);
        long.iter().try_for_each(wait_for_lines)?;

        let mut config = cluster.config.clone();
        if let [only] = next {
            send_new_flows_to(&mut config, only);
        }
        cluster.lab.configure(&config)?;
        // On a busy machine, the command may give up on a node that applies the change late.
        let output = output_text(&cluster.run("n1", &["apply", &cluster.file("n1")])?);
        ensure!(output.contains("committed: "), "{output}");
        wait_for_entries(cluster, next)?;
    }
    long.iter().try_for_each(wait_for_lines)?;

    for (connections, backends) in long.into_iter().zip([&BACKENDS, &BACKENDS[..1], &BACKENDS[1..]]) {
        let report = connections.finish();
        ensure_unbroken(&report)?;
        ensure!(report.backends.keys().eq(backends), "the connections are not on {backends:?}: {report:#?}");
    }
    Ok(())
}

fn keep_moving(cluster: &Cluster, stop: &AtomicBool) -> Result<()> {
    for (node, route) in [1, 2, 3].into_iter().cycle().zip(ROUTES.into_iter().cycle()) {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let due = Instant::now() + INTERVAL;
        let mac = Role::Node(node).mac();
        let entry = |number| format!("neighbour replace {} lladdr {mac} dev eth0 nud permanent", vip4(number as u8));
        cluster.lab.client().ip(&(1..=MODES.len()).map(entry).collect::<Vec<_>>())?;
        cluster.lab.steer(VIPS6, route)?;
        thread::sleep(due.saturating_duration_since(Instant::now()));
    }
    Ok(())
}

/// Makes short connections to all services in turn. Some end before they get copies, and some just after.
fn keep_connecting(targets: &[SocketAddr], first: usize, stop: &AtomicBool) -> Result<()> {
    for number in (first * targets.len() / CLIENTS..).take_while(|_| !stop.load(Ordering::Relaxed)) {
        let mut connection = KeptConnection::open(targets, number, REPLY_TIMEOUT)?;
        let KeptConnection { source, target, .. } = connection;
        thread::sleep(Duration::from_millis(number as u64 * 13 % 100));
        let response = connection.send().and_then(|()| connection.receive(WAIT_TIMEOUT));
        response.with_context(|| format!("the connection from {source} to {target} broke"))?;

        // This one ends at once.
        fetch_large(target, Some(source.ip()), REPLY_TIMEOUT).with_context(|| format!("a request to {target}"))?;
    }
    Ok(())
}
