//! Single cases of flapping backends and lossy links. Each also runs all invariants of a site.

use redirector_status::problem::ProblemKind;
use redirector_types::node::NodeId;
use simulation::network::LinkLoss;
use simulation::sites::{Habit, Health, Kind, Outcome, Segment, Site};

use crate::scenarios::{Result, finish, start, stateful_tier, tier};

/// Returns whether a server gets any of many new connections.
fn is_used(site: &mut Site, server: u8) -> bool {
    (0..60).any(|_| {
        let flow = site.new_flow(0);
        site.send(flow, Segment::Syn) == Outcome::Reached(server)
    })
}

/// Runs until a server is used or unused. Returns the seconds that this took.
fn seconds_until_used(site: &mut Site, server: u8, shall_be_used: bool) -> Result<u64> {
    for seconds in 0..60 {
        if is_used(site, server) == shall_be_used {
            return Ok(seconds);
        }
        site.run_for(1)?;
    }
    panic!("after a minute, the use of b{server} has not changed");
}

#[test]
fn flapping_backend_stays_out_longer_each_time() -> Result {
    for has_fabrics in [false, true] {
        let mut site = start(Kind::Tier, 3, 3, |layout| layout.has_fabrics = has_fabrics)?;
        site.connect(0, 100, Habit::Busy);
        let mut absences = Vec::new();
        for _ in 0..7 {
            site.set_health(3, Health::Refusing);
            assert!(seconds_until_used(&mut site, 3, false)? <= 2);
            site.set_health(3, Health::Up);
            absences.push(seconds_until_used(&mut site, 3, true)?);
            site.run_for(1)?;
        }
        // The seventh hold-down is 16 s, and begins with the failure.
        assert!(absences[0] <= 4 && absences[6] >= 14, "{absences:?}");
        finish(site)?;
    }
    Ok(())
}

#[test]
fn node_with_a_lossy_link_gives_up_its_traffic() -> Result {
    for (nodes, percent) in [(2, 20), (2, 50), (3, 20), (3, 50)] {
        let mut site = stateful_tier(nodes, 3)?;
        site.connect(0, 100, Habit::Busy);
        site.connect(0, 50, Habit::Idle);
        // One of these holds the VIP, and one leads.
        for node in NodeId::up_to(nodes) {
            site.run_with_lossy_link(LinkLoss::both_ways(node, percent), 5)?;
            site.repair_link()?;
        }
        assert_eq!(site.connections.len(), 150);
        finish(site)?;
    }
    Ok(())
}

#[test]
fn node_without_an_agent_bypasses_a_peer_with_a_lossy_link() -> Result {
    for kind in [Kind::Tier, Kind::Snat] {
        let mut site = start(kind, 3, 3, |layout| layout.services[0].is_stateful = true)?;
        site.connect(0, 60, Habit::Busy);
        site.run_for(1)?;
        site.kill_agent(3);
        site.run_with_lossy_link(LinkLoss::both_ways(NodeId(2), 50), 2)?;
        for _ in 0..30 {
            let flow = site.new_flow(0);
            assert!(matches!(site.send_by(3, flow, Segment::Syn), Outcome::Reached(_)), "{kind:?}");
        }
        finish(site)?;
    }
    Ok(())
}

#[test]
fn loss_on_all_links_is_a_problem_of_the_network() -> Result {
    let mut site = tier(3, 3)?;
    site.network().switch_loss = 15;
    site.await_problem(ProblemKind::NetworkFaulty)
}

/// The lossy node suspects its peer again and again. A hold-down for that would outlast the repair.
#[test]
fn repaired_node_forwards_to_the_peer_that_it_has_often_suspected() -> Result {
    // Each repair comes at another time within a hold-down.
    for seconds in [3, 6, 12, 20] {
        let mut site = tier(2, 3)?;
        site.run_with_lossy_link(LinkLoss::both_ways(NodeId(1), 50), seconds)?;
        // Only their entries lead the connections that avoid this backend to their own.
        site.set_health(3, Health::Refusing);
        site.settle()?;
        site.connect(0, 100, Habit::Busy);
        site.set_health(3, Health::Up);
        site.repair_link()?;
        finish(site)?;
    }
    Ok(())
}

