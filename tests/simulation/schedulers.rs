//! Schedulers, connection limits, retries and long timeouts. Each case also runs all invariants of sites.

use redirector_config::{Protocol, Scheduler};
use redirector_ebpf::reason::Reason;
use redirector_policy::backend::record::BackendPhase;
use simulation::sites::{Habit, Health, Kind, Outcome, Reply, Segment, ServerId, Site};

use crate::scenarios::{HOUR, Result, finish, start};

const MODES: [Kind; 4] = [Kind::Tier, Kind::Tunnels, Kind::Nat, Kind::Snat];
const QUEUED: Outcome = Outcome::Dropped(Reason::ConnectionQueued);

/// Starts three nodes with four backends.
fn site(kind: Kind, scheduler: Scheduler, max_connections: Option<u32>) -> Result<Site> {
    start(kind, 3, 4, |layout| {
        layout.services[0].scheduler = scheduler;
        layout.pools[0].max_connections = max_connections;
    })
}

fn spread(servers: &[ServerId]) -> [usize; 4] {
    [1, 2, 3, 4].map(|server| servers.iter().filter(|other| **other == server).count())
}

/// Closes all connections of a server.
fn close_all_on(site: &mut Site, server: ServerId) {
    let closed: Vec<_> = site.connections.extract_if(.., |connection| connection.server == server).collect();
    for connection in closed {
        assert_eq!(site.exchange(connection.flow, Segment::Fin), Outcome::Reached(server));
    }
}

fn send_syn(site: &mut Site) -> Outcome {
    let flow = site.new_flow(0);
    site.exchange(flow, Segment::Syn)
}

#[test]
fn least_connections_counts_across_nodes_and_failovers() -> Result {
    for (kind, nodes) in MODES.into_iter().zip([3, 5, 2, 3]) {
        let mut site = start(kind, nodes, 4, |layout| layout.services[0].scheduler = Scheduler::LeastConnections)?;
        assert_eq!(spread(&site.connect(0, 20, Habit::Busy)), [5; 4], "{kind:?}");
        for node in 1..=nodes {
            site.run_for(2)?;
            close_all_on(&mut site, 2);
            site.run_for(1)?;
            site.kill_node(node);
            site.settle()?;
            assert_eq!(spread(&site.connect(0, 5, Habit::Busy)), [0, 5, 0, 0], "{kind:?} without n{node}");
            site.repair_nodes()?;
        }
        finish(site)?;
    }
    Ok(())
}

#[test]
fn round_robin_leaves_out_a_draining_backend_and_starts_a_returning_one_slowly() -> Result {
    let mut site = start(Kind::Tier, 3, 4, |layout| {
        layout.services[0].scheduler = Scheduler::RoundRobin;
        layout.pools[0].settings = "health = { slow_start = '80s' }";
    })?;
    assert_eq!(site.connect(0, 8, Habit::Busy), [1, 2, 3, 4, 1, 2, 3, 4]);
    site.change(|layout| _ = layout.pools[0].draining.insert(4))?;
    site.set_health(1, Health::Dead);
    site.settle()?;
    assert_eq!(spread(&site.connect(0, 20, Habit::Short)), [0, 10, 10, 0]);
    site.set_health(1, Health::Up);
    site.settle()?;
    assert_eq!(site.phase(0, 1), Some(BackendPhase::SlowStart));
    assert_eq!(spread(&site.connect(0, 170, Habit::Short)), [10, 80, 80, 0]);
    finish(site)
}

#[test]
fn backend_that_fails_fast_gets_only_its_share() -> Result {
    for kind in [Kind::Tier, Kind::Snat] {
        let mut site = site(kind, Scheduler::LeastConnections, None)?;
        let mut failed = 0;
        for _ in 0..120 {
            let flow = site.new_flow(0);
            if site.exchange(flow, Segment::Syn) == Outcome::Reached(1) {
                failed += 1;
                // With DSR, the server refuses, and the client sends nothing more.
                if kind == Kind::Snat {
                    site.send(flow, Segment::Ack);
                    site.reply(flow, Reply::Rst);
                }
            } else {
                site.send(flow, Segment::Ack);
            }
            site.step()?;
        }
        assert!(failed <= 35, "{kind:?}: {failed}");
    }
    Ok(())
}

/// Starts three servers that have 30, 30 and 0 connections.
fn site_with_an_empty_server(kind: Kind) -> Result<Site> {
    let mut site = start(kind, 2, 3, |layout| layout.services[0].scheduler = Scheduler::LeastConnections)?;
    site.connect(0, 90, Habit::Idle);
    site.run_for(2)?;
    close_all_on(&mut site, 3);
    // The slot's previous owner serves some FINs, and must replicate them.
    site.step()?;
    Ok(site)
}

#[test]
fn brief_connections_keep_no_lasting_ones_from_the_emptiest_backend() -> Result {
    for kind in MODES {
        let mut site = site_with_an_empty_server(kind)?;
        for _ in 0..30 {
            site.connect(0, 2, Habit::Short);
            let aborted = site.new_flow(0);
            site.open(aborted, Habit::Vanishes);
            site.send(aborted, Segment::Rst);
            assert_eq!(site.connect(0, 1, Habit::Idle), [3], "{kind:?}");
            site.step()?;
        }
    }
    Ok(())
}

