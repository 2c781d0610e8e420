//! The effects of each verdict on new flows, open flows and `status`.

use redirector_config::Protocol;
use redirector_policy::backend::record::BackendPhase;
use redirector_status::problem::ProblemKind;
use redirector_status::verdict::Verdict;
use simulation::sites::{Habit, Health, Kind, Layout, Outcome, Segment, Site};

use crate::scenarios::{HOUR, Result, end_node_faults_with, finish, servers_of, start, stateful_tier, tier};

#[test]
fn pool_fails_open_only_if_no_backend_passes_and_it_has_no_backup() -> Result {
    for (has_backup, last_resort) in [(false, &[1, 2, 3][..]), (true, &[4])] {
        let mut site =
            start(Kind::Tier, 3, 3, |layout| layout.pools[0].backup = has_backup.then(|| layout.add_pool([4])))?;
        site.connect(0, 30, Habit::Busy);
        for (server, used) in [(1, &[2, 3][..]), (2, &[3]), (3, last_resort)] {
            site.set_health(server, Health::FailsProbe);
            site.settle()?;
            assert_eq!(servers_of(&mut site, 0), used);
        }
        site.set_health(1, Health::Up);
        for _ in 0..40 {
            let used = servers_of(&mut site, 0);
            assert!(!has_backup || used.iter().all(|server| [1, 4].contains(server)), "{used:?}");
            site.step()?;
        }
        assert_eq!(servers_of(&mut site, 0), [1]);
        finish(site)?;
    }
    Ok(())
}

#[test]
fn node_without_a_path_passes_on_the_flows_of_a_backend_that_is_not_ready() -> Result {
    for (kind, protocol, is_cut_first) in [
        (Kind::Tier, Protocol::Tcp, false),
        (Kind::Tier, Protocol::Udp, true),
        (Kind::Snat, Protocol::Tcp, true),
        (Kind::Snat, Protocol::Udp, false),
    ] {
        let mut site = start(kind, 3, 3, |layout| {
            layout.services[0].protocol = protocol;
            layout.services[0].is_stateful = true;
        })?;
        site.connect(0, 60, Habit::Busy);
        site.run_for(5)?;
        for is_cut in [is_cut_first, !is_cut_first] {
            if is_cut {
                site.cut_path(2, 1)
            } else {
                site.set_health(1, Health::FailsProbe)
            }
            site.run_for(8)?;
        }
        assert_eq!(servers_of(&mut site, 0), [2, 3]);
        site.set_health(1, Health::Up);
        site.settle()?;
        site.repair_nodes()?;
        assert_eq!(site.connections.len(), 60);
    }
    Ok(())
}

#[test]
fn node_without_a_path_passes_packets_on_if_the_whole_pool_fails_its_probe() -> Result {
    for (has_backup, is_draining, settings) in
        [(false, false, ""), (false, true, ""), (true, false, ""), (false, false, "health.panic_threshold = 0")]
    {
        let mut site = start(Kind::Tier, 3, 2, |layout| {
            layout.pools[0].backup = has_backup.then(|| layout.add_pool([4]));
            layout.pools[0].settings = settings;
        })?;
        site.connect(0, 60, Habit::Busy);
        site.change(|layout| layout.pools[0].draining.extend(is_draining.then_some(1)))?;
        site.set_health(1, Health::FailsProbe);
        site.set_health(2, Health::FailsProbe);
        site.settle()?;
        site.cut_path(2, 1);
        site.run_for(10)?;
        assert_eq!(site.connections.len(), 60);
    }
    Ok(())
}

#[test]
fn nat_gateway_leaves_a_node_that_cannot_reach_a_backend_that_is_not_ready() -> Result {
    let mut site = start(Kind::Nat, 3, 3, |_| {})?;
    site.set_health(1, Health::FailsProbe);
    site.settle()?;
    let moves_before = site.vip_moves();
    // One of these is the gateway.
    for node in 1..=3 {
        site.cut_path(node, 1);
        site.settle()?;
        site.repair_nodes()?;
    }
    assert!(site.vip_moves() > moves_before);
    Ok(())
}

