//! Drills, held against what a client measures.

use std::net::{TcpListener, TcpStream};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::testbed::{Config, Role, Topology, vip4};
use lab::traffic::{ECHO_PORT, HTTP_PORT, Stream};
use redirector::api::DrillReport;
use redirector::api::view::{Availability, FaultKind, Incident, Incidents, Vip};
use redirector_ebpf::reason::Reason;

use crate::harness::consensus::wait_until_redundant;
use crate::harness::traffic::Idle;
use crate::harness::{Cluster, output_text, wait_until};

/// How far the reported gap may be from the client's, besides the client's own delays, in ms. The gap is about 600.
const TOLERANCE_MS: u64 = 200;

#[test]
fn drill_reports_the_gap_of_a_client_and_ends_by_itself() -> Result<()> {
    let topology = Topology { backends: 2, ..Topology::for_test("drill") };
    let mut config = Config::standard(&topology).with_echo();
    // The gap must be long compared with the delays of a busy machine.
    config.heartbeat = Some("150ms x 4".to_owned());
    let cluster = Cluster::with_holders(&topology, config)?;
    wait_until_redundant(&cluster)?;
    let result = gap_is_that_of_a_client(&cluster).and_then(|()| drill_ends_without_agent_and_command(&cluster));
    let events = |node: String| format!("\n{node}:\n{}", cluster.run_ok(&node, &["get", "events"]).unwrap_or_default());
    result.with_context(|| cluster.lab.nodes().into_iter().map(events).collect::<String>())
}

fn is_in_drill(cluster: &Cluster, node: &str) -> Result<bool> {
    Ok(cluster.maps(node)?.node.get().is_in_drill != 0)
}

fn other_than(cluster: &Cluster, node: &str) -> Result<String> {
    cluster.lab.nodes().into_iter().find(|other| other != node).context("there is no other node")
}

/// Waits until both the asked node and the one to drill find the cluster redundant.
fn wait_until_possible(cluster: &Cluster, asked: &str, node: &str) -> Result<()> {
    let check = || Ok(cluster.run(asked, &["drill", node, "--dry-run", "--force"])?.status.success());
    wait_until("a drill is possible", check)
}

/// Returns the incidents of nodes.
fn incidents(cluster: &Cluster, node: &str) -> Result<Vec<Incident>> {
    let all = cluster.lab.ask::<Incidents>(node, &["get", "incidents"])?.incidents;
    Ok(all.into_iter().filter(|incident| incident.kind == FaultKind::Node).collect())
}

/// The command runs on the node that becomes unreachable.
fn gap_is_that_of_a_client(cluster: &Cluster) -> Result<()> {
    let holder = cluster.lab.holder(vip4(1).into())?;
    let other = other_than(cluster, &holder)?;
    let availability = || cluster.lab.ask::<Availability>(&other, &["get", "availability"]);
    wait_until("the services are observed", || Ok(availability()?.services.iter().any(|it| it.year.up_ms > 1000)))?;
    wait_until_possible(cluster, &other, &holder)?;
    let mut idle = Idle::open(cluster, &cluster.config.targets(HTTP_PORT), 100)?;
    let stream = Stream::new(2000, &cluster.config.targets(ECHO_PORT), 32);
    let streaming = cluster.lab.client().run(|| stream.start())??;
    wait_until_possible(cluster, &holder, &holder)?;

    let mut command = cluster.lab.redirector(&holder, &["drill", &holder, "--duration", "3s", "-o", "json"])?;
    let command = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let during = wait_until("the node is unreachable", || is_in_drill(cluster, &holder)).and_then(|()| {
        cluster.ensure_fails(&other, &["drill", &other], "no drill")?;
        ensure_session_works(cluster, &holder)
    });
    let output = command.wait_with_output()?;
    ensure!(output.status.success(), "{}", output_text(&output));
    during?;
    let client = streaming.finish()?;
    idle.ensure_on(&["b1", "b2"])?;

    let report: DrillReport = serde_json::from_slice(&output.stdout)?;
    let result = report.result.context("no result")?;
    let incident = report.incident.context("no incident")?;
    let gap_ms = result.gap_ms.context("no gap")?;
    let client_ms = client.gap_max_us / 1000;
    println!("{result:?}; the client's gap: {client_ms} ms");
    print!("{}", cluster.run_ok(&other, &["get", "incidents", &incident.number.to_string()])?);
    ensure!(gap_ms.abs_diff(client_ms) <= TOLERANCE_MS + client.lateness_max_us / 1000, "{client_ms}: {incident:#?}");
    ensure!(incident.is_drill && incident.subjects == [holder.clone()], "{incident:#?}");
    let has_moved = |what: &str| incident.moved.iter().any(|moved| moved.starts_with(&format!("{what} to ")));
    ensure!(has_moved("slots") && has_moved(&vip4(1).to_string()), "{incident:#?}");

    let status = || Ok::<_, anyhow::Error>(output_text(&cluster.run(&other, &["status"])?));
    wait_until("the status shows the drill", || Ok(status()?.contains(": detected after")))?;
    print!("{}", status()?);
    wait_until("the gap is downtime", || {
        let mut outages = availability()?.services.into_iter().flat_map(|service| service.outages);
        Ok(outages.any(|outage| outage.cause.contains("drill")))
    })?;
    wait_until("an old drill does not count, and another node is next", || {
        let output = cluster.run(&other, &["drill", "--next", "--unless-within", "1s", "--dry-run", "-o", "json"])?;
        Ok(serde_json::from_slice::<DrillReport>(&output.stdout).is_ok_and(|next| next.node != holder))
    })?;
    // This is what the timers of the other nodes do.
    let timer = cluster.run(&other, &["drill", "--next", "--unless-within", "20d"])?;
    ensure!(timer.status.success() && output_text(&timer).contains("nothing to do"), "{}", output_text(&timer));
    Ok(())
}

