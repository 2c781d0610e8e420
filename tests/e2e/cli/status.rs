//! `status` names each mistake, tells it from the others, and does so on every node.

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::testbed::{Backend, BackendPath, Config, Cut, Pool, Ports, Role, Service, Topology, Vip, binary, vip4};
use lab::traffic::ECHO_PORT;
use redirector::api::view::{ProblemKind, Summary};
use xtask::step;

use crate::harness::consensus::run_pki;
use crate::harness::servers::Worker;
use crate::harness::{Cluster, all_service_kinds, output_text, shell, wait_until};

const ALL: [&str; 3] = ["n1", "n2", "n3"];

/// Port of a UDP server that does not choose the source of its replies.
const CARELESS_PORT: u16 = 5300;

/// Returns the summary of a node, and checks the exit status.
fn status(cluster: &Cluster, node: &str) -> Result<Summary> {
    let output = cluster.run(node, &["status", "-o", "json"])?;
    let summary: Summary = serde_json::from_slice(&output.stdout).with_context(|| output_text(&output))?;
    let has = |kinds: &[ProblemKind]| summary.problems.iter().any(|problem| kinds.contains(&problem.kind));
    let expected = if !summary.has_agent {
        1
    } else if has(&[ProblemKind::ServiceDown, ProblemKind::VipNotHeld]) {
        5
    } else if summary.problems.is_empty() {
        0
    } else {
        4
    };
    ensure!(output.status.code() == Some(expected), "{node}: {output:?}");
    let is_down = summary.services.iter().any(|services| services.state == "down");
    ensure!(is_down == has(&[ProblemKind::ServiceDown]), "{node}: {summary:#?}");
    Ok(summary)
}

/// Waits until these nodes name exactly these causes, each as kind and subject. Effects on the cluster may come with
/// them, but not without a cause.
fn wait_for(cluster: &Cluster, nodes: &[&str], expected: &[&str]) -> Result<Summary> {
    use ProblemKind::{NoQuorum, NodeUnhealthy, NotRedundant, VipNotHeld};
    let is_effect = |kind| !expected.is_empty() && [NoQuorum, NodeUnhealthy, NotRedundant, VipNotHeld].contains(&kind);
    let mut last = Summary::default();
    for node in nodes {
        let waited = wait_until(&format!("{node} names {expected:?}"), || {
            last = status(cluster, node)?;
            let causes = last.problems.iter().filter(|problem| !is_effect(problem.kind));
            let found: BTreeSet<String> = causes.map(|one| format!("{} {}", one.kind.name(), one.subject)).collect();
            Ok(found == expected.iter().map(|one| (*one).to_owned()).collect())
        });
        waited.with_context(|| format!("{:#?}", last.problems))?;
    }
    let screen = String::from_utf8(cluster.run(nodes[0], &["status"])?.stdout)?;
    ensure!(screen.lines().count() < 24 && screen.lines().all(|line| line.chars().count() <= 100), "{screen}");
    println!("{screen}");
    Ok(last)
}

/// Runs the command that `status` proposes for a kind of problem.
fn run_next(cluster: &Cluster, summary: &Summary, kind: ProblemKind, host: &str) -> Result<String> {
    let problem = summary.problems.iter().find(|problem| problem.kind == kind).context("no such problem")?;
    // The lab's hosts share /etc with the machine.
    let file = cluster.lab.directory().join(format!("{host}-backend.json"));
    let prepare = format!("{} prepare-backend --file {}", binary()?.display(), file.display());
    let next = problem.next.replace("redirector prepare-backend", &prepare);
    step::read(cluster.lab.host(host)?.command("sh").args(["-c", &next]))
}

/// Returns a backend with one path.
fn backend(name: &str, address: [u8; 4], next_hop: impl Into<IpAddr>) -> Backend {
    let path = BackendPath { interface: "eth0".into(), next_hop: next_hop.into(), vlan: 0, remote: None };
    Backend { name: name.into(), address: address.into(), weight: 1, state: "active".into(), path: vec![path] }
}

/// Adds a service with a pool of the same name, which has one backend in mode l2.
fn add_udp_service(Cluster { lab, config }: &mut Cluster, name: &str, backend: u8, vip: Ipv4Addr, port: u16) {
    let backend = vec![Backend::new(lab.topology(), backend, false)];
    config.pool.push(Pool { name: name.into(), backend, ..config.pool[0].clone() });
    let vip = vip.to_string();
    let protocol = "udp".into();
    let ports = Ports::One(port);
    config.service.push(Service {
        name: name.into(),
        pool: name.into(),
        vip,
        protocol,
        ports,
        ..config.service[0].clone()
    });
}

fn remove_vip(cluster: &Cluster, backend: &str, number: u8) -> Result<()> {
    cluster.lab.host(backend)?.ip(&[format!("address del {}/32 dev lo", vip4(number))])
}

