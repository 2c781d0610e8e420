//! Single cases on simulated sites. Each also runs all invariants: no open connection may leave its backend, for example.

use std::collections::BTreeSet;

use redirector_config::Protocol;
use redirector_policy::backend::record::BackendPhase;
use simulation::Failure;
use simulation::sites::{Flow, Habit, Health, Kind, Layout, Outcome, Segment, ServerId, Site};

pub(crate) type Result<T = ()> = std::result::Result<T, Failure>;

pub(crate) const HOUR: u64 = 3600;

pub(crate) fn start(kind: Kind, nodes: u8, servers: u8, adjust: impl FnOnce(&mut Layout)) -> Result<Site> {
    let mut layout = Layout::new(kind, nodes, servers);
    adjust(&mut layout);
    Site::start(layout, 1)
}

pub(crate) fn tier(nodes: u8, servers: u8) -> Result<Site> {
    start(Kind::Tier, nodes, servers, |_| {})
}

pub(crate) fn stateful_tier(nodes: u8, servers: u8) -> Result<Site> {
    start(Kind::Tier, nodes, servers, |layout| layout.services[0].is_stateful = true)
}

/// Checks that all open connections still reach their servers.
pub(crate) fn finish(mut site: Site) -> Result {
    assert!(!site.connections.is_empty(), "no connection is left to check");
    site.use_all_connections();
    site.run_for(1)
}

/// Returns the servers that get new connections of a service. All must be served.
pub(crate) fn servers_of(site: &mut Site, service: usize) -> Vec<ServerId> {
    let servers = site.connect(service, 60, Habit::Short);
    assert_eq!(servers.len(), 60, "requests have failed");
    BTreeSet::from_iter(servers).into_iter().collect()
}

/// Ends the faults of nodes. In each step of their recovery, new connections must get these servers.
pub(crate) fn end_node_faults_with(site: &mut Site, servers: &[ServerId]) -> Result {
    site.end_node_faults()?;
    for _ in 0..=50 {
        assert_eq!(servers_of(site, 0), servers);
        site.step()?;
    }
    Ok(())
}

#[test]
fn new_backend_takes_its_fair_share_of_clients_at_every_size() -> Result {
    for servers in [9, 10, 20, 40, 81] {
        let mut site = start(Kind::Tier, 1, servers, |layout| layout.services[0].is_sticky = true)?;
        let mut clients: Vec<Flow> = (0..1000).map(|_| site.new_flow(0)).collect();
        let mut ask_from_new_ports = |site: &mut Site| -> Vec<Outcome> {
            clients.iter_mut().for_each(|flow| flow.client.set_port(flow.client.port() + 1));
            clients.iter().map(|flow| site.send(*flow, Segment::Syn)).collect()
        };
        let mut before = ask_from_new_ports(&mut site);
        for last in [servers + 1, servers] {
            site.change(|layout| layout.pools[0].servers = (1..=last).collect())?;
            let after = ask_from_new_ports(&mut site);
            let moved = before.iter().zip(&after).filter(|(before, after)| before != after).count();
            println!("to {last} backends: {moved} of 1000 clients have moved");
            assert!(moved <= 1000 / usize::from(servers + 1) + 45);
            before = after;
        }
    }
    Ok(())
}

#[test]
fn full_flow_table_denies_no_flow_of_another_service() -> Result {
    let mut site = start(Kind::Tier, 1, 3, |layout| {
        let pool = layout.add_pool([7, 8]);
        layout.add_service(pool, Protocol::Tcp);
    })?;
    for draining in [Some(1), None, Some(2), None, Some(3), None] {
        site.connect(0, 20, Habit::Busy);
        site.change(|layout| layout.pools[0].draining = draining.into_iter().collect())?;
    }
    for vanished in [3250, 5000] {
        site.connect(0, vanished, Habit::Vanishes);
        site.run_for(30)?;
        assert!(site.tracked_flows() >= vanished);
        assert_eq!(servers_of(&mut site, 1), [7, 8]);
    }
    finish(site)
}

