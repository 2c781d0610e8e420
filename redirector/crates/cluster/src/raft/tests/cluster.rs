//! Clusters of Raft nodes under packet loss, partitions, restarts and lost disks.

use proptest::prelude::*;
use redirector_config::ConfigVersion;
use redirector_policy::codec;
use redirector_policy::codec::Kind;
use redirector_policy::raft_status::Role;
use redirector_policy::state::{Command, CommandError, LogIndex};
use redirector_types::node::NodeId;

use super::net::{Net, apply_if, genesis, text};
use super::set_format;
use crate::raft::message::{Body, Entry, Envelope, RaftMessage, raft_id};
use crate::raft::node::{BootstrapError, CommitResult, Event, ProposalError, ProposeError};

#[test]
fn single_node_cluster_commits_at_once() {
    let mut net = Net::empty(1, 1);
    let machine = net.node(NodeId(1));
    machine.bootstrap(|disk| genesis(NodeId(1), disk)).unwrap();
    assert_eq!(machine.status().role, Role::Leader);
    assert!(matches!(machine.bootstrap(|disk| genesis(NodeId(1), disk)), Err(BootstrapError::Begun)));
    let result = net.propose(NodeId(1), &text("a"));
    assert!(matches!(result, Ok(CommitResult { durable_on: 1, of: 1, .. })), "{result:?}");

    net.kill(NodeId(1));
    net.start(NodeId(1));
    assert_eq!(net.role(NodeId(1)), Role::Leader);
    assert_eq!(net.text(NodeId(1)), "a");
}

#[test]
fn node_with_peers_does_not_create_a_cluster() {
    let mut net = Net::empty(3, 2);
    net.run(1000);
    for machine in net.machines.values() {
        assert_eq!((machine.status().role, machine.state().index), (Role::Learner, LogIndex::NONE));
    }
    assert_eq!(net.propose(NodeId(1), &text("a")), Err(ProposeError::NotAccepted(ProposalError::NotJoined)));
}

#[test]
fn three_nodes_commit_the_same_state() {
    let mut net = Net::of(3, 3);
    let leader = net.leader();
    let result = net.propose(leader, &text("a"));
    let Ok(CommitResult { durable_on: 2..=3, of: 3, .. }) = result else { panic!("{result:?}") };
    net.until_agreed();
    assert!(net.machines.values().all(|machine| &*machine.state().config.content.text == "a"));
    let follower = NodeId::up_to(3).find(|&id| id != leader).unwrap();
    assert_eq!(net.propose(follower, &text("b")), Err(ProposeError::NotAccepted(ProposalError::NotLeader(leader))));
    let stale = apply_if("b", Some(ConfigVersion(1)));
    let rejected = CommandError::Version { present: ConfigVersion(2), expected: ConfigVersion(1) };
    let result = net.propose(leader, &stale);
    assert!(matches!(result, Err(ProposeError::Rejected(why)) if why == rejected));
    assert!(net.machines[&leader].status().has_quorum);
}

#[test]
fn proposal_during_partition_is_never_reported_committed() {
    let mut net = Net::of(3, 5);
    let leader = net.leader();
    net.isolate(&[leader]);
    let result = net.propose(leader, &text("lost"));
    assert!(matches!(result, Err(ProposeError::Unknown | ProposeError::NotAccepted(_))), "{result:?}");
    net.commit(&text("kept"));
    net.heal();
    net.until_agreed();
    assert_eq!(net.text(leader), "kept");
}

#[test]
fn node_with_damaged_vote_rejoins_as_learner() {
    for kind in [Kind::Position, Kind::Identity] {
        let mut net = Net::of(3, 7);
        let old = net.state(NodeId(1)).members[&NodeId(3)].membership.unwrap();
        let disk = net.kill(NodeId(3));
        disk.records.get_mut(&(kind as u8, 0)).unwrap()[18] ^= 1;
        net.start(NodeId(3));
        net.run(1);
        assert!(matches!(net.events.last(), Some((NodeId(3), Event::Role { .. }))));
        assert!(net.events.iter().any(|(id, event)| *id == NodeId(3) && matches!(event, Event::Rejoining { .. })));
        assert_eq!((net.role(NodeId(3)), net.state(NodeId(3)).index), (Role::Learner, LogIndex::NONE));
        net.add_voter(NodeId(3));
        assert_ne!(net.state(NodeId(3)).members[&NodeId(3)].membership.unwrap().disk, old.disk);
        net.until_agreed();
    }
}