/// Makes the client's host a router to 10.99.0.0/24, where b3 has two addresses. Nothing removes tunnel headers there.
fn add_router(cluster: &Cluster) -> Result<()> {
    let b3 = cluster.lab.host("b3")?;
    let link = format!("link add far type veth peer name far netns {}", b3.namespace());
    cluster.lab.client().ip(&[link.as_str(), "address add 10.99.0.1/24 dev far", "link set far up"])?;
    b3.ip(&["address add 10.99.0.2/24 dev far", "address add 10.99.0.3/24 dev far", "link set far up"])?;
    shell(&cluster.lab, "c1", "sysctl -w net.ipv4.ip_forward=1").map(drop)
}

#[test]
fn mistakes_of_backends_are_told_apart() -> Result<()> {
    let topology = Topology::for_test("mistakes");
    let mut cluster = Cluster::up(&topology, Config::standard(&topology).with_echo())?;
    wait_for(&cluster, &ALL, &[])?;
    unreachable_backends_are_told_apart(&mut cluster)?;
    backend_that_answers_arp_is_named(&cluster)?;
    udp_server_with_wrong_source_is_named(&mut cluster)?;

    for backend in cluster.lab.backends() {
        cluster.lab.stop_server(&backend);
    }
    wait_until("all services are down", || {
        let Summary { services, problems, .. } = status(&cluster, "n2")?;
        let count = |kind| problems.iter().filter(|problem| problem.kind == kind).count();
        let are_down = services.iter().all(|services| services.state == "down");
        // Three hosts with two addresses each are in four pools.
        Ok(are_down && (count(ProblemKind::ServiceDown), count(ProblemKind::BackendDown)) == (8, 6))
    })
}

/// All of these get no response to their L4 checks.
fn unreachable_backends_are_told_apart(cluster: &mut Cluster) -> Result<()> {
    add_router(cluster)?;
    let before = cluster.config.clone();
    let router = Role::Client.v4();
    let [l2, _, tunnelled, _] = &mut cluster.config.pool[..] else { anyhow::bail!("four pools are expected") };
    l2.backend.push(backend("ghost", [10, 77, 2, 99], [10, 77, 2, 99]));
    l2.backend.push(backend("far", [10, 99, 0, 2], [10, 99, 0, 2]));
    l2.backend.push(backend("routed", [10, 99, 0, 3], router));
    tunnelled.backend.push(backend("no-decap", [10, 99, 0, 2], router));
    tunnelled.backend.push(backend("dead", [10, 99, 0, 99], router));
    // A timeout says nothing about a UDP service, so its checks pass.
    add_udp_service(cluster, "quiet", 2, vip4(3), ECHO_PORT);
    cluster.config.vip.push(Vip::new(vip4(3).into()));
    cluster.lab.configure(&cluster.config)?;
    remove_vip(cluster, "b1", 1)?;
    remove_vip(cluster, "b2", 3)?;
    cluster.run_ok("n1", &["apply", &cluster.file("n1")])?;
    let expected = [
        "backend-lacks-vip quiet/b2",
        "backend-address-unused stateless4/ghost",
        "backend-behind-router stateless4/far",
        "backend-behind-router stateless4/routed",
        "backend-lacks-vip stateless4/b1",
        "backend-lacks-vip stateful4/no-decap",
        "backend-down stateful4/dead",
    ];
    wait_for(cluster, &ALL, &expected)?;
    cluster.config = before;
    cluster.apply_by_force()?;
    // The lab puts all VIPs back when it applies a configuration.
    remove_vip(cluster, "b1", 1)?;
    let summary = wait_for(cluster, &["n1"], &["backend-lacks-vip stateless4/b1"])?;
    run_next(cluster, &summary, ProblemKind::BackendLacksVip, "b1")?;
    wait_for(cluster, &["n1"], &[]).map(drop)
}

fn backend_that_answers_arp_is_named(cluster: &Cluster) -> Result<()> {
    shell(&cluster.lab, "b2", "sysctl -w net.ipv4.conf.all.arp_ignore=0")?;
    let summary = wait_for(cluster, &ALL, &["backend-answers-arp stateless4/b2", "backend-answers-arp stateful4/b2"])?;
    run_next(cluster, &summary, ProblemKind::BackendAnswersArp, "b2")?;
    wait_for(cluster, &["n1"], &[]).map(drop)
}

fn udp_server_with_wrong_source_is_named(cluster: &mut Cluster) -> Result<()> {
    let socket = cluster.lab.host("b3")?.run(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, CARELESS_PORT)))??;
    socket.set_read_timeout(Some(Duration::from_millis(100)))?;
    let before = cluster.config.clone();
    add_udp_service(cluster, "careless", 3, vip4(1), CARELESS_PORT);
    let _server = Worker::start(move || {
        if let Ok((_, client)) = socket.recv_from(&mut [0; 64]) {
            let _ = socket.send_to(b"reply", client);
        }
    });
    cluster.apply()?;
    let named = wait_for(cluster, &ALL, &["backend-wrong-source careless/b3"])?;
    let sockets = run_next(cluster, &named, ProblemKind::BackendWrongSource, "b3")?;
    ensure!(sockets.contains(&format!("0.0.0.0:{CARELESS_PORT}")), "{sockets}");
    cluster.config = before;
    cluster.apply_by_force()
}

