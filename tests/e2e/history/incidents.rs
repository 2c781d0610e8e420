//! Incidents and downtime, held against what a client measures.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, UNIX_EPOCH};
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use lab::testbed::{Topology, vip4};
use lab::traffic::{HTTP_PORT, fetch};
use redirector::api::view::{Availability, FaultKind, Incident, Incidents, Outage, ServiceAvailability, Stage};

use super::wait_for_service;
use crate::harness::backends::wait_for_state;
use crate::harness::consensus::wait_until_redundant;
use crate::harness::wall_clock::WallClock;
use crate::harness::{Cluster, one_service, wait_for, wait_until};

/// Time limit of the client's requests. It limits how exactly the client measures.
const TRY: Duration = Duration::from_millis(200);

#[test]
fn incidents_and_downtime_match_what_a_client_saw() -> Result<()> {
    let topology = Topology { backends: 2, ..Topology::for_test("incidents") };
    let mut config = one_service(&topology);
    // A failover must take longer than the client's time limit, and heartbeats must find the fault before ARP probes do.
    config.heartbeat = Some("150ms x 4".to_owned());
    let mut cluster = Cluster::with_holders(&topology, config)?;
    let holder = cluster.lab.holder(vip4(1).into())?;
    let others: Vec<String> = cluster.lab.nodes().into_iter().filter(|node| *node != holder).collect();
    let asked = &others[0];
    let skewed = &others[1];
    let clock = WallClock::of(&cluster)?;
    clock.jump(-1)?;
    cluster.lab.process(&format!("{skewed}-agent"))?.stop()?;
    cluster.lab.start_agent(skewed)?;
    wait_until_redundant(&cluster)?;
    wait_until("the service is observed", || Ok(web(&cluster, asked)?.year.up_ms > 2000))?;

    dead_backends_are_downtime(&mut cluster, asked)?;
    let number = dead_holder_is_an_incident(&mut cluster, &holder, [asked, skewed])?;
    clock.jump(0)?;
    cluster.lab.heal()?;
    incident_ends_with_redundancy(&cluster, asked, number)?;
    downtime_survives_and_a_pause_is_unknown(&cluster, asked)
}

fn web(cluster: &Cluster, node: &str) -> Result<ServiceAvailability> {
    let mut found = None;
    // The agents of a new cluster know no service during their first seconds.
    wait_until("the service is known", || {
        let mut all: Availability = cluster.lab.ask(node, &["get", "availability"])?;
        found = all.services.pop();
        Ok(found.is_some() && are_dead(cluster, &all.unanswered))
    })?;
    found.context("no service")
}

/// Returns whether none of these nodes has an agent. A view lacks the records of an agent that stalls for half a second.
fn are_dead(cluster: &Cluster, nodes: &[String]) -> bool {
    nodes.iter().all(|node| !cluster.lab.process(&format!("{node}-agent")).is_ok_and(|agent| agent.alive()))
}

/// Returns the incidents as soon as all agents have responded.
fn incidents(cluster: &Cluster, node: &str) -> Result<Incidents> {
    let read = || cluster.lab.ask::<Incidents>(node, &["get", "incidents"]);
    wait_for("all agents answer", read, |all| are_dead(cluster, &all.unanswered))
}

fn incident(cluster: &Cluster, node: &str, number: usize) -> Result<Incident> {
    let mut all = incidents(cluster, node)?.incidents.into_iter();
    all.find(|incident| incident.number == number).with_context(|| format!("{node} has no incident {number}"))
}

fn has_stage(incident: &Incident, stage: Stage) -> bool {
    incident.timeline.iter().any(|entry| entry.stage == Some(stage))
}

/// What a client has seen of a fault.
#[derive(Debug)]
struct Measured {
    /// A time at which it was not served, by the wall clock.
    at_ms: u64,
    /// The time from the last good request before that until the next response.
    down_ms: u64,
    /// The time from the end of the first failed request until the start of the last. A stall of the client before or after
    /// the outage is not part of it.
    failed_ms: u64,
}

