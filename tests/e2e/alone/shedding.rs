//! Load shedding: a paced stream drives a node with a small capacity through all shed levels. Each level must deny
//! exactly its priorities, and never `critical`.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use lab::testbed::{Config, Json, Pool, Ports, Service, Topology, Vip, vip4};
use lab::traffic::{ECHO_PORT, HTTP_PORT, LongConnections, Stream, fetch};
use redirector::api::view::ProblemKind;

use crate::harness::views::wait_for_problem;
use crate::harness::{Cluster, REPLY_TIMEOUT, WAIT_TIMEOUT, wait_until};

const PRIORITIES: [&str; 4] = ["critical", "high", "normal", "low"];
/// Port of a service at the last VIP that takes the priority from the DSCP.
const DSCP_PORT: u16 = 81;
/// DSCP of each priority.
const DSCPS: [u8; 4] = [46, 24, 16, 8];
/// Configured capacity in packets per second. The shed levels start at 70, 85 and 95 % of it.
const CAPACITY: u32 = 8_000;
/// Packets per second between two thresholds, and the resulting shed level. Each is below the hysteresis of the next level,
/// or one burst of the sender would keep the node there.
const RATES: [(u32, u64); 3] = [(6_100, 1), (6_900, 2), (9_000, 3)];
/// New connections per priority at each level.
const ATTEMPTS: u64 = 10;
/// Attempts per level, since the level may change during one.
const MAX_TRIES: usize = 8;

fn target(class: usize, port: u16) -> SocketAddr {
    (vip4(class as u8 + 1), port).into()
}

fn config(topology: &Topology) -> Config {
    let mut config = Config::default();
    for (number, class) in (1..).zip(PRIORITIES) {
        let vip = IpAddr::from(vip4(number));
        config.vip.push(Vip::new(vip));
        for (protocol, port) in [("tcp", HTTP_PORT), ("udp", ECHO_PORT)] {
            config.service.push(Service {
                name: format!("{class}-{protocol}"),
                vip: vip.to_string(),
                protocol: protocol.into(),
                ports: Ports::One(port),
                priority: class.into(),
                stateful: false,
                pool: "all".into(),
            });
        }
    }
    let mut pool = Pool::of_all(topology, "all", "l2", false);
    // Nothing listens on the port of `marked`.
    pool.health.l4_check = Some("off".into());
    config.pool.push(pool);
    // Ignore other load of the machine, and do not limit replies to denied clients.
    let marked = vip4(PRIORITIES.len() as u8);
    config.more = format!(
        "[[service]]\nname = \"marked\"\nvip = \"{marked}\"\nprotocol = \"tcp\"\nports = {DSCP_PORT}\n\
         priority = \"normal\"\npriority_from_dscp = true\nstateful = false\npool = \"all\"\n\
         [limits]\nreplies_per_second = 1000000\n\
         [shedding]\ncapacity = {CAPACITY}\ncount_softirq = false\ndeny_action = \"reject\"\n"
    );
    config
}

/// Returns the shed level and load of n1, as `asked` sees them.
fn level_of_n1(cluster: &Cluster, asked: &str) -> Result<(u64, u64)> {
    let nodes: Vec<Json> = cluster.lab.ask(asked, &["get", "nodes"])?;
    let n1 = nodes.iter().find(|node| node["name"] == "n1").context("n1 is a node")?;
    Ok((n1["shed_level"].as_u64().context("a shed level")?, n1["load"].as_u64().context("a load")?))
}

/// Returns the numbers of packets that n1 has denied, by service and reason.
fn denied(cluster: &Cluster) -> Result<BTreeMap<(String, String), u64>> {
    let stats: Json = cluster.lab.ask("n1", &["get", "stats"])?;
    let all = stats["denied"].as_array().context("a list of denied packets")?;
    let line = |one: &Json| {
        let service: String = one["service"].parse()?;
        let priority: String = one["priority"].parse()?;
        ensure!(service.starts_with(&priority), "another priority than its service: {one}");
        Ok(((service, one["reason"].parse()?), one["packets"].parse()?))
    };
    all.iter().map(line).collect()
}

