//! Handovers of the VIP whose timing few seeds hit. The invariants check that each ends within the table's time.

use simulation::sites::{Fault, Site};

use crate::scenarios::{Result, tier};

/// Runs a step, in which clients must be sent to another node.
fn expect_handover(site: &mut Site, step: impl FnOnce(&mut Site) -> Result) -> Result {
    let moves = site.vip_moves();
    step(site)?;
    site.run_for(2)?;
    assert!(site.vip_moves() > moves, "the VIP has not moved");
    Ok(())
}

/// Without ARP between the sides, each keeps announcing the VIP.
#[test]
fn vip_is_served_after_the_death_of_its_isolated_holder() -> Result {
    let mut site = tier(3, 2)?;
    expect_handover(&mut site, |site| {
        site.isolate(1);
        Ok(())
    })?;
    site.settle()?;
    site.kill_node(1);
    site.run_for(2)?;
    assert_eq!(site.holders().len(), 1);
    Ok(())
}

#[test]
fn vip_is_served_when_its_holder_resumes_beside_a_cut() -> Result {
    let mut site = tier(3, 2)?;
    site.cut_link(1, 2);
    site.settle()?;
    let holder = site.holders()[0];
    expect_handover(&mut site, |site| {
        site.inject(Fault::Pause, holder);
        Ok(())
    })?;
    site.repair_nodes()?;
    assert_eq!(site.holders(), [1]);
    Ok(())
}

#[test]
fn vip_is_served_when_it_returns_to_a_restarted_node() -> Result {
    let mut site = tier(3, 2)?;
    expect_handover(&mut site, |site| {
        site.kill_node(1);
        Ok(())
    })?;
    expect_handover(&mut site, Site::repair_nodes)?;
    assert_eq!(site.holders(), [1]);
    Ok(())
}