/// Runs a fault while a client sends requests. The fault returns when it has started.
fn measure(cluster: &mut Cluster, fault: impl FnOnce(&mut Cluster) -> Result<Instant>) -> Result<Measured> {
    let client = cluster.lab.client();
    let is_over = AtomicBool::new(false);
    let is_served = || fetch((vip4(1), HTTP_PORT).into(), "/", None, TRY).is_ok();
    let mut served_at = Vec::new();
    let mut failed_at = Vec::new();
    let wait_for_response = || wait_until("the client is served", || client.run(is_served));
    wait_for_response()?;
    served_at.push(Instant::now()..Instant::now());
    let started = thread::scope(|scope| {
        scope.spawn(|| {
            client.run(|| {
                while !is_over.load(Ordering::Relaxed) {
                    let sent = Instant::now();
                    let requests = if is_served() { &mut served_at } else { &mut failed_at };
                    requests.push(sent..Instant::now());
                    thread::sleep(Duration::from_millis(10));
                }
            })
        });
        let started = fault(cluster).and_then(|started| wait_for_response().map(|()| started));
        is_over.store(true, Ordering::Relaxed);
        started
    })?;
    served_at.push(Instant::now()..Instant::now());
    let during = started + TRY;
    let gap = served_at
        .windows(2)
        .find(|pair| (pair[0].start..pair[1].start).contains(&during))
        .context("the fault had no effect")?;
    let at_ms = (UNIX_EPOCH.elapsed()? - during.elapsed()).as_millis() as u64;
    failed_at.retain(|request| (gap[0].start..gap[1].start).contains(&request.start));
    let ends = failed_at.first().zip(failed_at.last());
    let failed = ends.map_or(Duration::ZERO, |(first, last)| last.start.saturating_duration_since(first.end));
    let down = gap[1].end - gap[0].start;
    Ok(Measured { at_ms, down_ms: down.as_millis() as u64, failed_ms: failed.as_millis() as u64 })
}

/// Waits for the outage that a client has measured. The nodes may count `more_ms` on top of it.
fn matching_outage(cluster: &Cluster, node: &str, measured: &Measured, more_ms: u64) -> Result<Outage> {
    /// The client needs an announcement to find a new holder, and its requests may fail for lack of a CPU.
    const LESS_MS: u64 = 750;
    // The time that the nodes do not count may be at the start, if an agent reads the response to a check late.
    let is_it = |one: &Outage| {
        !one.is_open && (one.started_at_ms - LESS_MS..one.started_at_ms + one.down_ms).contains(&measured.at_ms)
    };
    let find = || anyhow::Ok(web(cluster, node)?.outages.into_iter().find(is_it));
    wait_until(&format!("an outage is recorded around {measured:?}"), || Ok(find()?.is_some()))?;
    let outage = find()?.context("the outage is gone")?;
    let measured_ms = measured.down_ms;
    println!("{}: the client measured {measured_ms} ms, the nodes {} ms", outage.cause, outage.down_ms);
    ensure!(
        outage.down_ms + LESS_MS >= measured.failed_ms && outage.down_ms <= measured_ms + more_ms,
        "{outage:?} {measured:?}"
    );
    ensure!(outage.detect_ms > 0 && outage.detect_ms <= outage.down_ms, "{outage:?}");
    Ok(outage)
}

