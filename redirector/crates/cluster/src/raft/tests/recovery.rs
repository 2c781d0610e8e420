//! Unsafe recovery, witnesses and unreadable disks.

use std::collections::BTreeSet;

use redirector_policy::raft_status::Role;
use redirector_policy::state::{Command, CommandError, LogIndex, MemberState};
use redirector_types::node::NodeId;

use super::net::{Net, text};
use crate::raft::node::{CommitResult, Event, ProposalError, ProposeError, RecoverError};

/// Runs an unsafe recovery as the driver does: survey, wait for responses, recover.
fn recover(net: &mut Net, on: NodeId, lost: &[u8]) -> Result<(), RecoverError> {
    net.node(on).query_members();
    net.run(50);
    let lost: BTreeSet<NodeId> = lost.iter().copied().map(NodeId).collect();
    let done = net.node(on).recover(&lost);
    net.run(1);
    done
}

#[test]
fn only_the_first_of_two_nodes_with_the_same_log_recovers() {
    let mut net = Net::of(4, 73);
    net.commit(&text("kept"));
    net.until_agreed();
    net.lose(&[2, 3]);
    assert!(matches!(recover(&mut net, NodeId(4), &[2, 3]), Err(RecoverError::Same(NodeId(1)))));
    recover(&mut net, NodeId(1), &[2, 3]).unwrap();
}

#[test]
fn recovered_cluster_accepts_changes_and_old_quorum_rejoins() {
    let mut net = Net::of(3, 71);
    net.commit(&text("kept"));
    net.until_agreed();
    let slots = net.state(NodeId(1)).slots.clone();
    net.lose(&[2, 3]);
    assert_eq!(net.propose(NodeId(1), &text("no")), Err(ProposeError::NotAccepted(ProposalError::NoQuorum)));
    let before = net.state(NodeId(1)).clone();
    recover(&mut net, NodeId(1), &[2, 3]).unwrap();
    let state = net.state(NodeId(1)).clone();
    assert!(state.index > before.index);
    assert_eq!(state.config.content.text, before.config.content.text);
    // The removed nodes may still run, and commit configurations of their own until they learn of the recovery.
    assert!(state.config.version.0 > before.config.version.0 + 100, "{:?}", state.config);
    assert_eq!(state.members.keys().collect::<Vec<_>>(), [&NodeId(1)]);
    for (now, then) in state.slots.iter().zip(&slots) {
        assert!(now.since >= then.since && now.ranks == [1, 0, 0, 0].map(NodeId), "{now:?}");
    }
    assert!(matches!(net.propose(NodeId(1), &text("again")), Ok(CommitResult { of: 1, .. })));

    // The recovery survives a restart.
    net.kill(NodeId(1));
    net.start(NodeId(1));
    net.run(100);
    assert_eq!(net.leader(), NodeId(1));
    assert_eq!(net.text(NodeId(1)), "again");

    // The old majority returns, sets its logs aside and joins again.
    net.is_divided = true;
    for id in [2, 3].map(NodeId) {
        net.start(id);
    }
    net.until("both nodes to set their logs aside", |net| {
        [2, 3].map(NodeId).iter().all(|id| net.state(*id).index == LogIndex::NONE)
    });
    for id in [2, 3].map(NodeId) {
        assert!(net.events.contains(&(id, Event::Removed(NodeId(1)))), "{:?}", net.events);
        assert_eq!(net.machines[&id].counters().removals, 1);
    }
    net.is_divided = false;
    net.add_voter(NodeId(2));
    net.add_voter(NodeId(3));
    net.until_agreed();
    assert_eq!(net.text(NodeId(2)), "again");
    assert_eq!(net.state(NodeId(3)).members[&NodeId(3)].state(), MemberState::Syncing);
}

