//! Clusters with more members than voters. Planners choose the voters.

use redirector_config::ConfigVersion;
use redirector_policy::raft_status::Role;
use redirector_types::node::NodeId;

use super::net::{Net, text};
use crate::raft::node::CommitResult;

fn voters(net: &mut Net) -> Vec<NodeId> {
    let leader = net.leader();
    net.state(leader).voters().collect()
}

/// Kills the leader and other voters.
fn kill_voters(net: &mut Net, count: usize) -> Vec<NodeId> {
    let leader = net.leader();
    let mut ids = voters(net);
    ids.sort_by_key(|id| *id != leader);
    ids.truncate(count);
    for id in &ids {
        net.kill(*id);
    }
    ids
}

/// Waits until seven nodes vote, and none of `lost`.
fn wait_for_replacement(net: &mut Net, lost: &[NodeId]) {
    net.until("other voters", |net| {
        let leader = net.machines.values().find(|machine| machine.status().role == Role::Leader);
        let voters: Vec<NodeId> = leader.map(|leader| leader.state().voters().collect()).unwrap_or_default();
        voters.len() == 7 && lost.iter().all(|id| !voters.contains(id))
    });
}

#[test]
fn seven_of_nine_nodes_vote_and_all_have_the_log() {
    let mut net = Net::with_planners(9, 101);
    assert_eq!(voters(&mut net), [1, 2, 3, 4, 5, 6, 7].map(NodeId));
    let leader = net.leader();
    let result = net.propose(leader, &text("a"));
    assert!(matches!(result, Ok(CommitResult { of: 7, .. })), "{result:?}");
    net.until_agreed();
    assert!(net.machines.values().all(|machine| &*machine.state().config.content.text == "a"));
    assert_eq!([8, 9].map(NodeId).map(|id| net.role(id)), [Role::Learner; 2]);
}

#[test]
fn five_of_nine_nodes_may_die_if_voters_are_replaced_in_between() {
    let mut net = Net::with_planners(9, 103);
    let mut dead = kill_voters(&mut net, 2);
    net.commit(&text("two are dead"));
    wait_for_replacement(&mut net, &dead);
    dead.extend(kill_voters(&mut net, 3));
    net.commit(&text("five are dead"));
    dead.into_iter().for_each(|id| net.start(id));
    net.until_agreed();
    let configuration = &net.state(NodeId(1)).config;
    assert_eq!((configuration.version, &*configuration.content.text), (ConfigVersion(3), "five are dead"));
    assert_eq!(voters(&mut net).len(), 7);
}

#[test]
fn voter_with_failed_disk_is_replaced_and_gets_the_log_later() {
    let mut net = Net::with_planners(8, 104);
    let leader = net.leader();
    let victim = voters(&mut net).into_iter().find(|id| *id != leader).unwrap();
    net.node(victim).disk_mut().unwrap().is_full = true;
    net.commit(&text("without it"));
    wait_for_replacement(&mut net, &[victim]);
    net.node(victim).disk_mut().unwrap().is_full = false;
    net.until_agreed();
    assert_eq!(net.role(victim), Role::Learner);
    assert_eq!(net.text(victim), "without it");
}

#[test]
fn learner_notices_that_there_is_no_quorum() {
    let mut net = Net::with_planners(9, 106);
    assert!(net.machines[&NodeId(9)].status().has_quorum);
    kill_voters(&mut net, 4);
    net.run(200);
    let status = net.machines[&NodeId(9)].status();
    assert_eq!((status.leader, status.has_quorum), (None, false));
}
