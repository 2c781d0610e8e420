//! BFD with BIRD: sessions come up with negotiated timers, paths follow the router's session, and the router detects
//! failed nodes.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use std::{fs, thread};

use anyhow::{Context, Result, bail, ensure};
use lab::testbed::{Config, Fabric, Json, Role, Topology};
use redirector::api::view::{BfdState, BfdStatus, Path, PathState, ProblemKind};

use crate::harness::bird::{ROUTER, next_hops, node_bird_config, router_bird_config, start_bird, wait_for_next_hops};
use crate::harness::views::{health_part, paths, wait_for_problem};
use crate::harness::vips::configure;
use crate::harness::{Cluster, output_text, wait_until};

/// Timers of the nodes and of BIRD. The negotiated ones differ from both.
const OWN_MS: u64 = 100;
const OWN_MULTIPLIER: u64 = 3;
const ROUTER_MIN_TX_MS: u64 = 150;
const ROUTER_MIN_RX_MS: u64 = 80;
const ROUTER_MULTIPLIER: u64 = 4;
/// BIRD's `poll` has a resolution of milliseconds, and BIRD may log an event one round later.
const BIRD_TICK: Duration = Duration::from_millis(5);

fn sessions(cluster: &Cluster, node: &str) -> Result<Vec<BfdStatus>> {
    health_part(cluster, node, "bfd")
}

/// Returns the nodes' BFD sessions with the router, for IPv4 and IPv6: single-hop with authentication, and multihop
/// without, as the router's BGP needs.
fn own_sessions() -> String {
    let timers = format!("interval = \"{OWN_MS}ms\"\nmultiplier = {OWN_MULTIPLIER}\n");
    let auth = "auth = \"meticulous-sha1\"\nkey_id = 5\npassword = \"between us\"\n";
    let of = |peer| {
        format!(
            "[[bfd]]\npeer = \"{peer}\"\ninterface = \"eth0\"\n{timers}{auth}\
             [[bfd]]\npeer = \"{peer}\"\nmultihop = true\n{timers}"
        )
    };
    ROUTER.addresses().map(of).concat()
}

/// Returns the router's BIRD configuration: BGP with BFD, and single-hop sessions with each node.
fn router_config(nodes: &[Role], log: &str) -> String {
    let timers = format!(
        "min rx interval {ROUTER_MIN_RX_MS} ms; min tx interval {ROUTER_MIN_TX_MS} ms; idle tx interval 1 s; multiplier {ROUTER_MULTIPLIER};"
    );
    let mut text = format!(
        "log \"{log}\" all;\ntimeformat log \"%s.%6f\";\ndebug protocols {{ states, events }};\n\
         protocol bfd {{\n  interface \"n*\" {{ {timers} authentication meticulous keyed sha1; password \"between us\" {{ id 5; }}; }};\n  \
         multihop {{ {timers} }};\n"
    );
    for node in nodes {
        let name = node.name(Fabric::Routed);
        for (own, peer) in ROUTER.addresses().into_iter().zip(node.addresses()) {
            text += &format!("  neighbor {peer} dev \"{name}\" local {own};\n");
        }
    }
    text + "}\n" + &router_bird_config(nodes).replace("multihop 2;", "multihop 2; bfd on;")
}

/// Returns BIRD's sessions with a node: interface, state, interval and timeout in seconds.
fn bird_sessions(cluster: &Cluster, node: Role) -> Result<Vec<[String; 4]>> {
    let socket = cluster.lab.directory().join("r1.bird.ctl");
    let mut birdc = cluster.lab.host("r1")?.command("birdc");
    let output = birdc.arg("-s").arg(socket).args(["show", "bfd", "sessions"]).output()?;
    let text = output_text(&output);
    let addresses = node.addresses().map(|address| address.to_string());
    let lines = text.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    let of_node = lines.filter(|fields| fields.first().is_some_and(|peer| addresses.contains(&(*peer).to_owned())));
    of_node
        .map(|fields| match fields[..] {
            [_, interface, state, .., interval, timeout] => {
                Ok([interface, state, interval, timeout].map(str::to_owned))
            }
            _ => bail!("{text}"),
        })
        .collect()
}

/// Runs `work` and returns the greatest wakeup delay of a normal thread during it. BIRD may have been as late.
fn with_wakeup_delay<T>(work: impl FnOnce() -> T) -> (T, Duration) {
    const SLEEP: Duration = Duration::from_millis(5);
    let ends = AtomicBool::new(false);
    thread::scope(|scope| {
        let sleeper = scope.spawn(|| {
            let mut worst = Duration::ZERO;
            while !ends.load(Ordering::Relaxed) {
                let started = Instant::now();
                thread::sleep(SLEEP);
                worst = worst.max(started.elapsed().saturating_sub(SLEEP));
            }
            worst
        });
        let result = work();
        ends.store(true, Ordering::Relaxed);
        (result, sleeper.join().unwrap_or_else(|payload| std::panic::resume_unwind(payload)))
    })
}