#[test]
fn forged_handshakes_make_room_for_real_connections() -> Result {
    let mut site = stateful_tier(2, 3)?;
    site.connect(0, 200, Habit::Idle);
    site.forge_handshakes(0, 200);
    site.wait(HOUR)?;
    assert!(site.tracked_flows() >= 400, "a real client may be as quiet, and there is room");

    site.connect(0, 3500, Habit::Idle);
    site.run_for(70)?;
    assert!((3700..3710).contains(&site.tracked_flows()), "{} flows", site.tracked_flows());
    site.forge_handshakes(0, 10_000);
    site.run_for(70)?;
    // An ACK whose SYN has found no room may leave a guess at the owner.
    assert!((3700..3710).contains(&site.assured_flows()), "{} flows", site.assured_flows());
    finish(site)
}

/// Those on the new backend need their entries, like the idle connections of a client's pool.
#[test]
fn diverted_handshakes_expire_early_only_if_they_fill_the_table() -> Result {
    let mut site = start(Kind::Tier, 1, 1, |layout| {
        layout.flows = 1024;
        layout.services[0].is_stateful = true;
    })?;
    site.change(|layout| layout.pools[0].servers.push(2))?;
    site.connect(0, 900, Habit::Idle);
    site.forge_handshakes(0, 100);
    site.wait(600)?;
    assert!((920..980).contains(&site.tracked_flows()), "{} flows", site.tracked_flows());

    site.forge_handshakes(0, 5000);
    site.wait(600)?;
    assert!(site.tracked_flows() < 1300, "{} flows", site.tracked_flows());
    finish(site)
}

#[test]
fn forged_handshakes_leave_no_new_connection_with_a_refusing_backend() -> Result {
    let mut site = start(Kind::Tier, 1, 3, |layout| layout.flows = 1024)?;
    site.set_health(3, Health::Refusing);
    site.settle()?;
    site.forge_handshakes(0, 3000);
    assert_eq!(servers_of(&mut site, 0), [1, 2]);
    site.run_for(1)
}

/// Single datagrams of different services are no flood, so they keep their entries in a spare bucket.
#[test]
fn datagrams_of_other_services_leave_no_new_connection_with_a_refusing_backend() -> Result {
    const UDP_SERVICES: usize = 30;
    let mut site = start(Kind::Tier, 1, 3, |layout| {
        layout.flows = 1024;
        layout.services[0].is_stateful = true;
        for _ in 0..UDP_SERVICES {
            let service = layout.add_service(0, Protocol::Udp);
            layout.services[service].is_stateful = true;
        }
    })?;
    site.connect(0, 850, Habit::Vanishes);
    site.set_health(3, Health::Refusing);
    site.settle()?;
    for service in (1..=UDP_SERVICES).cycle().take(600) {
        let flow = site.new_flow(service);
        site.send(flow, Segment::Ack);
    }
    assert_eq!(servers_of(&mut site, 0), [1, 2]);
    site.run_for(1)
}

#[test]
fn half_closed_connections_get_a_late_response() -> Result {
    let mut site = tier(3, 3)?;
    site.change(|layout| layout.pools[0].servers.push(4))?;
    assert!(site.connect(0, 50, Habit::HalfClosed).contains(&4));
    site.run_for(40)?;
    site.use_all_connections();

    // A node that returns needs these flows too.
    site.run_for(32)?;
    site.kill_node(2);
    site.run_for(2)?;
    site.repair_nodes()?;
    site.wait(HOUR)?;
    finish(site)
}

#[test]
fn replicas_last_as_long_as_a_connection_that_has_become_idle() -> Result {
    let mut site = stateful_tier(3, 3)?;
    site.connect(0, 50, Habit::Idle);
    site.wait(HOUR / 2)?;
    site.use_all_connections();
    // The timeout has passed since the first packets, but not since the last ones.
    site.wait(6000)?;
    assert!(site.flows_with_replicas() >= 3 * 50, "{} entries", site.flows_with_replicas());
    finish(site)
}