#[test]
fn backend_that_boots_does_not_make_a_lossy_link_look_clean() -> Result {
    let mut site = tier(2, 3)?;
    site.set_health(1, Health::Dead);
    site.settle()?;
    site.connect(0, 100, Habit::Busy);
    site.run_with_lossy_link(LinkLoss::both_ways(NodeId(1), 50), 4)?;
    site.set_health(1, Health::Up);
    site.run_for(10)?;
    finish(site)
}

#[test]
fn dead_backend_gets_no_flows_while_the_only_peer_has_a_lossy_link() -> Result {
    let mut site = start(Kind::Tier, 2, 3, |layout| layout.has_probes = false)?;
    site.run_with_lossy_link(LinkLoss::both_ways(NodeId(2), 50), 1)?;
    site.set_health(1, Health::Dead);
    (0..11).try_for_each(|_| site.step())?;
    assert!(!is_used(&mut site, 1));
    Ok(())
}

#[test]
fn panic_mode_avoids_a_dead_backend_while_the_only_peer_has_a_lossy_link() -> Result {
    let mut site = start(Kind::Tier, 2, 3, |layout| layout.pools[0].settings = "health.panic_threshold = 50")?;
    site.set_health(2, Health::FailsProbe);
    site.set_health(3, Health::FailsProbe);
    site.settle()?;
    site.run_with_lossy_link(LinkLoss::both_ways(NodeId(2), 50), 1)?;
    site.set_health(1, Health::Dead);
    (0..11).try_for_each(|_| site.step())?;
    assert!(!is_used(&mut site, 1));
    Ok(())
}

#[test]
fn vip_moves_once_if_its_holder_loses_half_of_its_frames() -> Result {
    let mut flaps = Vec::new();
    for (nodes, node) in [(2, 1), (2, 2), (3, 1), (3, 2), (3, 3)] {
        for (sent, received) in [(50, 0), (0, 50), (50, 50)] {
            // Each delay gives other random losses.
            for steps in 0..6 {
                let mut site = tier(nodes, 3)?;
                (0..steps).try_for_each(|_| site.step())?;
                let before = site.vip_moves();
                let loss = LinkLoss { node: NodeId(node), sent, received };
                site.run_with_lossy_link(loss, 1)?;
                let moves = site.vip_moves() - before;
                if moves > 1 {
                    flaps.push((nodes, loss, steps, moves));
                }
            }
        }
    }
    assert!(flaps.is_empty(), "{flaps:?}");
    Ok(())
}

/// The nodes notice the return one after the other. The last one must not take that for a fault of its own path.
#[test]
fn no_address_moves_when_a_backend_behind_nat_returns() -> Result {
    for (kind, nodes) in [(Kind::Nat, 5), (Kind::Snat, 4)] {
        // Each delay puts the return at another time between the checks.
        for steps in 0..5 {
            let mut site = start(kind, nodes, 3, |_| {})?;
            site.kill_node(nodes);
            site.set_health(1, Health::Dead);
            site.settle()?;
            (0..steps).try_for_each(|_| site.step())?;
            let before = site.vip_moves();
            site.set_health(1, Health::Up);
            site.run_for(3)?;
            assert_eq!(site.vip_moves(), before, "{kind:?}, {steps} steps");
        }
    }
    Ok(())
}

#[test]
fn backend_that_is_not_ready_keeps_its_flows_on_the_last_path_that_works() -> Result {
    let mut site = start(Kind::Tunnels, 2, 2, |layout| layout.has_fabrics = true)?;
    site.connect(0, 40, Habit::Busy);
    site.fail_fabrics()?;
    finish(site)
}

#[test]
fn lossy_link_does_not_delay_the_return_of_a_server_that_reboots_later() -> Result {
    let mut site = start(Kind::TwoServers, 2, 2, |_| {})?;
    for _ in 0..3 {
        site.run_with_lossy_link(LinkLoss { node: NodeId(2), sent: 50, received: 0 }, 4)?;
        site.repair_link()?;
    }
    site.kill_node(2);
    site.run_for(2)?;
    site.repair_nodes()?;
    assert!(is_used(&mut site, 2));
    Ok(())
}