#[test]
fn recovery_keeps_changes_acknowledged_by_lost_quorum() {
    let mut net = Net::of(3, 72);
    let leader = net.leader();
    let left = NodeId::up_to(3).find(|id| *id != leader).unwrap();
    let other = NodeId::up_to(3).find(|id| ![leader, left].contains(id)).unwrap();
    net.until_agreed();
    // The entry reaches the surviving node, but not the news that it is committed.
    let proposal = net.node(leader).propose(&text("acknowledged"));
    for _ in 0..200 {
        net.run(1);
        let committed = net.results.contains_key(&(leader, proposal));
        let status = net.machines[&left].status();
        if status.last > status.commit || committed {
            break;
        }
    }
    net.kill(leader);
    net.kill(other);
    recover(&mut net, left, &[leader.0, other.0]).unwrap();
    assert_eq!(net.text(left), "acknowledged");
}

#[test]
fn other_survivors_keep_their_slots_and_rejoin_raft() {
    let mut net = Net::of(5, 73);
    net.until_agreed();
    net.lose(&[3, 4, 5]);
    let old = net.state(NodeId(2)).members[&NodeId(2)].membership;
    recover(&mut net, NodeId(1), &[3, 4, 5]).unwrap();
    assert_eq!(net.state(NodeId(1)).members[&NodeId(2)].state(), MemberState::Up, "its data plane still serves");
    assert!(net.state(NodeId(1)).slots.iter().all(|slot| slot.ranks.iter().all(|rank| [0, 1, 2].contains(&rank.0))));
    assert!(net.state(NodeId(1)).slots.iter().any(|slot| slot.ranks[0] == NodeId(2)));
    net.add_voter(NodeId(2));
    net.until_agreed();
    let membership = net.state(NodeId(1)).members[&NodeId(2)].membership;
    assert!(membership.unwrap().votes && membership != old);
}

#[test]
fn recovery_needs_exactly_the_unreachable_members() {
    let mut net = Net::of(3, 74);
    let majority = recover(&mut net, NodeId(1), &[2]);
    assert!(matches!(&majority, Err(RecoverError::HasQuorum(reachable)) if reachable.len() == 3), "{majority:?}");
    net.until_agreed();

    let mut net = Net::of(5, 75);
    net.until_agreed();
    net.lose(&[4, 5, 3]);
    let before = net.state(NodeId(1)).clone();
    for (lost, expected) in [
        (&[2u8, 3, 4, 5][..], "n2 is to be removed but still responds"),
        (&[4, 5], "n3 is a member, does not respond"),
        (&[1, 3, 4, 5], "n1 is this node"),
        (&[3, 4, 5, 9], "n9 is not a member"),
    ] {
        let rejected = recover(&mut net, NodeId(1), lost).unwrap_err().to_string();
        assert!(rejected.contains(expected) && rejected.contains("nothing was changed"), "{lost:?}: {rejected}");
    }
    assert_eq!(*net.state(NodeId(1)), before);
    let mut empty = Net::empty(2, 76);
    assert!(matches!(recover(&mut empty, NodeId(1), &[2]), Err(RecoverError::NotBegun)));
}

#[test]
fn recovery_with_full_disk_changes_nothing() {
    let mut net = Net::of(3, 77);
    net.until_agreed();
    net.lose(&[2, 3]);
    net.node(NodeId(1)).disk_mut().unwrap().is_full = true;
    let before = net.state(NodeId(1)).clone();
    let rejected = recover(&mut net, NodeId(1), &[2, 3]).unwrap_err();
    assert!(matches!(rejected, RecoverError::Io(_) | RecoverError::NotReady), "{rejected}");
    assert_eq!(net.state(NodeId(1)).members, before.members);
    net.node(NodeId(1)).disk_mut().unwrap().is_full = false;
    net.run(100);
    recover(&mut net, NodeId(1), &[2, 3]).unwrap();
    net.commit(&text("after"));
}

fn with_witness(seed: u64) -> Net {
    let mut net = Net::empty(3, seed);
    net.kill(NodeId(3));
    net.witnesses.insert(NodeId(3));
    net.start(NodeId(3));
    net.bootstrap(NodeId(1));
    net.add_voter(NodeId(2));
    net.add_voter(NodeId(3));
    net.commit(&Command::MoveSlots { first: 0, ranks: vec![[1, 2, 0, 0].map(NodeId); super::net::SLOTS as usize] });
    net.commit(&Command::NodeUp { id: NodeId(2), incarnation: 1 });
    net.until_agreed();
    net
}