#[test]
fn packet_just_before_the_timeout_keeps_the_replicas() -> Result {
    let mut site = stateful_tier(3, 3)?;
    site.connect(0, 50, Habit::HalfClosed);
    site.run_for(1)?;
    assert_eq!(site.flows_with_replicas(), 50, "only a later packet shows that a closed connection needs copies");
    site.use_all_connections();
    // Each pause ends at another time between two scans.
    for second in 1..=5 * 28 {
        site.run_for(1)?;
        assert_eq!(site.flows_with_replicas(), 3 * 50, "after {second} s");
        if second % 27 == 0 {
            site.use_all_connections();
        }
    }
    finish(site)
}

#[test]
fn renamed_pool_keeps_its_connections() -> Result {
    for kind in [Kind::Tier, Kind::Nat, Kind::Database] {
        let mut site = start(kind, 3, 3, |_| {})?;
        site.connect(0, 100, Habit::Idle);
        site.change(|layout| layout.pools[0].servers.push(4))?;
        site.connect(0, 100, Habit::Busy);
        site.change(|layout| layout.pools[0].name = "renamed".into())?;
        finish(site)?;
    }
    Ok(())
}

#[test]
fn renamed_service_keeps_the_connections_of_its_previous_pool() -> Result {
    let mut site = tier(3, 3)?;
    site.connect(0, 100, Habit::Idle);
    site.change(|layout| layout.services[0].pool = layout.add_pool([7, 8]))?;
    site.change(|layout| layout.services[0].name = "renamed".into())?;
    site.change(|layout| layout.pools[0].name = "retired".into())?;
    finish(site)
}

#[test]
fn backend_is_not_drained_while_idle_connections_may_be_open() -> Result {
    let mut site = tier(3, 3)?;
    site.connect(0, 150, Habit::Idle);
    site.change(|layout| layout.pools[0].draining = [1].into())?;
    site.run_for(20)?;
    assert_eq!(site.phase(0, 1), Some(BackendPhase::Draining));
    site.wait(5 * HOUR)?;
    assert_eq!(site.phase(0, 1), Some(BackendPhase::Draining), "keepalives show the connections");

    for connection in std::mem::take(&mut site.connections) {
        assert_eq!(site.send(connection.flow, Segment::Fin), Outcome::Reached(connection.server));
    }
    site.wait(3 * HOUR)?;
    // The peers' flow counts have expired in the leap. They must be zero for some seconds.
    site.run_for(6)?;
    assert_eq!(site.phase(0, 1), Some(BackendPhase::Drained), "{:?}", site.drains(0, 1));
    Ok(())
}

#[test]
fn last_node_serves_without_its_agent() -> Result {
    let mut site = start(Kind::Tier, 2, 3, |layout| {
        let stateful = layout.add_service(0, Protocol::Tcp);
        layout.services[stateful].is_stateful = true;
    })?;
    site.kill_agent(1);
    for health in [Health::Dead, Health::Up] {
        site.set_health(3, health);
        site.settle()?;
    }
    site.connect(0, 50, Habit::Busy);
    site.run_for(1)?;
    site.kill_node(2);
    site.run_for(3)?;
    assert_eq!(servers_of(&mut site, 0), [1, 2, 3]);
    assert_eq!(servers_of(&mut site, 1), [1, 2, 3]);
    site.settle()?;
    finish(site)
}

/// The agent's probes make both ends send these segments. They need a kernel, so a cluster test covers them.
#[test]
fn resets_reach_both_ends_of_a_fenced_connection() -> Result {
    let mut site = start(Kind::Database, 3, 2, |_| {})?;
    let flow = site.new_flow(0);
    assert_eq!(site.open(flow, Habit::Idle), Some(1));
    site.set_health(1, Health::FailsProbe);
    site.settle()?;
    assert_eq!(site.send(flow, Segment::Ack), Outcome::Rejected);
    assert_eq!(site.send(flow, Segment::Rst), Outcome::Reached(1));
    assert_eq!(site.send(flow, Segment::Ack), Outcome::Rejected);
    Ok(())
}