#[test]
fn damaged_record_is_fetched_from_a_peer() {
    let mut net = Net::of(3, 8);
    net.commit_texts(70);
    net.until_agreed();
    let digest = net.state(NodeId(1)).digest();
    for kind in [Kind::Entry, Kind::Mark, Kind::Snapshot] {
        let membership = net.state(NodeId(3)).members[&NodeId(3)].membership;
        let disk = net.kill(NodeId(3));
        let (_, record) = disk.records.range_mut((kind as u8, 0)..=(kind as u8, u64::MAX)).next_back().unwrap();
        let middle = record.len() / 2;
        record[middle] ^= 0x10;
        net.start(NodeId(3));
        net.until("the repair", |net| net.role(NodeId(3)) == Role::Follower);
        net.until_agreed();
        assert_eq!(net.state(NodeId(3)).members[&NodeId(3)].membership, membership, "the node keeps its Raft id");
        assert_eq!(net.state(NodeId(3)).digest(), digest);
        let counters = net.machines[&NodeId(3)].counters();
        let found = usize::from(kind != Kind::Mark);
        assert_eq!((counters.damaged, counters.repaired, counters.rejoins), (found, found, 0), "{kind:?}");
    }
}

#[test]
fn damaged_nodes_repair_each_other() {
    let mut net = Net::of(3, 14);
    net.commit_texts(20);
    net.until_agreed();
    let digest = net.state(NodeId(1)).digest();
    for id in NodeId::up_to(3u8) {
        let disk = net.kill(id);
        let entries = (Kind::Entry as u8, 0)..=(Kind::Entry as u8, u64::MAX);
        let (_, record) = disk.records.range_mut(entries).rev().nth(usize::from(id)).unwrap();
        record[20] ^= 1;
    }
    NodeId::up_to(3).for_each(|id| net.start(id));
    net.until_agreed();
    assert!(net.machines.values().all(|machine| machine.counters().repaired == 1 && machine.counters().rejoins == 0));
    assert_eq!(net.text(NodeId(1)), "19");
    assert_eq!(net.state(NodeId(1)).slots, net.state(NodeId(3)).slots);
    assert_ne!(net.state(NodeId(1)).digest(), digest, "a new leader has committed an empty entry");
}

#[test]
fn command_of_newer_format_stops_the_node() {
    let mut net = Net::empty(1, 15);
    net.bootstrap(NodeId(1));
    net.commit(&text("a"));
    let disk = net.kill(NodeId(1));
    let (&(kind, index), record) = disk
        .records
        .range((Kind::Entry as u8, 0)..)
        .find(|(key, record)| {
            codec::open_packed::<Entry>(Kind::Entry, key.1, record).is_ok_and(|entry| !entry.data.is_empty())
        })
        .unwrap();
    let mut entry: Entry = codec::open_packed(Kind::Entry, index, record).unwrap();
    set_format(&mut entry.data, 9);
    disk.records.insert((kind, index), codec::seal_packed(Kind::Entry, index, &entry));
    net.start(NodeId(1));
    assert_eq!(net.role(NodeId(1)), Role::Stopped);
    net.run(1);
    let (_, Event::Stopped(why)) = net.events.last().unwrap() else { panic!("{:?}", net.events) };
    assert!(why.contains("format 9") && why.contains("upgrade this node"), "{why}");
    assert_eq!(net.text(NodeId(1)), "genesis", "no later entry is applied");
}

#[test]
fn node_with_full_disk_does_not_vote_until_disk_has_space() {
    let mut net = Net::of(3, 9);
    let leader = net.leader();
    net.node(leader).disk_mut().unwrap().is_full = true;
    let result = net.propose(leader, &text("full"));
    assert!(
        matches!(result, Err(ProposeError::Unknown | ProposeError::Ended | ProposeError::NotAccepted(_))),
        "{result:?}"
    );
    assert_eq!(net.propose(leader, &text("again")), Err(ProposeError::NotAccepted(ProposalError::Disk)));
    net.commit(&text("without it"));
    net.node(leader).disk_mut().unwrap().is_full = false;
    net.until_agreed();
    assert_eq!(net.text(leader), "without it");
    let events: Vec<&Event> = net.events.iter().filter(|(id, _)| *id == leader).map(|(_, event)| event).collect();
    assert!(events.iter().any(|event| matches!(event, Event::DiskFails(_))));
    assert!(events.contains(&&Event::DiskWorks));
}

#[test]
fn node_far_behind_catches_up_by_snapshot() {
    let mut net = Net::of(3, 10);
    net.isolate(&[NodeId(3)]);
    net.commit_texts(400);
    net.heal();
    net.loss = 20;
    net.until_agreed();
    assert_eq!(net.text(NodeId(3)), "399");
}