#[test]
fn burst_of_handshakes_fills_the_emptiest_backend() -> Result {
    let mut site = site_with_an_empty_server(Kind::Tier)?;
    for _ in 0..30 {
        assert_eq!(send_syn(&mut site), Outcome::Reached(3));
    }
    Ok(())
}

#[test]
fn clients_of_full_backends_wait_until_a_connection_ends() -> Result {
    use Scheduler::{Hash, LeastConnections, RoundRobin};
    for (kind, scheduler) in MODES.into_iter().zip([Hash, RoundRobin, LeastConnections, Hash]) {
        let mut site = site(kind, scheduler, Some(3))?;
        assert_eq!(spread(&site.connect(0, 12, Habit::Busy)), [3; 4], "{kind:?}");
        let waiting = [0; 3].map(|service| site.new_flow(service));
        assert_eq!(waiting.map(|flow| site.exchange(flow, Segment::Syn)), [QUEUED; 3]);
        assert!(site.has_counted(Reason::BackendsFull));
        close_all_on(&mut site, 3);
        site.run_for(1)?;
        assert_eq!(waiting.map(|flow| site.open(flow, Habit::Busy)), [Some(3); 3]);
        assert_eq!(send_syn(&mut site), QUEUED);
        site.run_for(2)?;
    }
    Ok(())
}

#[test]
fn handshakes_neither_fill_a_backend_nor_exceed_its_limit() -> Result {
    for kind in [Kind::Tier, Kind::Snat] {
        let mut site = site(kind, Scheduler::LeastConnections, Some(3))?;
        let mut flows: Vec<_> = (0..100).map(|_| site.new_flow(0)).collect();
        assert!(flows.iter().all(|flow| matches!(site.exchange(*flow, Segment::Syn), Outcome::Reached(_))));
        // Each round serves as many as there is room for.
        for _ in 0..3 {
            let mut accepted = Vec::new();
            for flow in std::mem::take(&mut flows) {
                match [site.send(flow, Segment::Ack), site.send(flow, Segment::Ack)] {
                    [Outcome::Reached(server), Outcome::Reached(_)] => accepted.push((flow, server)),
                    [QUEUED, QUEUED] => flows.push(flow),
                    outcomes => panic!("{kind:?}: {outcomes:?}"),
                }
            }
            let servers: Vec<_> = accepted.iter().map(|(_, server)| *server).collect();
            assert_eq!(spread(&servers), [3; 4], "{kind:?}");
            site.run_for(2)?;
            for (flow, _) in accepted {
                site.exchange(flow, Segment::Fin);
            }
            // The slot's previous owner serves some FINs, and must replicate them.
            site.step()?;
        }
        site.connect(0, 12, Habit::Busy);
        site.run_for(25)?;
        assert_eq!(site.send(flows[0], Segment::Ack), Outcome::Rejected, "{kind:?}");
    }
    Ok(())
}

#[test]
fn connections_keep_their_backends_when_the_scheduler_changes() -> Result {
    for protocol in [Protocol::Tcp, Protocol::Udp] {
        let mut site = start(Kind::Tier, 3, 4, |layout| layout.services[0].protocol = protocol)?;
        for scheduler in [Scheduler::RoundRobin, Scheduler::Hash] {
            site.connect(0, 20, Habit::Busy);
            site.run_for(2)?;
            site.change(|layout| layout.services[0].scheduler = scheduler)?;
            site.run_for(75)?;
        }
        // With new maps, a node must still find the flows in the slot of their VIP.
        site.reboot_node(1)?;
        assert_eq!(site.nodes_with_shared_slots(), 3);
        assert_eq!(site.overridden_services(), 1);
        site.connections.clear();
        site.wait(3 * HOUR)?;
        assert_eq!(site.overridden_services(), 0);
    }
    Ok(())
}

#[test]
fn datagrams_of_one_sender_reach_all_backends_that_serve() -> Result {
    let mut site = start(Kind::Tier, 3, 4, |layout| {
        layout.services[0].protocol = Protocol::Udp;
        layout.services[0].scheduler = Scheduler::PerDatagram;
    })?;
    let flow = site.new_flow(0);
    for (health, expected) in [(Health::Up, [3; 4]), (Health::Dead, [0, 4, 4, 4]), (Health::Up, [3; 4])] {
        site.set_health(1, health);
        site.run_for(45)?;
        // A returning backend first takes its turn in the round that has begun.
        site.open(flow, Habit::Short);
        let servers: Vec<_> = (0..12).filter_map(|_| site.open(flow, Habit::Short)).collect();
        assert_eq!(spread(&servers), expected);
    }
    assert_eq!(site.tracked_flows(), 0);
    Ok(())
}

#[test]
fn refused_syn_reaches_another_backend_before_any_check_fails() -> Result {
    let mut site = site(Kind::Snat, Scheduler::Hash, None)?;
    (1..=3).for_each(|server| site.set_health(server, Health::Refusing));
    assert_eq!(site.connect(0, 40, Habit::Busy), [4; 40]);
    assert!(site.has_counted(Reason::SnatSynRetried));
    site.settle()?;
    finish(site)
}

