//! A change of a pool neither postpones nor undoes the effect of an earlier one.

use redirector_config::Protocol;
use simulation::sites::{Habit, Health, Kind};

use crate::scenarios::{Result, finish, servers_of, start, tier};

#[test]
fn removed_backend_gets_no_udp_flows_when_another_one_fails_and_returns() -> Result {
    let mut site = start(Kind::Tier, 3, 4, |layout| _ = layout.add_service(0, Protocol::Udp))?;
    site.change(|layout| layout.pools[0].servers = vec![2, 3, 4])?;
    site.run_for(6)?;
    for health in [Health::Dead, Health::Up] {
        site.set_health(2, health);
        site.settle()?;
        assert!(!servers_of(&mut site, 1).contains(&1));
    }
    Ok(())
}

#[test]
fn removed_backend_gets_no_udp_flows_when_a_node_boots() -> Result {
    let mut site = start(Kind::Tier, 2, 3, |layout| _ = layout.add_service(0, Protocol::Udp))?;
    site.change(|layout| layout.pools[0].servers = vec![2, 3])?;
    site.kill_node(2);
    site.run_for(6)?;
    site.repair_nodes()?;
    site.kill_node(1);
    site.run_for(1)?;
    assert_eq!(servers_of(&mut site, 1), [2, 3]);
    Ok(())
}

#[test]
fn removed_backend_gets_no_udp_flows_when_an_agent_returns() -> Result {
    let mut site = start(Kind::Tier, 3, 3, |layout| _ = layout.add_service(0, Protocol::Udp))?;
    site.change(|layout| layout.pools[0].servers = vec![2, 3])?;
    site.kill_agent(3);
    site.change(|layout| layout.services[0].name += "x")?;
    site.run_for(12)?;
    site.repair_nodes()?;
    assert_eq!(servers_of(&mut site, 1), [2, 3]);
    Ok(())
}

#[test]
fn frequent_changes_do_not_postpone_a_drain() -> Result {
    for (protocol, is_agent_down) in [(Protocol::Udp, false), (Protocol::Tcp, true)] {
        let mut site = start(Kind::Tier, 3, 3, |layout| layout.services[0].protocol = protocol)?;
        site.connect(0, 50, Habit::Busy);
        if is_agent_down {
            site.kill_agent(3);
            site.settle()?;
        }
        site.begin_change(|layout| _ = layout.pools[0].draining.insert(1))?;
        for server in 4..8 {
            site.run_for(3)?;
            site.begin_change(|layout| layout.pools[0].servers.push(server))?;
        }
        assert!(!servers_of(&mut site, 0).contains(&1), "{protocol:?}");
    }
    Ok(())
}

#[test]
fn added_backend_does_not_restart_the_wait_for_a_dead_node() -> Result {
    let mut site = start(Kind::Database, 3, 2, |_| {})?;
    let follower = site.await_leader()? % 3 + 1;
    site.kill_node(follower);
    site.begin_change(|layout| _ = layout.pools[0].draining.insert(1))?;
    site.run_for(4)?;
    site.begin_change(|layout| layout.pools[0].servers.push(3))?;
    site.run_for(2)?;
    assert_eq!(site.connect(0, 5, Habit::Busy), [2; 5]);
    Ok(())
}

#[test]
fn revert_of_an_added_pool_keeps_its_connections() -> Result {
    for kind in [Kind::Tier, Kind::Nat, Kind::Snat] {
        let mut site = start(kind, 3, 2, |_| {})?;
        site.connect(0, 30, Habit::Busy);
        let unconfirmed = site.change_unconfirmed(|layout| layout.services[0].pool = layout.add_pool([3, 4]))?;
        assert!(site.connect(0, 30, Habit::Busy).contains(&3));
        site.await_revert(unconfirmed)?;
        site.wait(1800)?;
        site.kill_node(1);
        site.settle()?;
        assert_eq!(servers_of(&mut site, 0), [1, 2]);
        assert_eq!(site.connections.len(), 60);
        finish(site)?;
    }
    Ok(())
}

#[test]
fn booted_node_learns_of_a_backend_that_came_and_went_many_changes_ago() -> Result {
    let mut site = tier(3, 2)?;
    site.change(|layout| layout.pools[0].servers.push(3))?;
    assert!(site.connect(0, 50, Habit::Busy).contains(&3));
    for server in 4..10 {
        site.change(|layout| layout.pools[0].servers = vec![1, 2, server])?;
    }
    site.reboot_node(3)?;
    site.wait(70)?;
    finish(site)
}