fn dead_backends_are_downtime(cluster: &mut Cluster, asked: &str) -> Result<()> {
    let measured = measure(cluster, |cluster| {
        ["b1", "b2"].into_iter().for_each(|backend| cluster.lab.stop_server(backend));
        let stopped = Instant::now();
        wait_for_service(cluster, asked, false)?;
        wait_until("the outage has lasted 6 s", || {
            Ok(web(cluster, asked)?.outages.iter().any(|outage| outage.is_open && outage.down_ms > 6000))
        })?;
        cluster.lab.serve().map(|()| stopped)
    })?;
    // The next fault must not overlap with this one on any node.
    ["b1", "b2"].into_iter().try_for_each(|backend| wait_for_state(cluster, backend, "alive"))?;
    cluster.lab.nodes().iter().try_for_each(|node| wait_for_service(cluster, node, true))?;
    // The nodes count from the last good check until the checks have passed again.
    let outage = matching_outage(cluster, asked, &measured, 3500)?;
    let number = outage.incident.context("the outage has no incident")?;
    wait_until("the incident is over", || Ok(incident(cluster, asked, number)?.ended_at_ms.is_some()))?;
    let incident = incident(cluster, asked, number)?;
    ensure!(incident.kind == FaultKind::Backend && incident.services == ["web"], "{incident:#?}");
    ensure!(has_stage(&incident, Stage::Down) && incident.recover_ms >= Some(6000), "{incident:#?}");
    ensure!(web(cluster, asked)?.year.incidents.contains(&number));
    Ok(())
}

/// Kills the holder. The second of the others has a clock that is a year behind. Returns the number of the incident.
fn dead_holder_is_an_incident(cluster: &mut Cluster, holder: &str, [asked, skewed]: [&str; 2]) -> Result<usize> {
    let measured = measure(cluster, |cluster| cluster.lab.kill(holder))?;
    let outage = matching_outage(cluster, asked, &measured, 500)?;
    let number = outage.incident.context("the outage has no incident")?;
    wait_until("the death is committed", || Ok(has_stage(&incident(cluster, asked, number)?, Stage::Committed)))
        .with_context(|| format!("{:#?}", cluster.lab.ask::<Incidents>(asked, &["get", "incidents"])))?;
    let all = incidents(cluster, asked)?;
    let death = &all.incidents[number - 1];
    ensure!(all.unanswered == [holder] && death.subjects == [holder] && death.services == ["web"], "{all:#?}");
    ensure!(death.ended_at_ms.is_none() && death.started_at_ms.abs_diff(outage.started_at_ms) < 500, "{death:#?}");
    ensure!(death.detect_ms >= Some(450) && death.recover_ms >= death.detect_ms, "{death:#?}");
    let first = |stage| death.timeline.iter().position(|entry| entry.stage == Some(stage));
    let order = [Stage::LastSeen, Stage::Suspected, Stage::Switched, Stage::Committed].map(first);
    ensure!(order[0].is_some() && order.is_sorted(), "{death:#?}");
    let suspected = death.timeline.iter().find(|entry| entry.message.starts_with("no reply from"));
    ensure!(
        suspected.is_some_and(|entry| entry.nodes.len() == 2),
        "the node with the wrong clock is not in the same line: {death:#?}"
    );
    let there = incident(cluster, skewed, number)?;
    let behind_days = (death.started_at_ms + 1000 - there.started_at_ms) / 86_400_000;
    ensure!(there.subjects == [holder] && behind_days == 365, "{there:#?}");
    Ok(number)
}

fn incident_ends_with_redundancy(cluster: &Cluster, asked: &str, number: usize) -> Result<()> {
    wait_until("the incident is over, and the cluster is redundant", || {
        let incident = incident(cluster, asked, number)?;
        Ok(incident.ended_at_ms.is_some()
            && has_stage(&incident, Stage::Back)
            && has_stage(&incident, Stage::Redundant))
    })?;
    let shown: Incident = cluster.lab.ask(asked, &["get", "incidents", &number.to_string()])?;
    ensure!(shown.number == number, "{shown:#?}");
    let number = number.to_string();
    for (command, part) in [
        (&["get", "incidents"][..], " went down "),
        (&["get", "incidents", &number], "last-seen"),
        (&["get", "incidents", &number, "--markdown"], "| switched |"),
        (&["get", "availability", "web"], "the holder of its VIP had failed"),
    ] {
        // The part may come from a peer, whose agent may respond late.
        cluster.wait_for_output(asked, command, part)?;
    }
    cluster.ensure_fails(asked, &["get", "incidents", "99"], "there is no incident 99")
}

