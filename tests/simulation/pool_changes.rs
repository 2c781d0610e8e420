//! Single cases of backends that join, leave or die while nodes have trouble too. Each also runs all invariants of a site.

use redirector_config::Protocol;
use redirector_policy::backend::record::BackendPhase;
use simulation::sites::{Flow, Habit, Health, Kind, Outcome, Pool, Segment, Site};

use crate::scenarios::{Result, finish, servers_of, start};

/// The connections send only their handshake, as those of a database pool do.
#[test]
fn idle_connections_survive_a_new_backend_and_a_dead_node() -> Result {
    for is_stateful in [false, true] {
        let mut site = start(Kind::Tier, 3, 2, |layout| layout.services[0].is_stateful = is_stateful)?;
        site.connect(0, 150, Habit::Idle);
        site.change(|layout| layout.pools[0].servers.push(3))?;
        assert!(site.connect(0, 150, Habit::Idle).contains(&3));
        site.wait(600)?;
        site.kill_node(3);
        site.settle()?;
        assert_eq!(site.connections.len(), 300);
        finish(site)?;
    }
    Ok(())
}

#[test]
fn full_flow_table_breaks_no_connection() -> Result {
    let mut site = start(Kind::Tier, 3, 2, |layout| {
        layout.services[0].is_stateful = true;
        layout.flows = 1024;
    })?;
    site.connect(0, 2_000, Habit::Idle);
    site.use_all_connections();
    site.change(|layout| layout.pools[0].draining = [2].into())?;
    for _ in 0..4 {
        assert_eq!(site.connect(0, 100, Habit::Idle), [1; 100]);
        site.use_all_connections();
        site.step()?;
    }
    assert_eq!(site.connections.len(), 2_400);
    assert!(site.flows_with_replicas() < 3 * 2_000 && site.tracked_flows() >= 1_000, "the table never was full");
    // The connections that have avoided the draining backend need their replicas, although the peers were full.
    site.kill_node(3);
    site.settle()?;
    finish(site)
}

#[test]
fn last_of_three_nodes_follows_its_own_checks() -> Result {
    let mut site = start(Kind::Tier, 3, 3, |layout| layout.has_probes = false)?;
    site.kill_node(2);
    site.kill_node(3);
    for (dead, left) in [(1, &[2, 3][..]), (2, &[3])] {
        site.set_health(dead, Health::Dead);
        site.settle()?;
        assert_eq!(servers_of(&mut site, 0), left);
    }
    site.connect(0, 100, Habit::Idle);

    // The other nodes never learn that these backends were down.
    site.set_health(1, Health::Up);
    site.set_health(2, Health::Up);
    site.settle()?;
    site.repair_nodes()?;
    finish(site)
}

/// The death changes no Maglev table. The node without an agent must leave new flows to its peers all the same.
#[test]
fn flows_leave_a_dead_removed_backend_while_an_agent_is_away() -> Result {
    let mut site = start(Kind::Tier, 3, 3, |layout| {
        layout.services[0].protocol = Protocol::Udp;
        layout.services[0].is_stateful = true;
    })?;
    site.connect(0, 150, Habit::Busy);
    site.run_for(2)?;
    let flows: Vec<Flow> = site.connections.iter().filter(|one| one.server == 3).map(|one| one.flow).collect();
    site.change(|layout| layout.pools[0].servers.truncate(2))?;
    assert!(!flows.is_empty() && flows.iter().all(|flow| site.send(*flow, Segment::Ack) == Outcome::Reached(3)));

    site.kill_agent(3);
    site.set_health(3, Health::Dead);
    site.run_for(4)?;
    for flow in flows {
        assert!(matches!(site.send(flow, Segment::Ack), Outcome::Reached(1 | 2)), "{flow:?}");
    }
    finish(site)
}

#[test]
fn restarts_do_not_end_the_drain_of_a_service_that_was_stateless() -> Result {
    let mut site = start(Kind::Tier, 3, 2, |layout| layout.services[0].is_stateful = false)?;
    assert!(site.connect(0, 24, Habit::Idle).contains(&1));
    site.change(|layout| layout.services[0].is_stateful = true)?;
    (1..=3).for_each(|node| site.kill_agent(node));
    site.repair_nodes()?;
    // After a reboot, only its peers know.
    site.reboot_node(1)?;

    site.change(|layout| layout.pools[0].draining = [1].into())?;
    site.run_for(40)?;
    assert_eq!(site.phase(0, 1), Some(BackendPhase::Draining));
    finish(site)
}