/// Among so many handshakes, some overwrite the saved SYN of another one.
#[test]
fn refused_syn_that_is_not_saved_reaches_another_backend_when_it_is_repeated() -> Result {
    let mut site = start(Kind::Snat, 1, 2, |_| {})?;
    let mut flows: Vec<_> = (0..1000).map(|_| site.new_flow(0)).collect();
    flows.retain(|flow| site.send(*flow, Segment::Syn) == Outcome::Reached(1));
    flows.retain(|flow| site.reply(*flow, Reply::Rst) == Outcome::Dropped(Reason::SnatSynRefused));
    assert!(!flows.is_empty());
    assert!(flows.iter().all(|flow| site.open(*flow, Habit::Busy) == Some(2)));
    finish(site)
}

#[test]
fn syn_that_the_last_backend_refuses_reaches_the_backup_pool() -> Result {
    let mut site = start(Kind::Snat, 2, 1, |layout| layout.pools[0].backup = Some(layout.add_pool([105])))?;
    site.set_health(1, Health::Refusing);
    let flow = site.new_flow(0);
    assert_eq!(site.exchange(flow, Segment::Syn), QUEUED);
    site.run_for(1)?;
    assert_eq!(site.exchange(flow, Segment::Syn), Outcome::Reached(105));
    Ok(())
}

#[test]
fn closed_flows_leave_all_tables_and_half_closed_ones_stay() -> Result {
    let mut site = site(Kind::Tier, Scheduler::LeastConnections, None)?;
    site.connect(0, 40, Habit::Short);
    site.run_for(80)?;
    assert_eq!(site.flows_with_replicas(), 0);

    // A NAT that has forgotten its closed connections drops their tickles.
    site.connect(0, 40, Habit::Short);
    site.closed.clear();
    (0..80).try_for_each(|_| site.leap(10))?;
    assert!(site.flows_with_replicas() > 0, "they may be half-closed behind a firewall");
    (0..25).try_for_each(|_| site.leap(10))?;
    assert_eq!(site.flows_with_replicas(), 0);

    site.connect(0, 40, Habit::HalfClosed);
    site.wait(HOUR)?;
    finish(site)
}

#[test]
fn connections_that_close_while_an_agent_is_stopped_do_not_return() -> Result {
    for kind in [Kind::Tier, Kind::Snat] {
        let mut site = site(kind, Scheduler::LeastConnections, Some(3))?;
        for node in [1, 2, 3, 1] {
            assert_eq!(spread(&site.connect(0, 12, Habit::Busy)), [3; 4], "{kind:?} before node {node}");
            site.run_for(2)?;
            site.kill_agent(node);
            site.run_for(2)?;
            (1..=4).for_each(|server| close_all_on(&mut site, server));
            // The connections to that agent must time out before the closed flows do. A leap would end both at once.
            site.run_for(10)?;
            site.wait(90)?;
            site.repair_nodes()?;
            site.run_for(10)?;
        }
    }
    Ok(())
}

#[test]
fn connections_that_open_while_an_agent_is_stopped_survive_the_move_of_its_slots() -> Result {
    let mut site = site(Kind::Tier, Scheduler::RoundRobin, None)?;
    for node in 1..=3 {
        site.kill_agent(node);
        for seconds in [0, 5, 40, 200] {
            site.wait(seconds)?;
            site.connect(0, 12, Habit::Busy);
            site.use_all_connections();
        }
        site.repair_nodes()?;
    }
    finish(site)
}

/// With five nodes, the owner of the VIP is in no rank of some flows' slots.
#[test]
fn connections_that_open_on_an_isolated_node_survive_its_return() -> Result {
    let mut site = start(Kind::Tier, 5, 4, |layout| layout.services[0].scheduler = Scheduler::RoundRobin)?;
    for (node, seconds) in [(4, 5), (2, 15)] {
        site.isolate(node);
        site.run_for(seconds)?;
        site.connect(0, 150, Habit::Busy);
        site.run_for(1)?;
        site.end_node_faults()?;
        for _ in 0..30 {
            site.step()?;
            site.use_all_connections();
        }
        site.settle()?;
    }
    finish(site)
}

#[test]
fn connection_survives_23_idle_hours_and_its_node() -> Result {
    let mut site = start(Kind::Snat, 2, 1, |layout| layout.settings = "[flow_timeouts]\ntcp_established = '24h'\n")?;
    site.connect(0, 20, Habit::Idle);
    let mut idle = std::mem::take(&mut site.connections);
    site.wait(23 * HOUR)?;
    // The second node gets the flows when they are already this old.
    site.reboot_node(2)?;
    site.kill_node(1);
    site.settle()?;
    for connection in idle.split_off(10) {
        assert_eq!(site.exchange(connection.flow, Segment::Ack), Outcome::Reached(1));
    }
    site.wait(2 * HOUR)?;
    for connection in idle {
        assert_ne!(site.exchange(connection.flow, Segment::Ack), Outcome::Reached(1));
    }
    Ok(())
}