#[test]
fn newest_voter_votes_after_a_power_cut_that_destroys_a_node() {
    let mut net = Net::empty(3, 79);
    net.bootstrap(NodeId(1));
    net.add_voter(NodeId(2));
    net.add_voter(NodeId(3));
    net.until_agreed();
    for node in NodeId::up_to(3) {
        net.kill(node);
    }
    net.start(NodeId(2));
    net.start(NodeId(3));
    net.commit(&text("after"));
}

#[test]
fn witness_votes_and_owns_nothing() {
    let mut net = with_witness(78);
    let state = net.state(NodeId(1)).clone();
    assert_eq!(state.members[&NodeId(3)].state(), MemberState::Witness);
    assert!(state.voters().eq(NodeId::up_to(3)) && state.weights().iter().all(|(id, _)| *id != NodeId(3)));
    assert!(!state.is_node(NodeId(3)) && !state.is_present(NodeId(3)));
    for (command, refusal) in [
        (Command::Drain(NodeId(3)), CommandError::Witness(NodeId(3))),
        (Command::NodeSyncing { id: NodeId(3), incarnation: 9 }, CommandError::Witness(NodeId(3))),
        (Command::NodeDown { id: NodeId(3), incarnation: 0 }, CommandError::Stale(NodeId(3))),
        (Command::MoveSlots { first: 0, ranks: vec![[3, 1, 0, 0].map(NodeId)] }, CommandError::Ranks { first: 0 }),
        (
            Command::PlanVips { holders: [("10.0.0.1".to_owned(), vec![NodeId(3)])].into(), weights: [].into() },
            CommandError::Unknown(NodeId(3)),
        ),
    ] {
        let leader = net.leader();
        let result = net.propose(leader, &command);
        assert!(matches!(&result, Err(ProposeError::Rejected(why)) if *why == refusal), "{result:?}");
    }
    // Any one of the two nodes and the witness may fail.
    for victim in NodeId::up_to(3) {
        net.kill(victim);
        net.commit(&text(&format!("without {victim}")));
        net.start(victim);
        net.until_agreed();
    }
    // A leading witness passes leadership to a node.
    for _ in 0..20 {
        if net.leader() == NodeId(3) {
            break;
        }
        let leader = net.leader();
        net.isolate(&[leader]);
        net.run(200);
        net.heal();
        net.until_agreed();
    }
    if net.leader() == NodeId(3) {
        net.node(NodeId(3)).resign(&BTreeSet::new());
        net.until("a node leads", |net| net.role(NodeId(3)) == Role::Follower);
        assert_ne!(net.leader(), NodeId(3));
    }
    net.kill(NodeId(1));
    net.kill(NodeId(2));
    net.run(100);
    let rejected = recover(&mut net, NodeId(3), &[1, 2]);
    assert!(matches!(rejected, Err(RecoverError::Witness)), "{rejected:?}");
}

#[test]
fn unreadable_disk_is_retried_until_readable() {
    let mut net = Net::of(3, 80);
    net.until_agreed();
    let membership = net.state(NodeId(1)).members[&NodeId(3)].membership;
    let disk = net.kill(NodeId(3));
    disk.is_full = true;
    disk.is_unreadable = true;
    net.start(NodeId(3));
    net.run(300);
    assert_eq!((net.role(NodeId(3)), net.state(NodeId(3)).index), (Role::Unread, LogIndex::NONE));
    assert!(net.events.iter().any(|(id, event)| *id == NodeId(3) && matches!(event, Event::DiskFails(_))));
    net.commit(&text("later"));
    let disk = net.node(NodeId(3)).disk_mut().unwrap();
    disk.is_full = false;
    disk.is_unreadable = false;
    net.until("the node to follow the leader", |net| net.role(NodeId(3)) == Role::Follower);
    net.until_agreed();
    assert_eq!(net.state(NodeId(1)).members[&NodeId(3)].membership, membership, "the node keeps its Raft id");
    assert!(net.events.contains(&(NodeId(3), Event::DiskWorks)));
    assert_eq!(net.machines[&NodeId(3)].counters().rejoins, 0);
}