fn reboot(site: &mut Site, nodes: &[u8]) -> Result {
    nodes.iter().for_each(|node| site.kill_node(*node));
    site.run_for(2)?;
    site.repair_nodes()
}

#[test]
fn drain_waits_only_if_connections_may_have_lost_all_entries() -> Result {
    for (nodes, stopped_agents, rebooted, expected) in [
        (3, &[][..], &[1][..], BackendPhase::Drained),
        (3, &[1], &[1], BackendPhase::Draining),
        (3, &[], &[1, 2, 3], BackendPhase::Draining),
        (1, &[], &[1], BackendPhase::Draining),
    ] {
        let mut site = start(Kind::Tier, nodes, 2, |layout| layout.services[0].is_stateful = true)?;
        stopped_agents.iter().for_each(|node| site.kill_agent(*node));
        site.run_for(2)?;
        reboot(&mut site, rebooted)?;
        // No node that has seen the fault is left afterwards.
        (1..=nodes).try_for_each(|node| reboot(&mut site, &[node]))?;

        site.change(|layout| layout.pools[0].draining = [1].into())?;
        site.run_for(20)?;
        assert_eq!(
            site.phase(0, 1),
            Some(expected),
            "{nodes} nodes, {stopped_agents:?} stopped, {rebooted:?} rebooted"
        );
    }
    Ok(())
}

#[test]
fn planned_reboot_does_not_delay_a_drain() -> Result {
    let mut site = start(Kind::Tier, 3, 2, |layout| layout.services[0].is_stateful = true)?;
    site.drain_node(1)?;
    site.kill_agent(1);
    site.run_for(2)?;
    site.kill_node(1);
    site.run_for(2)?;
    site.start_node(1);
    site.run_for(5)?;
    site.undrain_node(1)?;

    site.change(|layout| layout.pools[0].draining = [1].into())?;
    site.run_for(20)?;
    assert_eq!(site.phase(0, 1), Some(BackendPhase::Drained), "{:?}", site.drains(0, 1));
    Ok(())
}

#[test]
fn drain_waits_for_the_clients_that_respond_and_for_no_others() -> Result {
    for (kind, habit) in [(Kind::Tier, Habit::HalfClosed), (Kind::Nat, Habit::Idle), (Kind::Snat, Habit::Idle)] {
        let mut site = start(kind, 2, 2, |layout| layout.services[0].is_stateful = true)?;
        assert!(site.connect(0, 24, habit).contains(&1));
        assert!(site.connect(0, 24, Habit::Vanishes).contains(&1));
        // Stray ACKs leave midstream pickups.
        for flow in [0; 24].map(|service| site.new_flow(service)) {
            site.send(flow, Segment::Ack);
        }
        site.change(|layout| layout.pools[0].draining = [1].into())?;
        site.run_for(20)?;
        (1..=2).for_each(|node| site.kill_agent(node));
        site.repair_nodes()?;
        for _ in 0..24 {
            site.run_for(5)?;
            assert_eq!(site.phase(0, 1), Some(BackendPhase::Draining), "{kind:?}");
        }

        site.use_all_connections();
        site.connections.clear();
        site.run_for(70)?;
        assert_eq!(site.phase(0, 1), Some(BackendPhase::Drained), "{kind:?}");
    }
    Ok(())
}

#[test]
fn drain_does_not_inherit_the_result_of_the_previous_state() -> Result {
    let undrain: fn(&mut Pool) = |pool| pool.draining.clear();
    let take_out: fn(&mut Pool) = |pool| pool.takes_out = true;
    for (name, interrupt) in [("active", undrain), ("out", take_out)] {
        for pause_s in 0..4 {
            let mut site = start(Kind::Tier, 3, 2, |layout| {
                layout.services[0].is_stateful = true;
                layout.pools[0].settings = "health.drain_timeout = '1h'";
            })?;
            site.change(|layout| layout.pools[0].draining = [1].into())?;
            site.run_for(20)?;
            assert_eq!(site.phase(0, 1), Some(BackendPhase::Drained), "{:?}", site.drains(0, 1));

            site.begin_change(|layout| interrupt(&mut layout.pools[0]))?;
            site.run_for(pause_s)?;
            let has_connections = name == "active" && site.connect(0, 24, Habit::Idle).contains(&1);
            site.begin_change(|layout| {
                layout.pools[0].draining = [1].into();
                layout.pools[0].takes_out = false;
            })?;
            // Only a new scan on each node can rule out that the backend has connections.
            for second in 0..if has_connections { 7 } else { 1 } {
                let phase = site.phase(0, 1);
                assert_eq!(phase, Some(BackendPhase::Draining), "{name} for {pause_s} s, after {second} s");
                site.run_for(1)?;
            }
            site.connections.clear();
            site.run_for(70)?;
            assert_eq!(site.phase(0, 1), Some(BackendPhase::Drained), "{:?}", site.drains(0, 1));
        }
    }
    Ok(())
}

