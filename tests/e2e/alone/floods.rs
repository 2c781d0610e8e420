//! Floods of SYN, ACK and UDP with more than ten times the packets of users. Established connections must survive, and
//! new ones succeed. The client sends raw frames from unused source addresses.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use fixtures::packet::{tcp_between, udp_between};
use lab::testbed::{Ports, Role, Service, Topology, Vip, vip4};
use lab::traffic::{ECHO_PORT, HTTP_PORT, Load, LongConnections, Stream, StreamReport, Streaming};
use redirector_base::net::interface;
use redirector_base::net::packet_socket::PacketSocket;
use redirector_ebpf::reason::Reason;

use crate::harness::{Cluster, WAIT_TIMEOUT, all_service_kinds};

/// New connections per second of users, and roughly the packets of each.
const USER_CONNECTIONS: u32 = 100;
const PACKETS_PER_CONNECTION: u32 = 8;
/// Frames per second of a flood.
const FLOOD: u32 = 12 * USER_CONNECTIONS * PACKETS_PER_CONNECTION;
const DURATION: Duration = Duration::from_secs(4);
/// Number of sources of a flood. They make more flows than an eighth of the flow table.
const SOURCES: u32 = 12_000;
/// Datagrams per second of users' established flows, the same for their new flows, and number of flows of each.
const DATAGRAMS: u32 = 200;
const FLOWS: usize = 40;
/// Limit of new flows per second for a source prefix, at each node.
const PER_SOURCE: u32 = 1_000;
/// A port without a listener.
const DISCARD: u16 = 9;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Syn,
    Ack,
    Udp,
    /// SYN from a single prefix.
    OnePrefix,
}

fn frames(kind: Kind, nodes: u8) -> Vec<Vec<u8>> {
    let source = |number: u32| match kind {
        // RFC 2544's addresses for benchmarks, to which the lab has no route.
        Kind::OnePrefix => SocketAddr::from((Ipv4Addr::from(0xc612_0100 | number & 0xff), 1024 + (number >> 8) as u16)),
        _ => SocketAddr::from((
            Ipv4Addr::from(0xc612_0000 | number.wrapping_mul(40_503) & 0x1_ffff),
            1024 + (number % 60_000) as u16,
        )),
    };
    let frame = |number: u32| {
        let node = 1 + (number % u32::from(nodes)) as u8;
        let stateful_vip = vip4(2);
        let packet = match kind {
            Kind::Syn | Kind::OnePrefix => tcp_between(source(number), (stateful_vip, HTTP_PORT).into()).syn(),
            // Other flows than those of the SYN flood: an ACK after a SYN makes a flow assured.
            Kind::Ack => tcp_between(source(SOURCES + number), (stateful_vip, HTTP_PORT).into()),
            Kind::Udp => udp_between(source(number), (vip4(9), DISCARD).into()),
        };
        packet.to(Role::Node(node).mac_bytes()).from(Role::Client.mac_bytes()).bytes()
    };
    (0..SOURCES).map(frame).collect()
}

/// Checks that 99 % of users' datagrams got replies, that no flow timed out, and that none changed its backend.
fn ensure_replies(what: &str, stream: &StreamReport) -> Result<()> {
    println!("{what}: {} of {} datagrams of {FLOWS} flows got replies", stream.answered, stream.sent);
    let unreachable = stream.flows.iter().filter(|flow| flow.answered == 0).count();
    ensure!(stream.answered * 100 >= stream.sent * 99 && unreachable == 0 && stream.moved == 0, "{what}: {stream:#?}");
    Ok(())
}

/// Sends these frames repeatedly from eth0 at [`FLOOD`] frames per second, for [`DURATION`]. Returns the number of sent
/// frames.
fn flood(mut frames: Vec<Vec<u8>>) -> Result<u64> {
    let socket = PacketSocket::open(interface::index("eth0")?)?;
    let started = Instant::now();
    let mut sent = 0u64;
    while started.elapsed() < DURATION {
        let due = (started.elapsed().as_secs_f64() * f64::from(FLOOD)) as u64;
        while sent < due {
            let index = sent as usize % frames.len();
            // The socket neither blocks nor queues, so a burst after a stall can fill the veth's ring.
            if socket.send(&mut frames[index..=index]) == 0 {
                break;
            }
            sent += 1;
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    Ok(sent)
}

#[test]
fn floods_break_no_connection_and_block_no_new_one() -> Result<()> {
    let topology = Topology::for_test("floods");
    let mut config = all_service_kinds(&topology, &["l2"]);
    let web = config.targets(HTTP_PORT);
    let echo = config.targets(ECHO_PORT);
    config.vip.push(Vip::new(vip4(9).into()));
    config.service.push(Service {
        name: "discard".into(),
        vip: vip4(9).to_string(),
        protocol: "udp".into(),
        ports: Ports::One(DISCARD),
        priority: "normal".into(),
        stateful: true,
        pool: "l2-stateful-v4".into(),
    });
    config.more = format!("[limits]\nnew_flows_per_source = {PER_SOURCE}\n[shedding]\ncount_softirq = false\n");
    let cluster = Cluster::up(&topology, config)?;
    ensure!(web.contains(&(vip4(2), HTTP_PORT).into()), "the flooded service must be one that users need");
    let client = cluster.lab.client();
    let long = client.run(|| LongConnections::open(&web, 60, Duration::from_millis(150), WAIT_TIMEOUT))??;
    let datagrams = || client.run(|| Stream::new(DATAGRAMS, &echo, FLOWS).start())?;
    let established = datagrams()?;
    for kind in [Kind::Syn, Kind::Ack, Kind::Udp, Kind::OnePrefix] {
        let frames = frames(kind, topology.nodes);
        let users = Load::new(web.clone(), USER_CONNECTIONS, DURATION);
        let (sent, users, new) = std::thread::scope(|scope| {
            let flood = scope.spawn(|| client.run(|| flood(frames)));
            let new = datagrams();
            let users = client.run(|| users.run());
            (flood.join(), users, new.and_then(Streaming::finish))
        });
        let sent = sent.unwrap_or_else(|panic| std::panic::resume_unwind(panic))??;
        let users = users?;
        println!(
            "{kind:?}: {sent} frames; {} of {} connections succeeded, p99 {} us",
            users.ok, users.sent, users.p99_us
        );
        ensure!(
            sent >= 10 * u64::from(PACKETS_PER_CONNECTION) * users.sent,
            "{kind:?}: {sent} frames are too few for a flood"
        );
        ensure!(users.ok * 100 >= users.sent * 99 && users.sent > 0, "{kind:?}: {users:#?}");
        ensure_replies(&format!("{kind:?}, new"), &new?)?;
        for node in cluster.lab.nodes() {
            let level = cluster.maps(&node)?.node.get().shed_level;
            ensure!(level == 0, "{kind:?}: {node} sheds at level {level}");
        }
    }
    ensure_replies("established", &established.finish()?)?;
    let long = long.finish();
    ensure!(long.broken == 0 && long.opened == 60, "{long:#?}");
    ensure!(cluster.count_on_all(Reason::SourceLimit)? > 0, "the flood from one prefix reached no limit");
    ensure!(cluster.count_on_all(Reason::FlowEvicted)? > 0, "the floods filled no bucket");
    let stats = cluster.run_ok("n1", &["get", "stats"])?;
    let line = stats.lines().find(|line| line.contains("source-limit") && line.contains("normal"));
    line.with_context(|| format!("`get stats` does not show denied flows: {stats}"))?;
    Ok(())
}
