//! Single cases of two nodes, most with a witness. Each also runs all invariants of a site.

use redirector_status::problem::ProblemKind;
use simulation::sites::{Fault, Habit, Health, Kind, Site};

use crate::scenarios::{Result, end_node_faults_with, finish, servers_of, start};

fn with_witness(kind: Kind) -> Result<Site> {
    start(kind, 2, 2, |layout| layout.has_witness = true)
}

#[test]
fn witness_lets_the_database_fail_over_while_the_leader_is_away() -> Result {
    for fault in [Site::kill_node, Site::isolate] {
        let mut site = with_witness(Kind::Database)?;
        let leader = site.await_leader()?;
        fault(&mut site, leader);
        site.run_for(11)?;
        site.set_health(1, Health::Dead);
        site.settle()?;
        assert_eq!(servers_of(&mut site, 0), [2]);

        site.set_health(1, Health::Up);
        site.repair_nodes()?;
        assert_eq!(servers_of(&mut site, 0), [2], "the old primary gets nothing");
    }
    Ok(())
}

#[test]
fn loss_of_the_witness_changes_nothing() -> Result {
    for fault in [Site::kill_witness, Site::isolate_witness] {
        let mut site = with_witness(Kind::Database)?;
        site.connect(0, 20, Habit::Busy);
        fault(&mut site);
        site.run_for(15)?;
        assert_eq!(site.connections.len(), 20);
        site.change(|layout| layout.pools[0].draining = [1].into())?;
        assert_eq!(servers_of(&mut site, 0), [2]);
        site.repair_nodes()?;
    }
    Ok(())
}

#[test]
fn survivor_in_panic_mode_avoids_the_backend_of_its_dead_peer() -> Result {
    let mut site = start(Kind::TwoServers, 2, 2, |_| {})?;
    site.set_health(1, Health::FailsProbe);
    site.kill_node(2);
    site.run_for(10)?;
    assert_eq!(servers_of(&mut site, 0), [1]);
    Ok(())
}

#[test]
fn failed_backends_stay_out_while_the_quorum_returns() -> Result {
    for fault in [Site::kill_node, Site::kill_agent, Site::isolate] {
        let mut site = start(Kind::Tier, 2, 1, |layout| layout.pools[0].backup = Some(layout.add_pool([2])))?;
        fault(&mut site, 2);
        site.set_health(1, Health::Dead);
        site.settle()?;
        end_node_faults_with(&mut site, &[2])?;
    }
    Ok(())
}

#[test]
fn half_closed_connections_to_a_peer_survive_a_partition() -> Result {
    // The nodes scan their flows every 5 s. One of these runs does so just after the repair.
    for delay in 0..5 {
        let mut site = with_witness(Kind::TwoServers)?;
        site.change(|layout| _ = layout.pools[0].draining.insert(1))?;
        site.connect(0, 50, Habit::HalfClosed);
        site.change(|layout| layout.pools[0].draining.clear())?;
        site.run_for(12 + delay)?;
        site.separate_nodes()?;
        site.repair_nodes()?;
        finish(site)?;
    }
    Ok(())
}

#[test]
fn peer_that_only_answers_arp_still_counts_as_a_holder() -> Result {
    let mut site = start(Kind::Snat, 2, 2, |_| {})?;
    site.isolate_by_firewall(2);
    site.run_for(15)?;
    let problems = site.problems();
    assert!(problems.iter().all(|problem| problem.kind != ProblemKind::VipNotHeld), "{problems:#?}");
    Ok(())
}

#[test]
fn holder_without_peer_and_backends_keeps_its_vip_unless_the_peer_can_serve() -> Result {
    let isolate: fn(&mut Site, u8) = Site::isolate_by_firewall;
    for (fault_of_n2, cut_off, holder) in [(isolate, &[1][..], 2), (isolate, &[1, 2], 1), (Site::kill_node, &[1], 1)] {
        let mut site = start(Kind::Tier, 2, 2, |_| {})?;
        assert_eq!(site.holders(), [1]);
        fault_of_n2(&mut site, 2);
        cut_off.iter().for_each(|node| site.inject(Fault::CutFromBackends, *node));
        site.run_for(2)?;
        assert_eq!(site.holders(), [holder], "{cut_off:?}");
    }
    Ok(())
}