#[test]
fn backend_without_flows_is_drained_within_a_second_unless_it_serves_udp() -> Result {
    for (protocol, expected) in [(Protocol::Tcp, BackendPhase::Drained), (Protocol::Udp, BackendPhase::Draining)] {
        let mut site = start(Kind::Tier, 3, 2, |layout| {
            layout.services[0].protocol = protocol;
            layout.services[0].is_stateful = true;
        })?;
        site.begin_change(|layout| layout.pools[0].draining = [1].into())?;
        site.run_for(1)?;
        assert_eq!(site.phase(0, 1), Some(expected), "{protocol:?}");
        site.run_for(6)?;
        assert_eq!(site.phase(0, 1), Some(BackendPhase::Drained), "{protocol:?}");
    }
    Ok(())
}

/// Each slot has four owners, so the fifth node needs extra replicas.
#[test]
fn isolated_node_of_five_knows_the_connections_of_changed_services() -> Result {
    for (is_stateful, forged) in [(false, 0), (true, 0), (true, 3300)] {
        let mut site = start(Kind::Tier, 5, 2, |layout| layout.services[0].is_stateful = is_stateful)?;
        site.connect(0, 100, Habit::Idle);
        site.change(|layout| layout.pools[0].servers.push(3))?;
        site.forge_handshakes(0, forged);
        site.run_for(1)?;
        assert!(site.connect(0, 200, Habit::Idle).contains(&3));
        site.settle()?;

        site.isolate(5);
        site.settle()?;
        assert_eq!(site.connections.len(), 300);
        for connection in std::mem::take(&mut site.connections) {
            assert_eq!(site.send_by(5, connection.flow, Segment::Ack), Outcome::Reached(connection.server));
        }
    }
    Ok(())
}

/// The returning server passes its L4 checks sooner than its probe, and so starts panic mode.
#[test]
fn panic_mode_avoids_the_closed_port_of_a_backend_that_fails_its_probe() -> Result {
    let mut site = start(Kind::Tier, 3, 3, |layout| {
        layout.has_probes = true;
        layout.pools[0].settings = "health.panic_threshold = 50";
        layout.add_service(0, Protocol::Tcp);
    })?;
    site.set_health(3, Health::FailsProbe);
    site.set_health(1, Health::Dead);
    site.settle()?;
    site.set_health(1, Health::Closed(0));
    for _ in 0..30 {
        assert!(!servers_of(&mut site, 0).contains(&1));
        site.step()?;
    }
    Ok(())
}

#[test]
fn service_that_is_closed_on_all_backends_does_not_touch_another_of_its_pool() -> Result {
    let mut site = start(Kind::Tier, 2, 3, |layout| _ = layout.add_service(0, Protocol::Udp))?;
    site.connect(1, 48, Habit::Busy);
    for server in 1..=3 {
        assert_eq!(servers_of(&mut site, 0), Vec::from_iter(server..=3));
        site.set_health(server, Health::Closed(0));
        site.settle()?;
    }
    assert_eq!(servers_of(&mut site, 1), [1, 2, 3]);
    assert_eq!(site.connections.len(), 48);

    site.set_health(1, Health::Dead);
    site.settle()?;
    assert_eq!(servers_of(&mut site, 1), [2, 3]);
    Ok(())
}

#[test]
fn election_of_a_leader_does_not_fence_the_primary() -> Result {
    let mut site = start(Kind::Database, 3, 2, |_| {})?;
    site.connect(0, 20, Habit::Busy);
    site.run_for(1)?;
    let leader = site.await_leader()?;
    site.kill_node(leader);

    // This is longer than a node without a quorum needs to fence its backends.
    site.settle()?;
    assert_eq!(site.connections.len(), 20);
    finish(site)
}
