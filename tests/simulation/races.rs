//! Single cases in which packets, replicas, scans and changes come in an unlucky order. Each also runs all invariants.

use redirector_config::{Protocol, Scheduler};
use redirector_policy::backend::record::BackendPhase;
use redirector_types::node::NodeId;
use simulation::injected_bugs::InjectedBug;
use simulation::network::LinkLoss;
use simulation::sites::{self, Fault, Flow, Habit, Health, Kind, Outcome, Segment, ServerId, Site};

use crate::scenarios::{Result, finish, start, stateful_tier, tier};

/// Interval of the scans of a flow table.
const SCAN_INTERVAL_S: u64 = 5;

/// The idle timeout of a TCP connection.
const IDLE_TIMEOUT_S: u64 = 7500;

/// Closes all connections, and returns their flows.
fn close_all(site: &mut Site) -> Vec<Flow> {
    let flows: Vec<Flow> = site.connections.drain(..).map(|connection| connection.flow).collect();
    for flow in &flows {
        assert!(matches!(site.exchange(*flow, Segment::Fin), Outcome::Reached(_)));
    }
    flows
}

/// Connects again from the same ports, and returns the servers.
fn reopen(site: &mut Site, flows: &[Flow]) -> Vec<ServerId> {
    flows.iter().map(|flow| site.open(*flow, Habit::Busy).expect("the client is served")).collect()
}

#[test]
fn passed_on_syn_is_bound_where_its_ack_arrives() -> Result {
    for nodes in [&[2][..], &[1, 2]] {
        let mut site = start(Kind::Snat, 2, 1, |_| {})?;
        site.drain_node(2)?;
        site.undrain_node(2)?;
        assert!(site.is_previous_owner(1));
        let served = site.while_backends_are_suspect(nodes, |site| site.connect(0, 50, Habit::Busy));
        assert_eq!(served.len(), 50);
        site.run_for(1)?;
        finish(site)?;
    }
    Ok(())
}

#[test]
fn passed_on_syn_from_a_reused_port_gets_one_backend() -> Result {
    let mut site = stateful_tier(2, 3)?;
    site.connect(0, 100, Habit::Busy);
    site.change(|layout| layout.pools[0].servers.push(4))?;
    let flows = close_all(&mut site);
    site.while_backends_are_suspect(&[1], |site| reopen(site, &flows));
    site.use_all_connections();
    site.run_for(1)?;
    finish(site)
}

/// The agent takes its replicas for its own choices, and has the lower id.
#[test]
fn replica_of_a_restarted_agent_loses_against_the_next_connection_from_its_port() -> Result {
    let mut site = stateful_tier(2, 3)?;
    assert!(site.connect(0, 100, Habit::Busy).contains(&1));
    site.run_for(1)?;
    site.kill_agent(1);
    site.run_for(1)?;
    site.repair_nodes()?;
    site.change(|layout| layout.pools[0].draining = [1].into())?;

    let flows = close_all(&mut site);
    // The clients ignore tickles. After a response, the flow would not be idle long enough to leave its backend.
    site.closed.clear();
    site.run_for(4)?;
    assert!(!reopen(&mut site, &flows).contains(&1));
    site.run_for(2)?;
    finish(site)
}

#[test]
fn peers_serve_reused_ports_while_the_owner_has_no_agent() -> Result {
    let mut site = start(Kind::Snat, 3, 2, |_| {})?;
    site.drain_node(2)?;
    site.connect(0, 60, Habit::ReusesPort);
    site.undrain_node(2)?;
    site.run_for(10)?;
    assert!(site.is_previous_owner(1));
    site.kill_agent(2);
    site.run_for(25)?;
    site.repair_nodes()?;
    finish(site)
}

/// Each new UDP flow costs a hop to the previous owner until then.
#[test]
fn previous_owners_of_all_moves_that_are_due_are_cleared_at_once() -> Result {
    let mut site = start(Kind::Snat, 2, 2, |_| {})?;
    site.begin_drain(2);
    site.run_for(2)?;
    site.undrain_node(2)?;
    assert!(site.is_previous_owner(1));
    site.wait(70)?;
    assert!(!site.is_previous_owner(1));
    Ok(())
}

/// Sends a segment of each connection to n1, and returns how many of them it has forwarded.
fn hops_from_first_node(site: &mut Site) -> usize {
    let mut hops = 0;
    for connection in site.connections.clone() {
        assert_eq!(site.send_by(1, connection.flow, Segment::Request), Outcome::Reached(connection.server));
        hops += usize::from(site.last_node() != NodeId(1));
    }
    hops
}

#[test]
fn known_connections_take_no_hop_with_or_without_agents() -> Result {
    let mut site = stateful_tier(3, 3)?;
    site.connect(0, 50, Habit::Busy);
    for node in [1, 2] {
        site.run_for(3)?;
        assert_eq!(hops_from_first_node(&mut site), 0);
        site.kill_agent(node);
        site.run_for(2)?;
        assert_eq!(hops_from_first_node(&mut site), 0, "n{node} has no agent");
        site.repair_nodes()?;
    }
    finish(site)
}