#[test]
fn healthy_cluster_has_no_problem_until_nodes_fail() -> Result<()> {
    let topology = Topology { backends: 2, ..Topology::for_test("healthy") };
    let cluster = Cluster::up(&topology, all_service_kinds(&topology, &["l2", "gue"]).with_holders())?;
    cluster.lab.route_vips_on_link()?;
    let summary = wait_for(&cluster, &ALL, &[])?;
    let counts = [&summary.services, &summary.vips, &summary.nodes, &summary.backends];
    let counts =
        counts.map(|counts| counts.iter().map(|one| format!("{} {}", one.count, one.state)).collect::<String>());
    ensure!(counts == ["16 up", "8 held", "3 alive", "16 alive"] && summary.verdict().is_redundant, "{summary:#?}");

    cluster.lab.kill_agent("n2")?;
    wait_until("the peers know that the agent is gone, and not only late", || {
        Ok(wait_for(&cluster, &ALL, &["agent-down n2"])?.problems[0].next == "systemctl restart redirector   # on n2")
    })?;
    cluster.lab.kill("n3")?;
    let alone = wait_for(&cluster, &["n1", "n2"], &["agent-down n2", "node-down n3"])?;
    ensure!(alone.services[0].count == 16 && alone.version.is_none(), "{alone:#?}");
    wait_until("n1 has lost quorum", || {
        Ok(status(&cluster, "n1")?.problems.iter().any(|problem| problem.cause.contains("no quorum")))
    })
}

mod long {
    use super::*;

    fn restart_agent(cluster: &Cluster, node: &str) -> Result<()> {
        cluster.lab.process(&format!("{node}-agent"))?.stop()?;
        cluster.lab.start_agent(node).map(drop)
    }

    #[test]
    fn mistakes_between_nodes_are_told_apart() -> Result<()> {
        let topology = Topology { backends: 1, ..Topology::for_test("between") };
        let cluster = Cluster::up(&topology, Config::standard(&topology))?;
        certificates_are_watched(&cluster)?;

        let file = cluster.lab.config_file("n3");
        let own = fs::read_to_string(&file)?;
        fs::create_dir(cluster.lab.directory().join("other"))?;
        run_pki(&cluster, "init --dir other --cluster 7")?;
        run_pki(&cluster, "issue --dir other --node n3")?;
        fs::write(&file, own.replace("/pki/", "/other/"))?;
        restart_agent(&cluster, "n3")?;
        wait_for(&cluster, &ALL, &["ca-mismatch n3"])?;

        fs::write(&file, &own)?;
        cluster.lab.partition(&["n3"], &["n1", "n2"], Cut::Agents)?;
        restart_agent(&cluster, "n3")?;
        wait_for(&cluster, &ALL, &["agent-port-blocked n3"])?;
        cluster.lab.heal()?;
        wait_for(&cluster, &["n1"], &[])?;

        cluster.lab.partition(&["n3"], &["n1", "n2"], Cut::Heartbeats)?;
        wait_for(&cluster, &ALL, &["heartbeats-lost n3"])?;
        cluster.lab.heal()?;

        cluster.lab.process("n3-agent")?.stop()?;
        cluster.run_ok("n3", &["unload"])?;
        wait_for(&cluster, &["n3"], &["data-plane-missing n3"])?;
        fs::write(&file, own.replace("000102030405060708090a0b0c0d0e0f", "ffeeddccbbaa99887766554433221100"))?;
        cluster.lab.start_agent("n3")?;
        wait_for(&cluster, &ALL, &["key-mismatch n3"]).map(drop)
    }

    fn certificates_are_watched(cluster: &Cluster) -> Result<()> {
        let expiry = |summary: Summary| summary.certificate_expires_at_s.context("no certificate");
        let in_a_year = expiry(wait_for(cluster, &ALL, &[])?)?;
        run_pki(cluster, "issue --dir pki --node n3 --valid-for 10d")?;
        cluster.lab.process("n3-agent")?.signal(libc::SIGHUP);
        let soon = expiry(wait_for(cluster, &ALL, &["certificate-expiring n3"])?)?;
        ensure!((in_a_year - soon).abs_diff(355 * 86_400) < 3_600, "{in_a_year}, then {soon}");

        // `pki issue` makes no certificate that is over at once.
        for args in [
            "-x509toreq -in node-n3.crt -key node-n3.key -ext subjectAltName -out node-n3.csr",
            "-req -in node-n3.csr -CA ca.crt -CAkey ca.key -days 0 -out node-n3.crt",
        ] {
            let mut openssl = Command::new("openssl");
            openssl.args(["x509", "-copy_extensions", "copy"]).args(args.split(' '));
            step::read(openssl.current_dir(cluster.lab.directory().join("pki")))?;
        }
        cluster.lab.process("n3-agent")?.signal(libc::SIGHUP);
        wait_for(cluster, &ALL, &["certificate-expired n3"])?;
        // Without a connection, the others learn it from the handshake.
        restart_agent(cluster, "n3")?;
        wait_for(cluster, &ALL, &["certificate-expired n3"])?;
        run_pki(cluster, "issue --dir pki --node n3")
    }
}