#[test]
fn drained_node_serves_while_no_peer_reaches_a_backend() -> Result {
    // The first nodes are active, and the others drained.
    for (kind, nodes, active) in
        [(Kind::Tier, 2, 1), (Kind::Tier, 3, 1), (Kind::Tier, 3, 2), (Kind::Nat, 2, 1), (Kind::Snat, 2, 1)]
    {
        let mut site = start(kind, nodes, 1, |_| {})?;
        (active + 1..=nodes).try_for_each(|node| site.drain_node(node))?;
        let before = site.holders();
        (1..=active).for_each(|node| site.cut_path(node, 1));
        site.run_for(4)?;
        assert_eq!(site.holders(), before, "{kind:?}");
        site.run_for(6)?;
        let moves = site.vip_moves();
        site.run_for(20)?;
        assert!(site.holders().iter().all(|holder| *holder > active) && site.vip_moves() == moves, "{kind:?}");
        assert_eq!(servers_of(&mut site, 0), [1], "{kind:?}");
        assert!(site.holders().iter().all(|holder| !site.is_drained(*holder)), "{kind:?}");
        site.end_node_faults()?;
        site.settle()?;
        assert_eq!((site.holders(), servers_of(&mut site, 0)), (before, vec![1]), "{kind:?}");
    }
    Ok(())
}

#[test]
fn node_without_backends_passes_packets_to_a_peer_without_an_agent() -> Result {
    for (cut_off, peer) in [(1, 2), (2, 1)] {
        let mut site = start(Kind::Tier, 2, 1, |layout| layout.has_witness = true)?;
        site.kill_agent(peer);
        site.cut_path(cut_off, 1);
        site.run_for(60)?;
        assert_eq!(servers_of(&mut site, 0), [1], "n{cut_off} is cut off");
        let is_down = site.problems().iter().any(|problem| problem.kind == ProblemKind::ServiceDown);
        assert!(is_down, "`status` cannot tell this from a dead backend");
    }
    Ok(())
}

#[test]
fn pool_does_not_fail_open_to_a_host_that_most_nodes_cannot_reach() -> Result {
    let mut site = tier(3, 2)?;
    site.set_health(1, Health::FailsProbe);
    site.set_health(2, Health::FailsProbe);
    site.settle()?;
    site.cut_path(2, 1);
    site.cut_path(3, 1);
    site.settle()?;
    assert_eq!(servers_of(&mut site, 0), [2]);
    Ok(())
}

#[test]
fn short_outage_resets_nothing_on_a_node_that_has_long_had_no_path() -> Result {
    let mut site = start(Kind::Tier, 3, 3, |layout| layout.has_probes = false)?;
    site.connect(0, 60, Habit::Idle);
    let flows: Vec<_> = site.connections.iter().map(|connection| connection.flow).collect();
    site.cut_path(2, 1);
    site.run_for(8)?;
    site.set_health(1, Health::Dead);
    for (seconds, is_reset) in [(4, false), (3, true)] {
        site.run_for(seconds)?;
        assert_eq!(flows.iter().any(|flow| site.send(*flow, Segment::Ack) == Outcome::Rejected), is_reset);
    }
    Ok(())
}

#[test]
fn clients_are_rejected_only_while_all_hosts_of_the_pool_are_off() -> Result {
    let mut site = stateful_tier(3, 2)?;
    for (healths, seconds, is_rejected) in [
        ([Health::Dead, Health::Dead], 4, false),
        ([Health::Dead, Health::Dead], 5, true),
        ([Health::Dead, Health::FailsProbe], 9, false),
        ([Health::Filtered, Health::Filtered], 9, false),
    ] {
        (1..).zip(healths).for_each(|(server, health)| site.set_health(server, health));
        site.run_for(seconds)?;
        for flow in [0; 12].map(|service| site.new_flow(service)) {
            assert_eq!(site.send(flow, Segment::Syn) == Outcome::Rejected, is_rejected, "{healths:?}");
        }
    }
    Ok(())
}