#[test]
fn primary_stays_as_long_as_its_probe_allows() -> Result {
    let probe = "probe = { kind = 'tcp', port = 5432, interval = '500ms', fall = 20 }";
    let mut site = start(Kind::Database, 3, 2, |layout| layout.pools[0].settings = probe)?;
    for (seconds, primary) in [(2, 1), (9, 1), (12, 2)] {
        site.set_health(1, Health::Dead);
        site.run_for(seconds)?;
        site.set_health(1, Health::Up);
        site.settle()?;
        assert_eq!(servers_of(&mut site, 0), [primary], "after {seconds} s");
    }
    site.set_health(2, Health::FailsProbe);
    // The probe takes 10 s to fail, and no further patience follows.
    site.run_for(12)?;
    assert_eq!(servers_of(&mut site, 0), [1], "the probe has used up its own patience");
    Ok(())
}

#[test]
fn primary_with_a_closed_service_yields_only_to_a_backend_that_serves_more() -> Result {
    let mut site = start(Kind::Database, 3, 2, |layout| _ = layout.add_service(0, Protocol::Tcp))?;
    for (standby, primary) in [(Health::Closed(1), 1), (Health::FailsProbe, 1), (Health::Closed(0), 1), (Health::Up, 2)]
    {
        site.set_health(2, standby);
        site.set_health(1, Health::Closed(1));
        site.run_for(20)?;
        assert_eq!(servers_of(&mut site, 0), [primary], "the standby is {standby:?}");
    }
    assert_eq!(servers_of(&mut site, 1), [2]);
    Ok(())
}

#[test]
fn closed_connections_make_room_for_new_ones() -> Result {
    for nodes in [1, 3] {
        let mut site = start(Kind::Snat, nodes, 3, |layout| layout.flows = 1024)?;
        site.connect(0, 50, Habit::Idle);
        // If each kept its place for 30 s, a table would hold 34 connections a second.
        for _ in 0..400 {
            assert_eq!(site.connect(0, 17, Habit::Short).len(), 17);
            site.step()?;
        }
        finish(site)?;
    }
    Ok(())
}

#[test]
fn connection_that_ends_before_its_batch_is_not_replicated() -> Result {
    let mut site = start(Kind::Snat, 3, 3, |_| {})?;
    site.run_for(10)?;
    let before = site.flows_with_replicas();
    site.connect(0, 300, Habit::Short);
    site.run_for(10)?;
    let added = site.flows_with_replicas() - before;
    assert!((300..600).contains(&added), "{added} entries");
    Ok(())
}

#[test]
fn closed_port_moves_no_flow_of_the_33rd_service() -> Result {
    let mut site = start(Kind::Tier, 1, 3, |layout| {
        let other = layout.add_pool([7]);
        for service in 1..=32 {
            layout.add_service(if service == 32 { 0 } else { other }, Protocol::Udp);
        }
    })?;
    site.set_health(3, Health::Closed(32));
    site.settle()?;
    assert!(site.connect(32, 60, Habit::Busy).contains(&1));
    site.set_health(1, Health::Closed(0));
    site.settle()?;
    assert_eq!(servers_of(&mut site, 0), [2, 3]);
    assert_eq!(servers_of(&mut site, 32), [1, 2]);
    finish(site)
}

#[test]
fn idle_connections_survive_the_return_of_a_backend() -> Result {
    for is_stateful in [false, true] {
        let mut site = start(Kind::Tier, 3, 3, |layout| layout.services[0].is_stateful = is_stateful)?;
        site.set_health(3, Health::Dead);
        site.settle()?;
        site.wait(600)?;
        assert_eq!(site.connect(0, 200, Habit::Idle).len(), 200);
        site.set_health(3, Health::Up);
        site.settle()?;
        assert_eq!(servers_of(&mut site, 0), [1, 2, 3]);
        site.wait(5 * HOUR)?;
        finish(site)?;
    }
    Ok(())
}