#[test]
fn leaving_leader_passes_leadership_first() {
    let mut net = Net::of(3, 11);
    let leader = net.leader();
    assert_eq!(net.propose(leader, &Command::Leave(leader)), Err(ProposeError::NotAccepted(ProposalError::Leads)));
    net.until("another leader", |net| net.role(leader) == Role::Follower);
    net.commit(&Command::Leave(leader));
    net.run(20);
    let left = NodeId::up_to(3).find(|&id| id != leader).unwrap();
    assert!(!net.state(left).members.contains_key(&leader));
    net.run(500);
    assert!(!net.state(left).members.contains_key(&leader), "a removed node does not join again by itself");
    net.commit(&text("the two others go on"));
}

#[test]
fn invalid_messages_are_rejected_and_counted() {
    let mut net = Net::of(3, 12);
    let leader = net.leader();
    let follower = NodeId::up_to(3).find(|&id| id != leader).unwrap();
    let machine = net.node(follower);
    machine.handle_message(leader, b"short");
    machine.handle_message(leader, &[0; 100]);
    assert_eq!(machine.counters().bad_checksums, 2);
    let [disk, own] = [leader, follower].map(|id| machine.state().members[&id].membership.unwrap().disk);
    let status = machine.status();
    let step = RaftMessage {
        to: raft_id(follower, own),
        from: raft_id(leader, disk),
        term: status.term,
        ..RaftMessage::default()
    };
    let heartbeat = RaftMessage { kind: 6, commit: status.last.0 + 5, ..step.clone() };
    let snapshot = RaftMessage { kind: 5, snapshot: Some(vec![1; 50]), ..step.clone() };
    let entry = Entry {
        term: status.term,
        index: status.last.0 + 1,
        is_conf_change: false,
        data: vec![7; 40],
        context: vec![],
    };
    let damaged = RaftMessage {
        kind: 1,
        index: status.last.0,
        log_term: status.term,
        entries: vec![entry.clone()],
        ..step.clone()
    };
    let rewritten = Entry { index: status.commit.0, term: 0, data: vec![], ..entry };
    let contradiction =
        RaftMessage { kind: 1, index: status.commit.0 - 1, log_term: 0, entries: vec![rewritten], ..step.clone() };
    let unknown = RaftMessage { kind: 77, ..step.clone() };
    for step in [heartbeat, snapshot, damaged, contradiction, unknown] {
        machine.handle_message(leader, &Envelope { disk, body: Body::Raft(step) }.seal(7));
    }
    assert_eq!(machine.counters().implausible, 5);
    machine.handle_message(leader, &Envelope { disk: 5, body: Body::Raft(step.clone()) }.seal(7));
    machine.handle_message(leader, &Envelope { disk, body: Body::Raft(RaftMessage { to: 5, ..step.clone() }) }.seal(7));
    assert_eq!(machine.counters().wrong_membership, 2);
    machine.handle_message(leader, &Envelope { disk, body: Body::Raft(step) }.seal(8));
    assert_eq!(machine.counters().foreign, 1);
    let mut newer = Envelope { disk, body: Body::Begun }.seal(7);
    set_format(&mut newer, 9);
    (0..3).for_each(|_| machine.handle_message(leader, &newer));
    assert_eq!(machine.counters().newer_formats, 3);
    net.commit(&text("nothing lost"));
    net.until_agreed();
    let events: Vec<String> =
        net.events.iter().filter(|(id, _)| *id == follower).map(|(_, event)| event.to_string()).collect();
    let newer: Vec<&String> =
        events.iter().filter(|event| event.contains("in format 9, this version reads formats up to 1")).collect();
    assert!(newer.len() == 1 && newer[0].starts_with(&format!("n{leader} ")), "{events:?}");
    assert!(newer[0].contains("upgrade this node"), "{newer:?}");
}

/// A fault or an action in a random run.
#[derive(Clone, Debug)]
enum Fault {
    Partition(Vec<NodeId>),
    OneWay(NodeId, NodeId),
    Loss(u64),
    Kill(NodeId),
    Damage(NodeId, prop::sample::Index),
    Full(NodeId),
    Heal,
    Wait(u64),
    Apply(NodeId),
}

fn faults(nodes: u8) -> impl Strategy<Value = Vec<Fault>> {
    let node = move || (1..=nodes).prop_map(NodeId);
    let fault = prop_oneof![
        1 => prop::collection::vec(node(), 1..3).prop_map(Fault::Partition),
        1 => (node(), node()).prop_map(|(from, to)| Fault::OneWay(from, to)),
        1 => (0u64..60).prop_map(Fault::Loss),
        2 => node().prop_map(Fault::Kill),
        1 => (node(), any::<prop::sample::Index>()).prop_map(|(id, at)| Fault::Damage(id, at)),
        1 => node().prop_map(Fault::Full),
        1 => Just(Fault::Heal),
        2 => (1u64..150).prop_map(Fault::Wait),
        6 => node().prop_map(Fault::Apply),
    ];
    prop::collection::vec(fault, 1..40)
}