#[test]
fn status_claims_an_outage_only_if_no_client_can_be_served() -> Result {
    let mut site = tier(1, 1)?;
    for (health, expected) in [
        (Health::FailsProbe, "failing open:"),
        (Health::Filtered, "failing open:"),
        (Health::Refusing, "down:"),
        (Health::RefusesProbe, "failing open:"),
    ] {
        site.set_health(1, health);
        site.settle()?;
        let headline = Verdict::of("n1", true, None, &site.problems()).headline;
        assert!(headline.starts_with(expected), "{health:?}: {headline}");
    }
    Ok(())
}

#[test]
fn committed_probe_that_exposes_its_password_keeps_its_pool_up_and_is_a_problem() -> Result {
    const PROBE: &str = "probe = { kind = 'https', port = 9, password_file = '/etc/redirector/passwords/web' }";
    let mut layout = Layout::new(Kind::Tier, 1, 2);
    layout.pools[0].settings = PROBE;
    let mut site = Site::boot(layout, 1);
    site.run_for(1)?;
    site.create_cluster();
    site.run_for(8)?;
    assert_eq!(servers_of(&mut site, 0), [1, 2]);
    let kinds: Vec<_> = site.problems().iter().map(|problem| problem.kind).collect();
    assert_eq!(kinds, [ProblemKind::PasswordExposed]);
    Ok(())
}

#[test]
fn flapping_backend_stays_a_problem_between_its_outages_unless_it_was_drained() -> Result {
    for (kind, fault, is_drained) in [
        (Kind::Tier, Health::Dead, false),
        (Kind::Tier, Health::Refusing, false),
        (Kind::Tier, Health::Refusing, true),
        (Kind::Database, Health::Dead, false),
    ] {
        let mut site = start(kind, 3, 3, |_| {})?;
        for _ in 0..3 {
            if is_drained {
                site.begin_change(|layout| layout.pools[0].draining = [1].into())?;
            }
            site.set_health(1, fault);
            site.run_for(2)?;
            site.set_health(1, Health::Up);
            if is_drained {
                site.begin_change(|layout| layout.pools[0].draining.clear())?;
            }
            site.run_for(6)?;
        }
        assert_eq!(site.is_well(), is_drained, "{kind:?}, {fault:?}: {:?}", site.problems());

        // The report outlasts the last outage by the 16 s that the three have taken, and by the jitter of their detection.
        site.run_for(13)?;
        assert!(site.is_well(), "{:?}", site.problems());
    }
    Ok(())
}

#[test]
fn backend_with_another_role_gets_no_client_and_is_no_problem() -> Result {
    let mut site = start(Kind::Tier, 3, 3, |layout| layout.pools[0].settings = "health.probe_selects_role = true")?;
    site.set_health(1, Health::FailsProbe);
    site.set_health(2, Health::FailsProbe);
    site.settle()?;

    // The last replica lags, and catches up.
    for health in [Health::FailsProbe, Health::Up] {
        site.set_health(3, health);
        for _ in 0..60 {
            assert!(site.connect(0, 5, Habit::Short).iter().all(|server| *server == 3));
            site.step()?;
        }
        assert_eq!(site.is_well(), health == Health::Up);
    }

    // A full server does not tell its role.
    site.set_health(1, Health::Busy);
    site.run_for(5)?;
    assert_eq!(servers_of(&mut site, 0), [3]);
    site.set_health(1, Health::Refusing);
    site.await_problem(ProblemKind::BackendDown)
}

const SLOW_PROBE: &str = "health.probe_selects_role = true\nprobe = { kind = 'tcp', port = 81, interval = '3s' }";

#[test]
fn new_cluster_uses_no_backend_before_its_role_is_known() -> Result {
    for nodes in [1, 3] {
        let mut layout = Layout::new(Kind::Tier, nodes, 2);
        layout.pools[0].settings = SLOW_PROBE;
        let mut site = Site::boot(layout, 1);
        site.set_health(1, Health::FailsProbe);
        for step in 0..120 {
            if step == 3 {
                site.create_cluster();
            }
            for node in (1..=nodes).cycle().take(12) {
                let flow = site.new_flow(0);
                assert_ne!(site.send_by(node, flow, Segment::Syn), Outcome::Reached(1), "n{node} in step {step}");
            }
            site.step()?;
        }
        assert_eq!(servers_of(&mut site, 0), [2]);
    }
    Ok(())
}