#[test]
fn moved_service_is_stateless_again_after_its_last_old_connection() -> Result {
    let mut site = start(Kind::Tier, 3, 2, |layout| _ = layout.add_service(0, Protocol::Tcp))?;
    site.connect(0, 8, Habit::Busy);
    site.change(|layout| {
        let pool = layout.add_pool([3]);
        layout.services.iter_mut().for_each(|service| service.pool = pool);
    })?;
    assert_eq!(site.overridden_services(), 2);
    site.wait(3 * HOUR)?;
    assert_eq!(site.overridden_services(), 1, "only one service has old connections");

    for connection in std::mem::take(&mut site.connections) {
        site.send(connection.flow, Segment::Fin);
    }
    assert_eq!(site.connect(0, 40, Habit::Idle), [3; 40]);
    site.wait(3 * HOUR)?;
    assert_eq!(site.overridden_services(), 0);
    finish(site)
}

#[test]
fn moved_service_keeps_its_connections_on_a_pool_that_is_left_with_udp() -> Result {
    let mut site = start(Kind::Tier, 2, 3, |layout| _ = layout.add_service(0, Protocol::Udp))?;
    site.connect(0, 100, Habit::Idle);
    site.change(|layout| layout.pools[0].servers.push(4))?;
    assert!(site.connect(0, 50, Habit::HalfClosed).contains(&4));
    site.change(|layout| layout.services[0].pool = layout.add_pool([7, 8]))?;

    // After a reboot, only the committed state shows that the pool has had a TCP service.
    for node in 1..=2 {
        site.reboot_node(node)?;
    }
    site.change(|layout| layout.pools[0].draining = [1].into())?;
    site.wait(HOUR)?;
    assert_eq!(site.phase(0, 1), Some(BackendPhase::Draining));
    finish(site)
}

#[test]
fn rebooted_node_serves_the_connections_of_a_removed_backend() -> Result {
    let mut site = tier(3, 3)?;
    site.connect(0, 100, Habit::Idle);
    site.connect(0, 100, Habit::Busy);
    site.change(|layout| layout.pools[0].servers.truncate(2))?;
    // After the reboots, no node has ever had the backend in its configuration.
    for node in 1..=3 {
        site.reboot_node(node)?;
    }
    finish(site)
}

/// Its flow sync is faster than Raft, from which it learns the new name.
#[test]
fn rebooted_node_waits_for_the_flows_of_a_pool_that_it_does_not_know() -> Result {
    let mut site = start(Kind::Snat, 3, 4, |_| ())?;
    site.connect(0, 100, Habit::Busy);
    for node in 1..=3 {
        site.run_for(1)?;
        site.kill_node(node);
        site.settle()?;
        site.change(|layout| layout.pools[0].name += "x")?;
        site.repair_nodes()?;
    }
    finish(site)
}

#[test]
fn udp_flows_stay_when_an_agent_returns_long_after_a_pool_change() -> Result {
    let mut site = start(Kind::Tier, 3, 3, |layout| layout.services[0].protocol = Protocol::Udp)?;
    site.connect(0, 150, Habit::Busy);
    site.run_for(2)?;
    site.kill_agent(3);
    site.change(|layout| layout.pools[0].servers.push(4))?;
    site.run_for(20)?;
    site.repair_nodes()?;
    assert_eq!(site.connections.len(), 150);
    finish(site)
}

#[test]
fn stateless_udp_flows_stay_when_two_late_agents_return() -> Result {
    let mut site = start(Kind::Tier, 5, 3, |layout| layout.services[0].protocol = Protocol::Udp)?;
    site.connect(0, 150, Habit::Busy);
    site.add_backend_without_two_agents(3, 4)?;
    finish(site)
}