/// With five nodes, a node that gives a slot up is no longer in its list.
#[test]
fn last_keepalive_at_a_previous_owner_is_replicated() -> Result {
    let mut site = stateful_tier(5, 3)?;
    site.connect(0, 100, Habit::Idle);
    let connections = std::mem::take(&mut site.connections);
    site.wait(1500)?;
    site.begin_drain(1);
    site.run_for(2)?;
    assert!(site.is_previous_owner(1));
    for connection in &connections {
        assert_eq!(site.send_by(1, connection.flow, Segment::Ack), Outcome::Reached(connection.server));
    }

    // The timeout passes since the first packets, but not since the keepalives.
    site.settle()?;
    assert!(!site.is_previous_owner(1));
    site.wait(IDLE_TIMEOUT_S - 1000)?;
    site.kill_node(1);
    assert!(site.flows_with_replicas() >= 4 * 100, "{} entries", site.flows_with_replicas());
    Ok(())
}

#[test]
fn backend_is_not_drained_by_the_death_of_the_owner_of_its_last_flow() -> Result {
    // Each death comes at another time between two scans.
    for delay_s in 0..SCAN_INTERVAL_S {
        let mut site = start(Kind::Snat, 2, 1, |_| {})?;
        site.connect(0, 1, Habit::Busy);
        site.change(|layout| layout.pools[0].servers.push(2))?;
        site.change(|layout| layout.pools[0].draining = [1].into())?;
        site.run_for(SCAN_INTERVAL_S + delay_s)?;
        site.kill_node(site.binding_node(site.connections[0].flow).expect("the flow has a source port"));
        for second in 1..=12 {
            site.run_for(1)?;
            assert_eq!(site.phase(0, 1), Some(BackendPhase::Draining), "{delay_s} s later, after {second} s");
        }
    }
    Ok(())
}

#[test]
fn maglev_entry_that_changes_twice_between_two_scans_keeps_migrating() -> Result {
    let mut site = tier(1, 1)?;
    site.change(|layout| layout.pools[0].servers.push(2))?;
    // The migration is about to end, and the last leap has just caused a scan.
    site.wait(IDLE_TIMEOUT_S - 60)?;
    site.begin_change(|layout| layout.pools[0].draining = [2].into())?;
    site.run_for(1)?;
    assert_eq!(site.connect(0, 50, Habit::HalfClosed), [1; 50]);
    site.begin_change(|layout| layout.pools[0].draining.clear())?;
    site.run_for(130)?;
    finish(site)
}

#[test]
fn forged_handshakes_give_way_to_a_connection_that_needs_an_entry() -> Result {
    let mut site = start(Kind::Tier, 1, 1, |layout| {
        layout.flows = 1024;
        layout.services[0].is_stateful = true;
    })?;
    site.change(|layout| layout.pools[0].servers.push(2))?;
    // The leap causes a scan, so the next one comes too late to make room.
    site.wait(10)?;
    site.forge_handshakes(0, 5000);
    site.run_for(4)?;
    assert!(site.tracked_flows() >= 1024, "{} flows", site.tracked_flows());

    // Without an entry, a connection gets the previous backend.
    let on_new_backend = site.connect(0, 100, Habit::Busy).iter().filter(|server| **server == 2).count();
    assert!(on_new_backend >= 30, "{on_new_backend} of 100");
    finish(site)
}

#[test]
fn node_with_a_repaired_link_knows_the_next_connections_from_reused_ports() -> Result {
    let mut site = stateful_tier(3, 3)?;
    site.connect(0, 100, Habit::Busy);
    site.change(|layout| layout.pools[0].servers.extend([4, 5, 6]))?;
    site.run_with_lossy_link(LinkLoss::both_ways(NodeId(1), 20), 2)?;
    let flows = close_all(&mut site);
    site.run_for(4)?;
    assert!(reopen(&mut site, &flows).contains(&4));
    site.repair_link()?;
    finish(site)
}

/// A service that has lost its scheduler keeps using the slot of its VIP, which may return before those of its flows.
#[test]
fn node_with_a_repaired_link_knows_the_connections_of_a_service_that_had_a_scheduler() -> Result {
    for node in [1, 2] {
        let mut site = start(Kind::Tier, 2, 3, |layout| layout.services[0].scheduler = Scheduler::RoundRobin)?;
        site.connect(0, 100, Habit::Idle);
        site.change(|layout| layout.services[0].scheduler = Scheduler::Hash)?;
        site.run_with_lossy_link(LinkLoss::both_ways(NodeId(node), 50), 2)?;
        let flows = close_all(&mut site);
        site.run_for(4)?;
        reopen(&mut site, &flows);
        site.repair_link()?;
        finish(site)?;
    }
    Ok(())
}

#[test]
fn node_whose_carrier_returns_takes_no_clients_before_it_has_their_flows() -> Result {
    open_connections_during(Site::unplug)
}

#[test]
fn node_whose_link_was_blocked_takes_no_clients_before_it_has_their_flows() -> Result {
    open_connections_during(Site::block_link)
}