#[test]
fn new_backend_gets_no_client_before_its_role_is_known() -> Result {
    let mut site = tier(3, 1)?;
    (11..=13).for_each(|server| site.set_health(server, Health::FailsProbe));
    // A new pool, a further backend, and the replacement of all.
    for servers in [&[2, 11][..], &[2, 11, 12], &[3, 13]] {
        site.begin_change(|layout| {
            if layout.pools.len() == 1 {
                layout.services[0].pool = layout.add_pool([]);
            }
            layout.pools[1].settings = SLOW_PROBE;
            layout.pools[1].servers = servers.to_vec();
        })?;
        for _ in 0..120 {
            let flow = site.new_flow(0);
            assert!(!matches!(site.send(flow, Segment::Syn), Outcome::Reached(11..)), "{servers:?}");
            site.step()?;
        }
        assert_eq!(servers_of(&mut site, 0), servers[..1]);
    }
    Ok(())
}

#[test]
fn busy_primary_stays_and_is_a_problem() -> Result {
    let mut site = start(Kind::Database, 3, 3, |_| {})?;
    site.connect(0, 30, Habit::Busy);
    site.set_health(1, Health::Busy);
    site.settle()?;
    assert_eq!(site.phase(0, 1), Some(BackendPhase::Busy));
    assert!(!site.is_well(), "its new clients fail");
    site.run_for(30)?;

    (1..=3).for_each(|node| site.kill_agent(node));
    site.end_node_faults()?;
    site.run_for(10)?;
    site.set_health(1, Health::Up);
    site.settle()?;
    assert_eq!(servers_of(&mut site, 0), [1]);
    finish(site)
}

#[test]
fn node_without_an_agent_follows_a_pool_that_rejects_its_clients() -> Result {
    let mut site = start(Kind::Tier, 3, 1, |layout| layout.pools[0].settings = "health.probe_selects_role = true")?;
    site.kill_agent(1);
    site.run_for(3)?;
    for (health, outcome) in [(Health::FailsProbe, Outcome::Rejected), (Health::Up, Outcome::Reached(1))] {
        site.set_health(1, health);
        site.settle()?;
        for _ in 0..30 {
            let flow = site.new_flow(0);
            assert_eq!(site.send_by(1, flow, Segment::Syn), outcome);
        }
    }
    Ok(())
}

#[test]
fn new_connections_prefer_backends_that_are_not_busy() -> Result {
    for kind in [Kind::Tier, Kind::Snat] {
        let mut site = start(kind, 3, 2, |_| {})?;
        site.connect(0, 30, Habit::Busy);
        site.set_health(1, Health::Busy);
        site.settle()?;
        site.kill_agent(1);
        end_node_faults_with(&mut site, &[2])?;
        assert!(site.is_well(), "a peak of load is no problem while b2 has room");
        site.await_problem(ProblemKind::BackendBusy)?;

        site.set_health(2, Health::FailsProbe);
        site.run_for(8)?;
        assert_eq!(servers_of(&mut site, 0), [1]);
        finish(site)?;
    }
    Ok(())
}

#[test]
fn backup_serves_while_all_backends_are_busy() -> Result {
    let mut site = start(Kind::Tier, 3, 2, |layout| layout.pools[0].backup = Some(layout.add_pool([3])))?;
    for (server, health, used) in [(1, Health::Busy, 2), (2, Health::Busy, 3), (1, Health::Up, 1)] {
        site.connect(0, 20, Habit::Busy);
        site.set_health(server, health);
        site.settle()?;
        assert_eq!(servers_of(&mut site, 0), [used]);
    }
    finish(site)
}