/// Returns when BIRD logged that its sessions with a node went down, on the wall clock.
fn logged_downs(log: &str, node: Role) -> Result<Vec<Duration>> {
    let mut times = Vec::new();
    for address in node.addresses() {
        let message = format!("Session to {address} changed state from Up to Down");
        for line in log.lines().filter(|line| line.contains(&message)) {
            let time: f64 = line.split_whitespace().next().context("an empty line")?.parse()?;
            times.push(Duration::from_secs_f64(time));
        }
    }
    Ok(times)
}

#[test]
fn bfd_detects_failures_in_both_directions() -> Result<()> {
    let topology = Topology { fabric: Fabric::Routed, backends: 1, ..Topology::for_test("bfd") };
    let config = Config { more: own_sessions(), ..Config::standard(&topology) };
    let cluster = Cluster::without_agents(&topology, config)?;
    configure(&cluster, "route")?;
    let nodes: Vec<Role> = (1..=topology.nodes).map(Role::Node).collect();
    let r1 = cluster.lab.host("r1")?;
    r1.ip(&[lab::testbed::VIPS4, lab::testbed::VIPS6].map(|vips| format!("route del {vips}")))?;
    // BIRD needs peer addresses on the links to find its neighbours.
    for node in &nodes {
        let name = node.name(Fabric::Routed);
        let [own4, own6] = ROUTER.addresses();
        let [peer4, peer6] = node.addresses();
        r1.ip(&[
            format!("addr add {own4} peer {peer4} dev {name}"),
            format!("addr del {own6}/128 dev {name}"),
            format!("addr add {own6} peer {peer6} dev {name} nodad"),
        ])?;
    }
    cluster.lab.start_agents()?;
    for node in &nodes {
        start_bird(&cluster, *node, &node_bird_config(*node))?;
    }
    let log = cluster.lab.directory().join("r1.bird.log");
    start_bird(&cluster, ROUTER, &router_config(&nodes, &log.display().to_string()))?;
    wait_for_next_hops(&cluster, &[1, 2, 3])?;

    // Each direction uses the slower timer of both sides.
    let interval = OWN_MS.max(ROUTER_MIN_RX_MS) * 1000;
    let detection = ROUTER_MULTIPLIER * OWN_MS.max(ROUTER_MIN_TX_MS) * 1000;
    let timeout = OWN_MULTIPLIER * OWN_MS.max(ROUTER_MIN_RX_MS);
    for node in &nodes {
        let name = node.name(Fabric::Routed);
        wait_until(&format!("all four sessions of {name} are up as negotiated"), || {
            let own = sessions(&cluster, &name)?;
            let bird = bird_sessions(&cluster, *node)?;
            let is_expected = |session: &BfdStatus| {
                session.state == BfdState::Up
                    && (session.interval_us, session.detection_us) == (Some(interval), Some(detection))
            };
            let expected = [format!("{:.3}", ROUTER_MIN_TX_MS as f64 / 1e3), format!("{:.3}", timeout as f64 / 1e3)];
            let same = |[_, state, interval, timeout]: &[String; 4]| {
                state == "Up" && [interval.clone(), timeout.clone()] == expected
            };
            Ok(own.len() == 4 && own.iter().all(is_expected) && bird.len() == 4 && bird.iter().all(same))
        })
        .with_context(|| format!("{:?} {:?}", sessions(&cluster, &name), bird_sessions(&cluster, *node)))?;
    }

    // Pause the router: paths over it are suspect, with the reason. Resume it: they are alive again.
    let bird = cluster.lab.process("r1-bird")?;
    for (signal, alive) in [(libc::SIGSTOP, false), (libc::SIGCONT, true)] {
        bird.signal(signal);
        wait_until(&format!("all paths have alive = {alive}"), || {
            let paths = paths(&cluster, "n1")?;
            let is_expected = |path: &Path| {
                let health = path.health.as_ref();
                let why = health.and_then(|health| health.reason.as_deref());
                let state = health.map(|health| health.state);
                path.alive == alive
                    && (alive || (state, why) == (Some(PathState::Suspect), Some("its BFD session is down")))
            };
            Ok(!paths.is_empty() && paths.iter().all(is_expected))
        })?;
        // Sessions have separate timers, and a path follows only one of them.
        wait_until("all sessions were down once", || {
            let unaffected: Vec<_> =
                sessions(&cluster, "n1")?.into_iter().filter(|session| session.downs == 0).collect();
            unaffected
                .iter()
                .for_each(|session| eprintln!("{} on {:?} was never down", session.peer, session.interface));
            Ok(unaffected.is_empty())
        })?;
    }
    let event_log = cluster.run_ok("n1", &["get", "events"])?;
    ensure!(event_log.contains("is down: detection time expired"), "{event_log}");

    // The router must detect a failure within three intervals, plus its wakeup delays at the last packet and at its own
    // timer. A run counts only if no thread woke later than one interval. The first run that counts decides, with one
    // node for each run.
    wait_for_next_hops(&cluster, &[1, 2, 3])?;
    for (at, node) in nodes.iter().enumerate() {
        let name = node.name(Fabric::Routed);
        wait_until("the router's sessions are up", || {
            Ok(bird_sessions(&cluster, *node)?.iter().all(|[_, state, ..]| state == "Up"))
        })?;
        let known = logged_downs(&fs::read_to_string(&log)?, *node)?.len();
        let (died, late) = with_wakeup_delay(|| -> Result<Duration> {
            let died = cluster.lab.kill(&name)?;
            let died = SystemTime::now().duration_since(UNIX_EPOCH)? - died.elapsed();
            wait_until("the router logs the failure", || {
                Ok(logged_downs(&fs::read_to_string(&log)?, *node)?.len() == known + 4)
            })?;
            Ok(died)
        });
        let died = died?;
        let left = [&nodes[..at + 1]].concat();
        let dead: Vec<_> = left.iter().map(|node| node.addresses()[0]).collect();
        wait_until("the router has no route over it", || {
            let vip = lab::testbed::vip4(1).into();
            Ok(next_hops(&r1, vip)?.is_disjoint(&dead.iter().copied().collect()))
        })?;
        let seen = logged_downs(&fs::read_to_string(&log)?, *node)?.split_off(known);
        let delays: Vec<Duration> = seen.iter().map(|seen| seen.saturating_sub(died)).collect();
        eprintln!("{name}: the router detected the failure after {delays:?}; threads woke up to {late:?} late");
        if late > Duration::from_millis(OWN_MS) {
            continue;
        }
        let limit = Duration::from_millis(timeout) + 2 * late.max(BIRD_TICK);
        ensure!(delays.iter().all(|delay| *delay <= limit), "too slow: {delays:?}, limit {limit:?}");
        return Ok(());
    }
    bail!("inconclusive: threads woke later than an interval in all three runs; the machine is too busy")
}

