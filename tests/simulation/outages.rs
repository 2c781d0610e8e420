//! The figures of the guides for each fault, under many requests. The invariants of a site enforce the table in
//! `failures.md`. The faults of backends are those of "When a backend is down" in `health-checks.md`.

use std::time::Duration;

use promises::outage;
use redirector_config::Protocol;
use simulation::sites::{Flow, Habit, Health, Kind, Layout, Outcome, Segment, Site};

use crate::scenarios::{Result, finish, start};

const STEP: Duration = Duration::from_millis(100);
const CLIENTS: usize = 30;

/// Which ports the clients send from.
#[derive(Clone, Copy)]
enum Ports {
    New,
    /// Those of flows from before the fault.
    Used,
}

/// Returns after how long no SYN or datagram is lost any more. The fault returns the backends that are left.
fn longest_loss(protocol: Protocol, ports: Ports, fault: impl Fn(&mut Site) -> Result<Vec<u8>>) -> Result<Duration> {
    longest_loss_on(3, protocol, ports, fault)
}

fn longest_loss_on(
    nodes: u8,
    protocol: Protocol,
    ports: Ports,
    fault: impl Fn(&mut Site) -> Result<Vec<u8>>,
) -> Result<Duration> {
    let mut longest = Duration::ZERO;
    // Each seed has other times for the checks of the nodes.
    for seed in 1..=2 {
        let mut layout = Layout::new(Kind::Tier, nodes, 3);
        layout.has_probes = false;
        layout.services[0].protocol = protocol;
        let mut site = Site::start(layout, seed)?;
        site.connect(0, CLIENTS, Habit::Busy);
        let used: Vec<Flow> = site.connections.iter().map(|connection| connection.flow).collect();
        site.run_for(2)?;
        site.connections.clear();

        let healthy = fault(&mut site)?;
        for step in 1..=40 {
            for &flow in &used {
                let flow = match ports {
                    Ports::New => site.new_flow(0),
                    Ports::Used => flow,
                };
                if !matches!(site.send(flow, Segment::Syn), Outcome::Reached(server) if healthy.contains(&server)) {
                    longest = longest.max(step * STEP);
                }
            }
            site.step()?;
        }
    }
    Ok(longest)
}

fn host_dies(site: &mut Site) -> Result<Vec<u8>> {
    site.set_health(1, Health::Dead);
    Ok(vec![2, 3])
}

fn server_dies(site: &mut Site) -> Result<Vec<u8>> {
    site.set_health(1, Health::Refusing);
    Ok(vec![2, 3])
}

fn two_servers_die(site: &mut Site) -> Result<Vec<u8>> {
    site.set_health(1, Health::Refusing);
    site.set_health(2, Health::Refusing);
    Ok(vec![3])
}

fn removed_host_dies(site: &mut Site) -> Result<Vec<u8>> {
    site.begin_change(|layout| layout.pools[0].servers = vec![2, 3])?;
    host_dies(site)
}

#[test]
fn failed_backend_costs_no_more_than_the_guide_says() -> Result {
    use Protocol::{Tcp, Udp};
    let rows = [
        ("a host, under DNS queries", longest_loss(Udp, Ports::New, host_dies)?),
        ("a server process, under DNS queries", longest_loss(Udp, Ports::New, server_dies)?),
        ("a host, under a SIP trunk", longest_loss(Udp, Ports::Used, host_dies)?),
        ("a removed host, under a SIP trunk", longest_loss(Udp, Ports::Used, removed_host_dies)?),
        ("a host, under new web requests", longest_loss(Tcp, Ports::New, host_dies)?),
        ("two of three web servers", longest_loss(Tcp, Ports::New, two_servers_die)?),
        ("a host, while clients reuse their ports", longest_loss(Tcp, Ports::Used, host_dies)?),
    ];
    assert!(rows.iter().all(|(_, loss)| (STEP..=outage::BACKEND_FAILURE).contains(loss)), "{rows:#?}");
    Ok(())
}

/// The promise would allow 15 s.
#[test]
fn backend_that_dies_together_with_an_agent_costs_little_more() -> Result {
    for (nodes, is_stateful, ports) in [(2, false, Ports::New), (2, true, Ports::Used), (3, false, Ports::New)] {
        let loss = longest_loss_on(nodes, Protocol::Tcp, ports, |site| {
            site.change(|layout| layout.services[0].is_stateful = is_stateful)?;
            site.kill_agent(1);
            host_dies(site)
        })?;
        assert!(loss <= outage::BACKEND_FAILURE + 2 * STEP, "{nodes} nodes, stateful: {is_stateful}: {loss:?}");
    }
    Ok(())
}

#[test]
fn connections_to_a_dead_host_are_reset_five_seconds_after_it_is_down() -> Result {
    let mut site = start(Kind::Tier, 3, 3, |layout| layout.has_probes = false)?;
    site.connect(0, CLIENTS, Habit::Busy);
    let flow = site.connections.iter().find(|connection| connection.server == 1).expect("b1 has clients").flow;
    site.set_health(1, Health::Dead);
    site.run_for(5)?;
    assert_ne!(site.send(flow, Segment::Ack), Outcome::Rejected);
    (0..outage::BACKEND_FAILURE.as_millis() / STEP.as_millis()).try_for_each(|_| site.step())?;
    assert_eq!(site.send(flow, Segment::Ack), Outcome::Rejected);
    finish(site)
}

#[test]
fn fault_of_any_node_costs_no_more_than_the_guide_says() -> Result {
    for kind in [Kind::Tier, Kind::Snat] {
        for fault in [Site::kill_node, Site::isolate, Site::block_link, Site::kill_agent] {
            // One of these holds the VIP, and one leads.
            for node in 1..=3 {
                let mut site = start(kind, 3, 3, |layout| layout.services[0].is_stateful = true)?;
                site.connect(0, CLIENTS, Habit::Busy);
                site.step()?;
                fault(&mut site, node);
                for _ in 0..25 {
                    site.connect(0, 10, Habit::Short);
                    site.use_all_connections();
                    site.step()?;
                }
                assert_eq!(site.connections.len(), CLIENTS);
            }
        }
    }
    Ok(())
}