/// Returns the reason for which `why` must report a packet as denied, by priority and shed level. `is_new`: first
/// packet of a connection.
fn expected_reason(class: usize, level: u64, is_new: bool) -> Option<&'static str> {
    match is_new {
        true if denies_new_flows(class, level) => Some("shed-new-flow"),
        false if level == 3 && PRIORITIES[class] == "low" => Some("shed-established"),
        _ => None,
    }
}

/// Returns whether a level denies new flows of a priority: level 1 those of `low`, level 2 also `normal`, level 3 also
/// `high`.
fn denies_new_flows(class: usize, level: u64) -> bool {
    class as u64 + level > 3 && class > 0
}

/// Output of `why` on n1, by priority, by `new` or `established`, and by service.
type Explanations = [BTreeMap<&'static str, BTreeMap<String, Json>>; 4];

/// Runs `why` for each priority: for its own service, and for the DSCP service with its DSCP.
fn explanations(cluster: &Cluster) -> Result<Explanations> {
    let mut all = Explanations::default();
    for (class, by_case) in all.iter_mut().enumerate() {
        let own = target(class, HTTP_PORT).to_string();
        let marked = target(PRIORITIES.len() - 1, DSCP_PORT).to_string();
        let mark = DSCPS[class].to_string();
        for (what, syn) in [("new", &["--syn"][..]), ("established", &[])] {
            for (at, mark) in [(&own, &[][..]), (&marked, &["--dscp", &mark])] {
                let asked = [&["why", "tcp", "10.77.3.1:40000", at, "-o", "json"], syn, mark].concat();
                let response: Json = serde_json::from_str(&cluster.run_ok("n1", &asked)?)?;
                let service =
                    response["service"].as_str().with_context(|| format!("a service: {response:#}"))?.to_owned();
                by_case.entry(what).or_default().insert(service, response);
            }
        }
    }
    Ok(all)
}

/// Opens connections of each priority and returns how many succeeded. `None` if n1 did not stay at this level.
fn attempts(cluster: &Cluster, level: u64) -> Result<Option<[u64; 4]>> {
    let before = denied(cluster)?;
    let mut answered = [0; 4];
    if level_of_n1(cluster, "n1")?.0 != level {
        return Ok(None);
    }
    for _ in 0..ATTEMPTS {
        for (class, count) in answered.iter_mut().enumerate() {
            let result = cluster.lab.client().run(|| fetch(target(class, HTTP_PORT), "/", None, REPLY_TIMEOUT))?;
            *count += u64::from(result.is_ok());
        }
    }
    if level_of_n1(cluster, "n1")?.0 != level {
        return Ok(None);
    }
    let after = denied(cluster)?;
    let by_case = explanations(cluster)?;
    if level_of_n1(cluster, "n1")?.0 != level {
        return Ok(None);
    }
    for (class, by_case) in by_case.iter().enumerate() {
        // The DSCP service must behave like the service with the same priority.
        for (what, expected) in
            [("new", expected_reason(class, level, true)), ("established", expected_reason(class, level, false))]
        {
            for (service, response) in &by_case[what] {
                // Denied clients get a TCP RST.
                let verdict = if expected.is_some() { "tcp-reset-sent" } else { "served" };
                let has_verdict = response["priority"] == PRIORITIES[class] && response["verdict"] == verdict;
                let has_reason = response["denied_for"].as_str() == expected;
                ensure!(has_verdict && has_reason, "level {level}, {what} of {service}: {response:#}");
            }
        }
        let service = format!("{}-tcp", PRIORITIES[class]);
        let own = &by_case["new"][&service];
        let reported = own["denied"].as_array().context("denied packets")?;
        for ((_, reason), packets) in after.iter().filter(|((of, _), _)| *of == service) {
            let one = reported.iter().find(|one| one["reason"] == **reason && one["priority"] == PRIORITIES[class]);
            let reported = one.and_then(|one| one["packets"].as_u64());
            ensure!(reported >= Some(*packets), "{packets} packets of {service} were denied, {reason}: {own:#}");
        }
    }
    for (class, answered) in PRIORITIES.iter().zip(answered) {
        let key = (format!("{class}-tcp"), "shed-new-flow".to_owned());
        let counted = after.get(&key).unwrap_or(&0) - before.get(&key).unwrap_or(&0);
        if counted + answered != ATTEMPTS {
            // The level changed and came back, or a client retransmitted its SYN.
            eprintln!("level {level}, {class}: {answered} succeeded, {counted} counted as denied");
            return Ok(None);
        }
    }
    Ok(Some(answered))
}

#[test]
fn each_shed_level_denies_exactly_its_priorities() -> Result<()> {
    let topology = Topology { nodes: 2, backends: 2, ..Topology::for_test("shedding") };
    let cluster = Cluster::up(&topology, config(&topology))?;
    cluster.lab.steer(lab::testbed::VIPS4, &["n1"])?;
    let client = cluster.lab.client();
    let open = |class| {
        client.run(|| LongConnections::open(&[target(class, HTTP_PORT)], 4, WAIT_TIMEOUT / 60, WAIT_TIMEOUT))?
    };
    let kept = vec![open(0)?, open(1)?, open(2)?];
    let lowest = open(3)?;
    for (rate, level) in RATES {
        let flows = lab::testbed::client_addresses(vip4(1).into()).into_iter().take(8);
        let flows = flows.map(|source| (SocketAddr::new(source, 0), target(0, ECHO_PORT))).collect();
        let streaming = client.run(|| Stream { per_second: rate, flows }.start())??;
        let mut answered = None;
        for _ in 0..MAX_TRIES {
            let deadline = Instant::now() + WAIT_TIMEOUT;
            while level_of_n1(&cluster, "n1")?.0 != level {
                ensure!(
                    Instant::now() < deadline,
                    "{rate} packets/s never came to level {level}: {:?}",
                    level_of_n1(&cluster, "n1")?
                );
                std::thread::sleep(Duration::from_millis(50));
            }
            answered = attempts(&cluster, level)?;
            if answered.is_some() {
                break;
            }
        }
        let learned =
            wait_until("n2 learns the shed level from heartbeats", || Ok(level_of_n1(&cluster, "n2")?.0 == level))
                .and_then(|()| wait_for_problem(&cluster, "n1", ProblemKind::NodeOverloaded, "denies new flows"));
        let stream = streaming.finish()?;
        learned?;
        let Some(answered) = answered else { bail!("n1 did not stay at level {level} for long enough") };
        let expected: [u64; 4] = std::array::from_fn(|class| if denies_new_flows(class, level) { 0 } else { ATTEMPTS });
        ensure!(
            answered == expected,
            "level {level}: {answered:?} of {ATTEMPTS} each succeeded, by priority from critical"
        );
        // Only print losses: busy servers may cause them. Nodes count every denied packet.
        println!("level {level}: {} of {} datagrams got replies", stream.answered, stream.sent);
    }
    wait_until("the level falls with the load", || Ok(level_of_n1(&cluster, "n1")?.0 == 0))?;
    ensure!(attempts(&cluster, 0)? == Some([ATTEMPTS; 4]), "packets are denied at level 0");

    let all = denied(&cluster)?;
    let of = |class: &str, reason: &str| {
        let those = all.iter().filter(|((service, why), _)| service.starts_with(class) && why == reason);
        those.map(|(_, count)| count).sum::<u64>()
    };
    ensure!(of("critical", "shed-new-flow") + of("critical", "shed-established") == 0, "critical was denied: {all:?}");
    ensure!(
        of("low", "shed-established") > 0,
        "established flows of the lowest priority continued at level 3: {all:?}"
    );
    ensure!(of("high", "shed-established") + of("normal", "shed-established") == 0, "{all:?}");
    for (class, long) in PRIORITIES.iter().zip(kept) {
        let report = long.finish();
        ensure!(report.broken == 0, "established connections of priority {class} broke: {report:#?}");
    }
    ensure!(lowest.finish().broken > 0, "denied clients got no reset at level 3");
    let why = cluster.run_ok("n1", &["why", "tcp", "10.77.3.1:40000", &target(3, HTTP_PORT).to_string(), "--syn"])?;
    ensure!(why.contains("with priority low: shed") && why.contains("verdict      served"), "{why}");
    Ok(())
}

/// `doctor --capacity` derives the host's capacity from its current traffic, and the agent uses it.
#[test]
fn measured_capacity_is_used_by_the_agent() -> Result<()> {
    let topology = Topology { nodes: 1, backends: 2, ..Topology::for_test("capacity") };
    let mut config = config(&topology);
    // With this table, the lab leaves `count_softirq` on. The stream is critical, so no shed level denies it.
    config.more = "[shedding]\n".into();
    let cluster = Cluster::up(&topology, config)?;
    let health = || -> Result<Json> { cluster.lab.ask("n1", &["get", "health"]) };
    ensure!(health()?["load"]["capacity"] == 0, "the capacity is known before the measurement");
    let flows = lab::testbed::client_addresses(vip4(1).into()).into_iter().take(8);
    let flows = flows.map(|source| (SocketAddr::new(source, 0), target(0, ECHO_PORT))).collect();
    let streaming = cluster.lab.client().run(|| Stream { per_second: 30_000, flows }.start())??;
    // Other load on the machine may make the measurement fail.
    let mut measured = None;
    let mut output = String::new();
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while measured.is_none() && Instant::now() < deadline {
        let result = cluster.run("n1", &["doctor", "--capacity", "--duration", "2s", "-o", "json"])?;
        output = crate::harness::output_text(&result);
        measured = result.status.success().then(|| serde_json::from_slice::<Json>(&result.stdout)).transpose()?;
    }
    drop(streaming.finish()?);
    ensure!(measured.is_some() || !output.contains("the hypervisor gave"), "inconclusive: {output}");
    let measured = measured.with_context(|| format!("the measurement failed: {output}"))?;
    println!("{measured:#}");
    let number = |name: &str| measured[name].as_f64().with_context(|| format!("{name} of {measured}"));
    let capacity = number("packets_per_second")?;
    let seen = number("seen_per_second")?;
    let share = number("softirq_percent")?;
    ensure!(seen > 1_000.0 && (5.0..=100.0).contains(&share), "{measured:#}");
    ensure!(
        (capacity * share / 100.0 / seen - 1.0).abs() < 0.01
            && measured["interfaces"].parse::<Vec<String>>()? == ["eth0"],
        "{measured:#}"
    );
    ensure!(output.contains("the agent uses it from now on"), "{output}");
    let now = health()?;
    ensure!(now["load"]["capacity"].as_f64() == Some(capacity) && now["load"]["measured"] == measured, "{now:#}");
    ensure!(
        cluster.run_ok("n1", &["get", "health"])?.contains("packets/s, measured 20"),
        "get health does not say when the capacity was measured"
    );
    cluster.lab.process("n1-agent")?.kill()?;
    let mut maps = cluster.maps("n1")?;
    let mut node = maps.node.get(&0, 0)?;
    node.shed_level = 3;
    maps.node.set(0, node, 0)?;
    wait_until("the shed level ends with its agent", || Ok(maps.node.get(&0, 0)?.shed_level == 0))?;
    cluster.lab.start_agent("n1")?;
    ensure!(health()?["load"]["capacity"].as_f64() == Some(capacity), "the capacity is lost after the agent's restart");
    Ok(())
}
