//! When `status` says `redundant`.

use redirector_status::redundancy::Threat;
use redirector_types::node::NodeId;
use simulation::sites::{Fault, Habit, Kind, threats};

use crate::scenarios::{Result, finish, start, tier};

#[test]
fn redundancy_needs_each_threat() -> Result {
    threats::CASES.iter().try_for_each(|case| case.run().map(drop))
}

/// With source NAT, no connection survives without its replica.
#[test]
fn next_node_may_die_as_soon_as_the_others_say_redundant() -> Result {
    for (nodes, deaths) in [(3, 2), (4, 2)] {
        let mut site = start(Kind::Snat, nodes, 2, |_| {})?;
        for node in 1..=deaths {
            site.connect(0, 50, Habit::Idle);
            site.step()?;
            site.await_redundancy()?;
            site.kill_node(node);
            site.run_for(1)?;
        }
        assert_eq!(site.connections.len(), 50 * usize::from(deaths));
        finish(site)?;
    }
    Ok(())
}

#[test]
fn dead_node_ends_redundancy_before_it_is_down() -> Result {
    let mut site = tier(3, 2)?;
    site.kill_node(3);
    site.run_for(3)?;
    assert_eq!(site.threats(1), [Threat::Unreachable(NodeId(3))]);
    Ok(())
}

/// Other threats hold too, but only these tell the operator what is at stake, and what to do.
#[test]
fn lost_disk_of_one_of_two_nodes_is_explained_on_both() -> Result {
    let mut site = tier(2, 2)?;
    site.inject(Fault::LoseDisk, 2);
    site.run_for(2)?;
    assert!(site.threats(1).iter().any(|threat| matches!(threat, Threat::SinglePointOfFailure(NodeId(1), _))));
    site.start_node(2);
    site.run_for(5)?;
    assert!(site.threats(2).contains(&Threat::Rival(NodeId(1))), "{:?}", site.threats(2));
    Ok(())
}