/// Datagrams per second of a flood.
const FLOOD: u32 = 20_000;

/// A peer floods a node with valid and malformed BFD packets.
#[test]
fn bfd_flood_of_a_peer_takes_no_other_session_down() -> Result<()> {
    let topology = Topology { nodes: 2, backends: 1, ..Topology::for_test("bfdflood") };
    let peers = [Role::Node(1), Role::Node(2), Role::Backend(1)].map(|role| role.addresses()[0]);
    // The nodes share this list. A session with itself is harmless.
    let more = peers.map(|peer| format!("[[bfd]]\npeer = \"{peer}\"\ninterface = \"eth0\"\ninterval = \"100ms\"\n"));
    let config = Config { more: more.concat(), ..Config::standard(&topology) };
    let cluster = Cluster::up(&topology, config)?;
    let session_with = |peer: std::net::IpAddr| -> Result<Json> {
        let all: Vec<Json> = health_part(&cluster, "n1", "bfd")?;
        all.into_iter().find(|one| one["peer"] == peer.to_string()).context("a session of each peer")
    };
    wait_until("the nodes' session is up", || Ok(session_with(peers[1])?["state"] == "up"))?;
    wait_for_problem(&cluster, "n1", ProblemKind::BfdDown, &peers[2].to_string())?;
    let before = session_with(peers[1])?;
    let flood = cluster.lab.host("b1")?;
    let (sent, malformed) = flood.run(|| -> Result<(u64, u64)> {
        let socket = std::net::UdpSocket::bind((peers[2], 49_200))?;
        socket.set_ttl(255)?;
        // RFC 5880, section 4.1: version 1, any state, multiplier 3, 24 bytes, own discriminator, no remote one, and
        // intervals.
        let mut packet = [0u8; 24];
        packet[..8].copy_from_slice(&[0x20, 0x40, 3, 24, 0, 0, 0, 9]);
        packet[12..24].copy_from_slice(&[0, 0, 0, 1, 0, 0, 0, 1, 0, 0, 0, 0]);
        let mut sent = 0u64;
        let mut malformed = 0u64;
        let started = Instant::now();
        while started.elapsed() < Duration::from_secs(3) {
            // A sender that is slower than the rate would never catch up with the clock.
            let due = started.elapsed().as_secs_f64() * f64::from(FLOOD);
            while (sent as f64) < due {
                packet[1] = 0x40 | (sent as u8 & 3) << 6;
                packet[7] = sent as u8;
                let length = if sent.is_multiple_of(3) { 23 } else { 24 };
                malformed += u64::from(length < 24);
                // Ignore packets that do not fit into the device's queue.
                let _ = socket.send_to(&packet[..length], (peers[0], 3784));
                sent += 1;
            }
            thread::sleep(Duration::from_millis(1));
        }
        Ok((sent, malformed))
    })??;
    let after = session_with(peers[1])?;
    let of_flood = session_with(peers[2])?;
    let discarded: u64 = of_flood["discarded"].parse::<BTreeMap<String, u64>>()?.values().sum();
    println!("{discarded} of {sent} packets were discarded, {malformed} were malformed: {of_flood:#}");
    ensure!(discarded > 0, "none of {sent} packets arrived: {of_flood:#}");
    ensure!(after["state"] == "up" && after["downs"] == before["downs"], "{after:#}");
    ensure!(after["received"].as_u64() > before["received"].as_u64(), "{after:#}");
    let nodes = cluster.lab.suspicions()?;
    ensure!(nodes.is_empty(), "{nodes:?}");
    Ok(())
}