/// Connects to a node's own address, as SSH does.
fn ensure_session_works(cluster: &Cluster, node: &str) -> Result<()> {
    let address = Role::Node(node.trim_start_matches('n').parse()?).v4();
    let listener = cluster.lab.host(node)?.run(|| TcpListener::bind((address, 0)))??;
    let address = listener.local_addr()?;
    // This ends before the drill does.
    let timeout = Duration::from_millis(2500);
    cluster.lab.host("b1")?.run(|| TcpStream::connect_timeout(&address, timeout))?.context("no session")?;
    Ok(())
}

/// The node holds a floating VIP, and another one runs the command.
fn drill_ends_without_agent_and_command(cluster: &Cluster) -> Result<()> {
    let floating = vip4(9).to_string();
    cluster.run_ok("n1", &["add", "vip", &floating, "advertise=floating"])?;
    let mut holder = None;
    wait_until("a node holds the floating VIP", || {
        let vips: Vec<Vip> = cluster.lab.ask("n1", &["get", "vips"])?;
        holder = vips.into_iter().find_map(|vip| vip.floating?.holder);
        Ok(holder.is_some())
    })?;
    let holder = holder.context("no holder")?;
    let other = other_than(cluster, &holder)?;
    wait_until("the drill needs `--force`", || {
        let output = cluster.run(&other, &["drill", &holder, "--dry-run"])?;
        Ok(!output.status.success() && output_text(&output).contains(&floating))
    })?;
    wait_until_possible(cluster, &other, &holder)?;

    let command = cluster.lab.redirector(&other, &["drill", &holder, "--duration", "3s", "--force"])?;
    let command = cluster.lab.spawn(&other, "drill", command)?;
    wait_until("the node is unreachable", || is_in_drill(cluster, &holder))?;
    cluster.lab.kill_agent(&holder)?;
    command.kill()?;
    let replies = cluster.count(&holder, Reason::HeartbeatReplied)?;
    wait_until("the drill ends", || Ok(!is_in_drill(cluster, &holder)?))?;
    wait_until("the node replies again", || Ok(cluster.count(&holder, Reason::HeartbeatReplied)? > replies))?;
    let refusal = || Ok(output_text(&cluster.run(&other, &["drill", &other, "--dry-run"])?).contains("not redundant"));
    wait_until("a cluster that is not redundant refuses", refusal)?;

    cluster.lab.start_agent(&holder)?;
    wait_until("the second drill is an incident that has ended", || {
        let ended = |incident: &&Incident| incident.is_drill && incident.ended_at_ms.is_some();
        Ok(incidents(cluster, &other)?.iter().filter(ended).count() == 2)
    })?;
    wait_until("its result is kept", || Ok(!output_text(&cluster.run(&other, &["status"])?).contains("no result")))?;
    print!("{}", cluster.run_ok(&other, &["get", "incidents"])?);
    Ok(())
}