fn downtime_survives_and_a_pause_is_unknown(cluster: &Cluster, asked: &str) -> Result<()> {
    let started = Instant::now();
    let before = web(cluster, asked)?.year;
    cluster.lab.nodes().iter().try_for_each(|node| cluster.lab.kill_agent(node).map(drop))?;
    let killed = Instant::now();
    thread::sleep(Duration::from_secs(3));
    let pause = killed.elapsed();
    cluster.lab.start_agents()?;
    let after = web(cluster, asked)?.year;
    // The clocks of the nodes are matched anew for each response.
    ensure!(
        after.down_ms.abs_diff(before.down_ms) < 500 && after.incidents == before.incidents,
        "{before:?} {after:?}"
    );
    ensure!(after.up_ms <= before.up_ms + (started.elapsed() - pause).as_millis() as u64, "{before:?} {after:?}");
    ensure!(after.unknown_ms >= before.unknown_ms + pause.as_millis() as u64, "{before:?} {after:?}");
    Ok(())
}

mod long {
    use super::*;

    #[test]
    fn unreachable_interface_of_a_live_holder_is_downtime() -> Result<()> {
        let topology = Topology { backends: 1, between: true, ..Topology::for_test("standin") };
        let mut cluster = Cluster::without_agents(&topology, one_service(&topology).with_holders())?;
        cluster.lab.join_nodes_by_fabric_a()?;
        cluster.lab.route_vips_on_link()?;
        cluster.lab.start_agents()?;
        wait_until_redundant(&cluster)?;
        wait_until("the service is observed", || Ok(web(&cluster, "n1")?.year.up_ms > 2000))?;
        let link = cluster.lab.holder(vip4(1).into())?.parse().map_err(anyhow::Error::msg)?;
        let measured = measure(&mut cluster, |cluster| cluster.lab.cut(&link))?;
        let number = matching_outage(&cluster, "n1", &measured, 700)?.incident.context("the outage has no incident")?;
        let link_outage = incident(&cluster, "n1", number)?;
        ensure!(link_outage.services == ["web"] && has_stage(&link_outage, Stage::Switched), "{link_outage:#?}");
        cluster.lab.heal()?;
        wait_until("the incident is over", || Ok(incident(&cluster, "n1", number)?.ended_at_ms.is_some()))
    }

    #[test]
    fn time_in_which_all_nodes_are_off_is_downtime() -> Result<()> {
        let topology = Topology { nodes: 2, backends: 1, ..Topology::for_test("alloff") };
        let cluster = Cluster::up(&topology, one_service(&topology))?;
        for node in ["n1", "n2"] {
            let file = cluster.data_dir(node).join("availability.json");
            wait_until("the node has saved the service", || {
                Ok(fs::read_to_string(&file).is_ok_and(|it| it.contains("web")))
            })?;
        }

        // The data plane of n2 serves on without its agent.
        cluster.lab.kill("n1")?;
        cluster.lab.kill_agent("n2")?;
        thread::sleep(Duration::from_secs(3));
        let unloaded = Instant::now();
        cluster.run_ok("n2", &["unload"])?;
        let off = Duration::from_secs(3);
        thread::sleep(off);
        cluster.lab.start_agent("n2")?;
        let longest = unloaded.elapsed();
        cluster.lab.heal()?;

        let web = web(&cluster, "n1")?;
        let outages = web.outages.iter().filter(|outage| outage.cause == "all nodes were off");
        let counted = Duration::from_millis(outages.map(|outage| outage.down_ms).sum());
        println!("all nodes were off for {off:?} to {longest:?}; counted: {counted:?}");
        ensure!((off..longest).contains(&counted) && web.year.up_percent.is_none(), "{web:#?}");
        Ok(())
    }
}