/// Opens connections while node 3 has no agent. The pool migrates, so a node that lacks their entries picks other backends.
fn site_with_connections_of_a_node_without_agent(kind: Kind) -> Result<Site> {
    let mut site = start(kind, 3, 3, |layout| {
        layout.services[0].is_stateful = true;
        layout.add_service(0, Protocol::Udp);
    })?;
    site.change(|layout| layout.pools[0].servers.push(4))?;
    site.kill_agent(3);
    site.run_for(2)?;
    site.connect(0, 60, Habit::Busy);
    site.connect(0, 60, Habit::Idle);
    Ok(site)
}

#[test]
fn tracked_service_works_although_a_node_without_agent_lacks_it() -> Result {
    let mut site = tier(3, 3)?;
    site.kill_agent(3);
    site.run_for(5)?;
    site.begin_change(|layout| {
        let added = layout.add_service(0, Protocol::Tcp);
        layout.services[added].is_stateful = true;
    })?;
    site.run_for(5)?;
    for _ in 0..60 {
        let flow = site.new_flow(1);
        assert!(matches!(site.send_by(1, flow, Segment::Syn), Outcome::Reached(_)));
    }
    Ok(())
}

#[test]
fn connections_of_a_node_without_agent_survive_the_failure_of_another_backend() -> Result {
    for kind in [Kind::Tier, Kind::Snat] {
        let mut site = site_with_connections_of_a_node_without_agent(kind)?;
        site.set_health(1, Health::Dead);
        site.run_for(10)?;
        assert_eq!(servers_of(&mut site, 1), [2, 3, 4]);
        site.use_all_connections();
        site.repair_nodes()?;
        site.wait(100)?;
        finish(site)?;
    }
    Ok(())
}

#[test]
fn connections_of_a_node_without_agent_outlast_the_move_of_its_slots() -> Result {
    for kind in [Kind::Tier, Kind::Snat] {
        let mut site = site_with_connections_of_a_node_without_agent(kind)?;
        site.run_for(100)?;
        site.change(|layout| layout.pools[0].draining = [1].into())?;
        site.run_for(22)?;
        assert_eq!(servers_of(&mut site, 0), [2, 3, 4]);
        assert_eq!(servers_of(&mut site, 1), [2, 3, 4]);
        finish(site)?;
    }
    Ok(())
}

/// The new agent gets the replicas of these connections before it learns that their service is tracked.
#[test]
fn old_and_new_connections_avoid_a_closed_port_when_an_agent_returns() -> Result {
    for node in 1..=3 {
        let mut site = start(Kind::Tier, 3, 3, |layout| _ = layout.add_service(0, Protocol::Tcp))?;
        site.kill_agent(node);
        site.set_health(1, Health::Closed(0));
        site.settle()?;
        // Some of them send in each step.
        for _ in 0..10 {
            site.connect(0, 20, Habit::Busy);
            site.step()?;
        }
        end_node_faults_with(&mut site, &[2, 3])?;
        site.repair_nodes()?;
        finish(site)?;
    }
    Ok(())
}

/// With doubt about the two dead backends, panic mode would use them.
#[test]
fn restart_of_an_agent_brings_no_dead_backend_back() -> Result {
    for (health, nodes, has_probes) in [(Health::Dead, 2, true), (Health::Refusing, 2, true), (Health::Dead, 1, false)]
    {
        let mut site = start(Kind::Tier, nodes, 3, |layout| {
            layout.has_probes = has_probes;
            layout.pools[0].settings = "health.panic_threshold = 50";
        })?;
        site.set_health(1, health);
        site.set_health(2, health);
        site.settle()?;
        for node in 1..=nodes {
            site.kill_agent(node);
            end_node_faults_with(&mut site, &[3])?;
        }
    }
    Ok(())
}

/// The node keeps its old Maglev tables until its peers have its flows.
#[test]
fn node_that_returns_from_isolation_keeps_avoiding_a_failed_backend() -> Result {
    let mut site = tier(3, 2)?;
    site.isolate(2);
    site.run_for(10)?;
    site.set_health(1, Health::Refusing);
    site.settle()?;
    end_node_faults_with(&mut site, &[2])
}
