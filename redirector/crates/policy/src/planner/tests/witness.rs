//! Two nodes and a witness.

use super::*;

/// Two nodes and a witness, node 9, which never reports on other nodes.
fn with_witness() -> World {
    let mut world = World::of(2);
    let disk = 9;
    let address = String::new();
    world.commit(&Command::JoinWitness { id: NodeId(9), disk, address });
    world.commit(&Command::Promote { id: NodeId(9), disk });
    world.reports.insert(NodeId(9), NodeReport::default());
    world.settle();
    assert!(world.is_on_target() && world.state.weights().len() == 2);
    world
}

#[test]
fn of_two_partitioned_nodes_only_the_less_healthy_is_down() {
    for (share, expected) in [([FULL_SHARE, FULL_SHARE], 2), ([1, FULL_SHARE], 1), ([FULL_SHARE, 1], 2)] {
        let mut world = with_witness();
        for (id, other) in [(NodeId(1), NodeId(2)), (NodeId(2), NodeId(1))] {
            let report = world.reports.get_mut(&id).unwrap();
            report.suspects.insert(other);
            report.share = share[usize::from(id) - 1];
        }
        let down = (0..300).flat_map(|_| world.pass()).filter(|command| matches!(command, Command::NodeDown { .. }));
        assert_eq!(down.collect::<Vec<_>>(), [Command::NodeDown { id: NodeId(expected), incarnation: 1 }], "{share:?}");
    }
}

#[test]
fn planner_does_not_wait_for_witness() {
    let mut world = with_witness();
    world.reports.remove(&NodeId(9));
    world.set_backends("", [("one", 1)]);
    world.set_backends("", [("two", 1)]);
    assert_ne!(world.state.pools["web"].phase(), MigrationPhase::Settled);
    world.report_old_flows(&EntrySet::default());
    world.vips.initial = BTreeMap::from([("10.0.0.1".to_owned(), [9, 2, 1].map(NodeId).to_vec())]);
    world.settle();
    assert_eq!(world.state.pools["web"].phase(), MigrationPhase::Settled);
    assert_eq!(world.state.vips["10.0.0.1"], [2, 1].map(NodeId));
}
