//! Single cases of a foreign host that answers for a VIP. The steps of the site check the times that the guide promises.

use simulation::sites::Kind;

use crate::scenarios::{Result, start, tier};

#[test]
fn vip_stays_with_a_foreign_host_until_it_is_free() -> Result {
    for (nodes, is_ipv6) in [(2, true), (3, false)] {
        let mut site = start(Kind::Tier, nodes, 2, |layout| layout.is_ipv6 = is_ipv6)?;
        site.add_vip_of_foreign_host()?;
        for node in 1..=nodes {
            site.reboot_node(node)?;
        }
        assert!(site.rivals_of_foreign_host().is_empty());
        site.stop_foreign_host()?;
        assert_eq!(site.rivals_of_foreign_host().len(), 1);
    }
    Ok(())
}

#[test]
fn preempt_takes_the_vip_from_a_foreign_host() -> Result {
    let mut site = tier(3, 2)?;
    site.add_vip_of_foreign_host()?;
    site.preempt_foreign_host()?;
    site.settle()?;
    assert_eq!(site.rivals_of_foreign_host().len(), 1);
    site.stop_foreign_host()
}

#[test]
fn foreign_host_that_comes_later_prevents_no_failover() -> Result {
    for nodes in [2, 3] {
        let mut site = tier(nodes, 2)?;
        site.start_foreign_host()?;
        let [holder] = site.rivals_of_foreign_host()[..] else { panic!("the VIP needs one holder") };
        site.kill_node(holder);
        site.run_for(1)?;
        assert_eq!(site.rivals_of_foreign_host().len(), 1, "{nodes} nodes");
        site.repair_nodes()?;
        site.stop_foreign_host()?;
    }
    Ok(())
}

#[test]
fn holder_without_a_quorum_calls_its_clients_back_from_a_foreign_host() -> Result {
    let mut site = tier(2, 2)?;
    site.kill_node(1);
    // The repeated announcements after a failover have ended by then.
    site.run_for(15)?;
    site.start_foreign_host()?;
    assert_eq!(site.rivals_of_foreign_host(), [2]);
    site.stop_foreign_host()
}