#[test]
fn backup_serves_while_all_backends_drain() -> Result {
    for kind in [Kind::Tier, Kind::Snat] {
        let mut site = start(kind, 3, 1, |layout| {
            layout.pools[0].backup = Some(layout.add_pool([2]));
            layout.add_service(0, Protocol::Udp);
        })?;
        for (draining, used) in [(Some(1), 2), (None, 1)] {
            site.connect(0, 20, Habit::Busy);
            site.begin_change(|layout| layout.pools[0].draining = draining.into_iter().collect())?;
            for _ in 0..120 {
                assert_eq!([0, 1].map(|service| site.connect(service, 2, Habit::Short).len()), [2, 2]);
                site.step()?;
            }
            site.wait(3 * HOUR)?;
            assert_eq!([0, 1].map(|service| servers_of(&mut site, service)), [[used]; 2]);
        }
        finish(site)?;
    }
    Ok(())
}

/// The packets stand for the responses to the agent's tickles.
#[test]
fn connections_of_dead_hosts_are_reset_unless_all_hosts_vanish_together() -> Result {
    for (nodes, servers, dead, is_reset) in [(3, 3, 1, true), (3, 1, 1, true), (1, 1, 1, true), (3, 3, 3, false)] {
        let mut site = stateful_tier(nodes, servers)?;
        site.connect(0, 30, Habit::Idle);
        let flow = site.connections.iter().find(|one| one.server == 1).expect("b1 has a connection").flow;
        (1..=dead).for_each(|server| site.set_health(server, Health::Dead));
        site.run_for(4)?;
        assert_eq!(site.send(flow, Segment::Ack), Outcome::Reached(1), "TCP survives a short outage");
        site.run_for(3)?;
        assert_eq!(site.send(flow, Segment::Ack) == Outcome::Rejected, is_reset, "{nodes} nodes, {dead} of {servers}");
    }
    Ok(())
}

#[test]
fn firewall_that_drops_all_checks_resets_no_connection() -> Result {
    for kind in [Kind::Tier, Kind::Nat, Kind::Snat, Kind::TwoServers] {
        let mut site = start(kind, 2, 2, |_| {})?;
        site.connect(0, 30, Habit::Busy);
        for (server, phase) in [(1, BackendPhase::NotReady), (2, BackendPhase::Panic)] {
            site.set_health(server, Health::Filtered);
            site.run_for(9)?;
            assert_eq!(site.phase(0, server), Some(phase), "{kind:?}");
        }
        finish(site)?;
    }
    Ok(())
}

/// The hosts are dead only so that they answer no ARP, like hosts behind a router.
#[test]
fn pool_of_tunnels_that_vanishes_at_once_keeps_its_connections() -> Result {
    let mut site = start(Kind::Tunnels, 3, 2, |layout| {
        let other = layout.add_pool([3]);
        layout.add_service(other, Protocol::Tcp);
    })?;
    site.connect(0, 1, Habit::Idle);
    let flow = site.connections[0].flow;
    (1..=2).for_each(|server| site.set_health(server, Health::Dead));
    site.run_for(7)?;
    assert_ne!(site.send(flow, Segment::Ack), Outcome::Rejected);
    Ok(())
}

#[test]
fn every_port_of_a_pool_is_checked() -> Result {
    let mut site = start(Kind::Tier, 3, 3, |layout| {
        for _ in 1..40 {
            layout.add_service(0, Protocol::Tcp);
        }
    })?;
    site.set_health(1, Health::Closed(17));
    site.set_health(2, Health::Closed(39));
    site.settle()?;
    assert_eq!(servers_of(&mut site, 17), [2, 3]);
    assert_eq!(servers_of(&mut site, 39), [1, 3]);
    site.await_problem(ProblemKind::BackendDown)
}

/// The log on disk does not say yet that its last entry is committed.
#[test]
fn restarted_agent_does_not_undo_the_return_of_a_backend() -> Result {
    let mut site = start(Kind::Tier, 3, 2, |layout| layout.pools[0].settings = "health.probe_selects_role = true")?;
    for (server, health) in [(1, Health::Dead), (2, Health::Refusing), (2, Health::Up)] {
        site.set_health(server, health);
        site.settle()?;
    }
    site.kill_agent(3);
    site.run_for(5)?;
    site.start_node(3);
    for _ in 0..10 {
        assert_eq!(servers_of(&mut site, 0), [2]);
        site.step()?;
    }
    Ok(())
}
