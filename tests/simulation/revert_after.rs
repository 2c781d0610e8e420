//! Single cases of `apply --revert-after`. The steps of the site check which configuration each node runs.

use simulation::sites::{Habit, Health, Kind, Site, Unconfirmed};

use crate::scenarios::{Result, end_node_faults_with, finish, servers_of, start, tier};

/// Starts a site that replaces backend 1 by backend 3 until the deadline. All three have connections.
fn with_unconfirmed_change(nodes: u8) -> Result<(Site, Unconfirmed)> {
    let mut site = tier(nodes, 2)?;
    site.connect(0, 50, Habit::Busy);
    let unconfirmed = site.change_unconfirmed(|layout| layout.pools[0].servers = vec![2, 3])?;
    assert!(site.connect(0, 50, Habit::Busy).contains(&3));
    site.run_for(1)?;
    Ok((site, unconfirmed))
}

/// Ends all faults, and checks that new connections go to these servers.
fn finish_with(mut site: Site, servers: [u8; 2]) -> Result {
    site.repair_after_deadline()?;
    site.settle()?;
    assert_eq!(servers_of(&mut site, 0), servers);
    assert_eq!(site.connections.len(), 100);
    finish(site)
}

#[test]
fn unconfirmed_change_is_reverted_if_the_leader_dies_at_the_deadline() -> Result {
    let (mut site, unconfirmed) = with_unconfirmed_change(3)?;
    site.approach_deadline(&unconfirmed)?;
    let leader = site.await_leader()?;
    site.kill_node(leader);
    site.await_revert(unconfirmed)?;
    finish_with(site, [1, 2])
}

#[test]
fn node_without_a_quorum_reverts_by_itself_and_keeps_its_connections() -> Result {
    let (mut site, unconfirmed) = with_unconfirmed_change(2)?;
    site.kill_node(1);
    site.await_revert(unconfirmed)?;
    assert_eq!(servers_of(&mut site, 0), [1, 2]);

    site.kill_agent(2);
    site.start_node(2);
    site.settle()?;
    assert_eq!(servers_of(&mut site, 0), [1, 2], "a restart must not bring the change back");
    finish_with(site, [1, 2])
}

#[test]
fn change_does_not_return_when_nodes_meet_that_have_all_reverted_it() -> Result {
    let mut site = tier(3, 2)?;
    let unconfirmed = site.change_unconfirmed(|layout| layout.pools[0].servers.push(3))?;
    site.isolate(1);
    site.isolate(2);
    site.await_revert(unconfirmed)?;
    site.end_node_faults()?;
    // The revert's migration waits for this node.
    site.isolate(3);
    for _ in 0..50 {
        assert_eq!(servers_of(&mut site, 0), [1, 2]);
        site.step()?;
    }
    site.repair_after_deadline()
}

#[test]
fn node_that_reverts_by_itself_avoids_a_dead_backend_that_it_has_restored() -> Result {
    let mut site = tier(2, 2)?;
    let unconfirmed = site.change_unconfirmed(|layout| layout.pools[0].draining = [1].into())?;
    site.kill_node(1);
    site.set_health(1, Health::Dead);
    site.await_revert(unconfirmed)?;
    assert_eq!(site.connect(0, 300, Habit::Short), [2; 300]);

    site.set_health(1, Health::Up);
    site.set_health(2, Health::Dead);
    site.settle()?;
    assert_eq!(site.connect(0, 300, Habit::Short), [1; 300]);
    site.repair_after_deadline()
}

/// The committed state rejects the pool's clients until the leader has heard the rebooted node.
#[test]
fn rebooted_node_uses_the_last_backend_whose_drain_was_reverted() -> Result {
    for node in 1..=2 {
        let mut site = start(Kind::Tier, 2, 2, |layout| {
            layout.has_probes = true;
            layout.pools[0].settings = "health.probe_selects_role = true";
        })?;
        site.set_health(2, Health::Refusing);
        site.settle()?;
        let unconfirmed = site.change_unconfirmed(|layout| layout.pools[0].draining = [1].into())?;
        site.kill_node(node);
        site.await_revert(unconfirmed)?;
        site.run_for(4)?;
        end_node_faults_with(&mut site, &[1])?;
    }
    Ok(())
}

#[test]
fn backup_serves_at_once_when_a_revert_leaves_only_dead_backends() -> Result {
    for node in 1..=3 {
        let mut site = start(Kind::Snat, 3, 1, |layout| layout.pools[0].backup = Some(layout.add_pool([2])))?;
        site.set_health(1, Health::Dead);
        site.settle()?;
        let unconfirmed = site.change_unconfirmed(|layout| layout.pools[0].servers.push(3))?;
        site.approach_deadline(&unconfirmed)?;
        site.has_arrivals = true;
        site.isolate(node);
        site.await_revert(unconfirmed)?;
        assert_eq!(servers_of(&mut site, 0), [2]);
    }
    Ok(())
}

#[test]
fn confirmed_change_stays_if_the_leader_dies_or_is_isolated() -> Result {
    for fault in [Site::kill_node, Site::isolate] {
        let (mut site, unconfirmed) = with_unconfirmed_change(3)?;
        let leader = site.await_leader()?;
        fault(&mut site, leader);
        site.run_for(2)?;
        site.confirm(unconfirmed)?;
        // Nodes wait this long for the leader's proposal, before they revert by themselves.
        site.run_for(10)?;
        finish_with(site, [2, 3])?;
    }
    Ok(())
}