#[test]
fn node_whose_link_was_blocked_owns_no_flows_before_its_checks_have_recovered() -> Result {
    let mut site = start(Kind::Tier, 2, 2, |layout| _ = layout.add_service(0, Protocol::Tcp))?;
    site.set_health(1, Health::Closed(0));
    site.settle()?;
    site.block_link(1);
    site.settle()?;
    site.end_node_faults()?;
    for _ in 0..30 {
        assert_eq!(site.connect(0, 10, Habit::Busy), [2; 10]);
        site.step()?;
    }
    finish(site)
}

#[test]
fn vip_of_a_silent_holder_stays_served_while_the_node_that_stands_in_drains() -> Result {
    for stand_in in [2, 3] {
        let mut site = tier(3, 3)?;
        site.connect(0, 20, Habit::Busy);
        site.inject(Fault::DeadNic, 1);
        site.run_for(5)?;
        site.begin_drain(stand_in);
        site.run_for(5)?;
        finish(site)?;
    }
    Ok(())
}

#[test]
fn redispatched_connection_keeps_its_backend_while_it_is_half_closed() -> Result {
    let mut site = stateful_tier(1, 3)?;
    let servers = site.while_backend_is_suspect(1, "p0/b1", |site| site.connect(0, 50, Habit::HalfClosed));
    assert!(servers.iter().filter(|server| **server == 1).count() < 5, "{servers:?}");
    site.run_for(40)?;
    finish(site)
}

fn open_connections_during(fault: fn(&mut Site, u8)) -> Result {
    for (kind, nodes) in [(Kind::Snat, 2), (Kind::Snat, 3), (Kind::Tier, 2), (Kind::Tier, 3)] {
        for (node, seconds) in [(1, 2), (1, 15), (2, 2), (2, 15)] {
            let mut site = start(kind, nodes, 3, |layout| layout.services[0].is_stateful = true)?;
            fault(&mut site, node);
            site.set_health(1, Health::Dead);
            site.run_for(seconds)?;
            for _ in 0..10 {
                site.connect(0, 10, Habit::Busy);
                site.step()?;
            }
            site.repair_nodes()?;
            finish(site)?;
        }
    }
    Ok(())
}

#[test]
fn owner_without_a_path_gives_up_a_connection_that_it_has_picked_up() -> Result {
    let mut site = stateful_tier(2, 3)?;
    let flows: Vec<Flow> = (0..60).map(|_| site.new_flow(0)).collect();
    let send_all = |site: &mut Site| -> Vec<(Outcome, NodeId)> {
        flows.iter().map(|flow| (site.send_by(2, *flow, Segment::Ack), site.last_node())).collect()
    };
    let before = send_all(&mut site);
    assert!(before.iter().any(|(_, node)| *node == NodeId(1)));

    let after = site.while_backends_are_suspect(&[1], send_all);
    assert!(before.iter().map(|(outcome, _)| (*outcome, NodeId(2))).eq(after));
    Ok(())
}

#[test]
fn host_that_has_stalled_takes_no_clients_with_its_old_tables() -> Result {
    let mut site = tier(3, 3)?;
    site.inject(Fault::Pause, 3);
    site.run_for(2)?;
    site.await_redundancy()?;
    site.change(|layout| layout.pools[0].servers.push(4))?;
    assert!(site.connect(0, 100, Habit::Busy).contains(&4));
    site.end_node_faults()?;
    for _ in 0..20 {
        site.step()?;
        site.use_all_connections();
    }
    finish(site)
}

#[test]
fn suspected_peer_gets_the_flows_of_a_node_that_is_cut_off_from_it() -> Result {
    let mut site = stateful_tier(3, 2)?;
    let link_to_n3 = |node| [(NodeId(node), NodeId(3)), (NodeId(3), NodeId(node))];
    site.network().cuts.extend(link_to_n3(2));
    site.run_for(1)?;
    let before = site.flows_with_replicas();
    for _ in 0..50 {
        let flow = site.new_flow(0);
        [Segment::Syn, Segment::Ack].into_iter().for_each(|segment| _ = site.send_by(2, flow, segment));
    }
    site.step()?;
    site.network().cuts.extend(link_to_n3(1));
    (0..4).try_for_each(|_| site.step())?;
    site.network().cuts = link_to_n3(2).into();
    site.run_for(1)?;
    assert_eq!(site.flows_with_replicas() - before, 3 * 50);
    Ok(())
}

fn run_clusters(seeds: &[u64]) -> Result {
    seeds.iter().try_for_each(|seed| sites::run(*seed, Some(Kind::Cluster), InjectedBug::None).map(drop))
}

#[test]
fn new_connection_keeps_its_backend_at_a_node_that_returns_or_has_no_agent() -> Result {
    run_clusters(&[31_000_008, 31_000_108, 31_000_125, 31_000_177])
}

#[test]
fn connection_keeps_its_backend_at_a_node_that_cannot_reach_its_owner() -> Result {
    run_clusters(&[31_000_166, 31_000_186])
}

#[test]
fn udp_flow_of_a_node_without_agent_stays_when_its_backend_fails_a_probe() -> Result {
    sites::run(20_050_605, None, InjectedBug::None).map(drop)
}