/// Checks that acknowledged changes survive faults, and that there are never more than seven voters.
fn check_acknowledged_changes(mut net: Net, faults: Vec<Fault>) -> Result<(), TestCaseError> {
    let mut acknowledged = LogIndex::NONE;
    for (step, fault) in faults.into_iter().enumerate() {
        match fault {
            Fault::Partition(ids) => net.isolate(&ids),
            Fault::OneWay(from, to) => drop(net.cut.insert((from, to))),
            Fault::Loss(loss) => net.loss = loss,
            Fault::Kill(id) => {
                net.kill(id);
                net.run(20);
                net.start(id);
            }
            Fault::Damage(id, at) => {
                let disk = net.kill(id);
                let entries = disk.records.range_mut((Kind::Entry as u8, 0)..=(Kind::Entry as u8, u64::MAX));
                let mut records: Vec<_> = entries.map(|(_, record)| record).collect();
                if !records.is_empty() {
                    let which = at.index(records.len());
                    let record = &mut records[which];
                    let byte = at.index(record.len());
                    record[byte] ^= 0x20;
                }
                net.start(id);
            }
            Fault::Full(id) => {
                let disk = net.machines.get_mut(&id).and_then(|machine| machine.disk_mut());
                disk.into_iter().for_each(|disk| disk.is_full = !disk.is_full);
            }
            Fault::Heal => net.heal(),
            Fault::Wait(ticks) => net.run(ticks),
            Fault::Apply(id) => {
                let result = net.propose(id, &text(&step.to_string()));
                if let Ok(CommitResult { index, .. }) = result {
                    prop_assert!(index > acknowledged);
                    acknowledged = index;
                }
            }
        }
        prop_assert!(net.machines.values().all(|machine| machine.state().voters().count() <= 7));
    }
    net.heal();
    for machine in net.machines.values_mut() {
        machine.disk_mut().into_iter().for_each(|disk| disk.is_full = false);
    }
    net.until_agreed();
    net.commit(&text("after all"));
    net.until_agreed();
    prop_assert!(net.state(NodeId(1)).index > acknowledged);
    prop_assert!(net.machines.values().all(|machine| machine.counters().rejoins == 0));
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn acknowledged_changes_survive_any_faults(seed: u64, faults in faults(5)) {
        check_acknowledged_changes(Net::of(5, seed), faults)?;
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn acknowledged_changes_survive_any_faults_while_voters_are_replaced(seed: u64, faults in faults(9)) {
        check_acknowledged_changes(Net::with_planners(9, seed), faults)?;
    }
}

#[test]
fn wrong_committed_state_is_replaced_and_stays_correct() {
    let mut net = Net::of(3, 21);
    (0..20).for_each(|round| assert!(net.commit(&text(&round.to_string())) > LogIndex::NONE));
    net.until_agreed();
    let leader = net.leader();
    let victim = NodeId::up_to(3).find(|&id| id != leader).unwrap();
    let right = net.state(leader).digest();
    net.node(victim).corrupt(|state| state.slots[3].ranks.swap(0, 1));
    assert_ne!(net.state(victim).digest(), right);
    net.node(victim).refetch(leader);
    net.run(60);
    assert!(net.events.iter().any(|(id, event)| *id == victim && matches!(event, Event::Refetched { .. })));
    net.until_agreed();
    net.kill(victim);
    net.start(victim);
    net.commit(&text("later"));
    net.until_agreed();

    net.events.clear();
    net.node(victim).refetch(leader);
    net.run(600);
    assert!(net.events.is_empty(), "a correct state is not replaced: {:?}", net.events);
}

#[test]
fn second_cluster_is_rejected_or_reported() {
    let mut net = Net::empty(3, 22);
    net.bootstrap(NodeId(1));
    net.node(NodeId(2)).send_hello();
    net.run(10);
    let second = net.node(NodeId(2)).bootstrap(|disk| genesis(NodeId(2), disk));
    assert!(matches!(second, Err(BootstrapError::Elsewhere(NodeId(1)))), "{second:?}");
    assert_eq!(net.state(NodeId(2)).index, LogIndex::NONE);

    let mut net = Net::empty(3, 23);
    net.is_divided = true;
    net.isolate(&[NodeId(2)]);
    for id in [1, 2].map(NodeId) {
        net.bootstrap(id);
    }
    net.run(200);
    assert!(!net.events.iter().any(|(_, event)| matches!(event, Event::OtherCluster(_))));
    net.heal();
    net.run(200);
    for (id, rival) in [(NodeId(1), NodeId(2)), (NodeId(2), NodeId(1))] {
        let events = net.events.iter().filter(|event| **event == (id, Event::OtherCluster(rival))).count();
        assert_eq!(events, 1, "events on node {id} about node {rival}'s cluster");
    }
}
