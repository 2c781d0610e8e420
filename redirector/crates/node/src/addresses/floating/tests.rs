//! Nodes on one segment, in steps of 10 ms.

use std::time::Duration;

use redirector_ebpf::tables::{HeldVip, NodeSet};
use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::{FloatingGroup, GroupStateMachine, HostEligibility, Situation};
use crate::addresses::liveness::{ClusterLiveness, Eligibility};

struct Node {
    machine: GroupStateMachine,
    host_eligibility: HostEligibility,
    eligibility: Eligibility,
    /// Nodes with the same number reach each other.
    side: u8,
    agent_stopped_at: Option<Time>,
}

struct Segment {
    group: FloatingGroup,
    nodes: Vec<Node>,
    now: Time,
    /// Position of the node whose announcement was the last one.
    announced_by: Option<usize>,
}

impl Segment {
    /// Returns a segment on which the first node holds the group.
    fn new(nodes: u8, preempt: bool) -> Self {
        let mut segment = Self::starting(nodes, preempt);
        assert_eq!(segment.run(5000), [1]);
        segment
    }

    fn starting(nodes: u8, preempt: bool) -> Self {
        let now = Time::from_secs(100);
        let node = |number: u8| Node {
            // The rounds of the nodes are not in step.
            machine: GroupStateMachine::new(false, now + Duration::from_millis(30) * u32::from(nodes - number)),
            host_eligibility: HostEligibility::Eligible,
            eligibility: Eligibility::Ready,
            side: 0,
            agent_stopped_at: None,
        };
        let group = FloatingGroup { vips: Vec::new(), nodes: NodeId::up_to(nodes).collect(), preempt };
        Self { group, nodes: (1..=nodes).map(node).collect(), now, announced_by: None }
    }

    fn view(&self, of: usize) -> ClusterLiveness {
        let members = self.group.nodes.iter().copied().collect();
        let mut view = ClusterLiveness { members, eligibility: self.nodes[of].eligibility, ..Default::default() };
        for (id, node) in self.group.nodes.iter().zip(&self.nodes).filter(|(_, node)| node.side == self.nodes[of].side)
        {
            view.alive.set(id.0, true);
            view.without_agent.set(id.0, node.agent_stopped_at.is_some());
            view.ineligible.set(id.0, !matches!(node.eligibility, Eligibility::Ready | Eligibility::Ineligible));
            view.peers.insert(*id, NodeSet::default());
        }
        view
    }

    fn step(&mut self, at: usize) {
        let view = self.view(at);
        let side = self.nodes[at].side;
        let node = &mut self.nodes[at];
        let situation = Situation {
            me: self.group.nodes[at],
            group: &self.group,
            view: &view,
            host_eligibility: node.host_eligibility,
        };
        node.machine.handle_view(situation, self.now);
        if self.now < node.machine.due() || node.agent_stopped_at.is_some() {
            return;
        }
        let was_held = node.machine.is_held();
        let frames = node.machine.run_round(situation, self.now);
        let announces = frames.needs_announcement || !was_held && node.machine.is_held();
        let others: Vec<usize> =
            (0..self.nodes.len()).filter(|one| *one != at && self.nodes[*one].side == side).collect();
        for other in others.iter().filter(|_| frames.needs_eviction) {
            let other = &mut self.nodes[*other];
            let agent_age = self.now - other.agent_stopped_at.unwrap_or(self.now);
            if other.machine.is_held() && HeldVip(1).can_be_evicted(agent_age.as_nanos() as u64) {
                other.machine.handle_eviction(self.now);
            }
        }
        if announces {
            self.announced_by = Some(at);
            others.iter().for_each(|other| self.nodes[*other].machine.handle_response());
        }
        if frames.probes > 0 && others.iter().any(|other| self.nodes[*other].machine.is_held()) {
            self.nodes[at].machine.handle_response();
        }
    }

    /// Returns the ids of the holders after this time.
    fn run(&mut self, ms: u32) -> Vec<u8> {
        for _ in 0..ms / 10 {
            self.now += Duration::from_millis(10);
            (0..self.nodes.len()).for_each(|at| self.step(at));
        }
        (1..).zip(&self.nodes).filter(|(_, node)| node.machine.is_held()).map(|(id, _)| id).collect()
    }

    fn move_to(&mut self, target: u8) {
        for (id, node) in self.group.nodes.iter().zip(&mut self.nodes) {
            node.machine.handle_move(*id, NodeId(target), self.now);
        }
    }
}

fn eligible_node<'a>(id: u8, group: &'a FloatingGroup, view: &'a ClusterLiveness) -> Situation<'a> {
    Situation { me: NodeId(id), group, view, host_eligibility: HostEligibility::Eligible }
}

#[test]
fn best_node_gets_the_group_although_its_first_check_is_late() {
    let mut segment = Segment::starting(3, false);
    segment.nodes[0].host_eligibility = HostEligibility::Pending;
    assert_eq!(segment.run(1000), [0u8; 0]);
    segment.nodes[0].host_eligibility = HostEligibility::Eligible;
    assert_eq!(segment.run(5000), [1]);
}

#[test]
fn group_follows_the_local_check_and_moves_back_only_with_preempt() {
    for (preempt, expected) in [(false, 2), (true, 1)] {
        let mut segment = Segment::new(3, preempt);
        segment.nodes[0].host_eligibility = HostEligibility::Ineligible;
        assert_eq!(segment.run(700), [2]);
        segment.nodes[0].host_eligibility = HostEligibility::Eligible;
        assert_eq!(segment.run(10_000), [expected]);
        assert_eq!(segment.announced_by, Some(usize::from(expected) - 1));
    }
}

#[test]
fn lossy_node_holds_the_group_only_if_no_other_can() {
    let mut segment = Segment::new(2, true);
    segment.nodes[0].eligibility = Eligibility::Lossy;
    assert_eq!(segment.run(700), [2]);
    segment.nodes[0].side = 1;
    assert_eq!(segment.run(1500), [2], "its timeouts mean nothing");
    segment.nodes[0].side = 0;
    segment.nodes[1].host_eligibility = HostEligibility::Ineligible;
    assert_eq!(segment.run(4500), [1]);
}

#[test]
fn takeover_needs_more_probes_after_a_lost_one() {
    let mut segment = Segment::new(2, false);
    let view = segment.view(1);
    let situation = eligible_node(2, &segment.group, &view);
    let machine = &mut segment.nodes[1].machine;
    for round in "+-+-----+----------".chars() {
        if round == '+' {
            machine.handle_response();
        }
        machine.run_round(situation, machine.due());
        assert!(!machine.is_held());
    }
    machine.run_round(situation, machine.due());
    assert!(machine.is_held());
}

#[test]
fn standby_that_loses_most_probes_leaves_the_group_to_its_holder() {
    let mut segment = Segment::new(2, false);
    let view = segment.view(1);
    let situation = eligible_node(2, &segment.group, &view);
    let machine = &mut segment.nodes[1].machine;
    let mut lost_in_a_row = 0;
    for _ in 0..50 {
        lost_in_a_row += machine.run_round(situation, machine.due()).probes;
        if lost_in_a_row > 15 {
            machine.handle_response();
            lost_in_a_row = 0;
        }
        assert!(!machine.is_held());
    }
}

#[test]
fn next_node_takes_over_soon_after_heartbeats_lose_the_holder() {
    for nodes in [2, 3] {
        let mut segment = Segment::new(nodes, false);
        segment.nodes[0].side = 1;
        assert_eq!(segment.run(60), [1, 2]);
    }
}

#[test]
fn one_holder_remains_after_a_partition_and_announces() {
    // Two nodes cannot know which one was isolated.
    for (nodes, expected) in [(2, 1), (3, 2)] {
        let mut segment = Segment::new(nodes, false);
        segment.nodes[0].side = 1;
        assert_eq!(segment.run(5000), [1, 2]);
        segment.nodes[0].side = 0;
        segment.announced_by = None;
        assert_eq!(segment.run(1200), [expected]);
        assert_eq!(segment.announced_by, Some(usize::from(expected) - 1));
    }
}

#[test]
fn holder_without_agent_yields_before_the_next_node_takes_over() {
    for (nodes, preempt, at_last) in [(2, false, 2), (3, false, 2), (2, true, 1)] {
        let mut segment = Segment::new(nodes, preempt);
        segment.nodes[0].agent_stopped_at = Some(segment.now);
        assert_eq!(segment.run(5000), [1], "a restart has time");
        (0..150).for_each(|_| assert!(segment.run(10).len() <= 1));
        assert_eq!(segment.run(10), [2]);
        segment.nodes[0].agent_stopped_at = None;
        assert_eq!(segment.run(10_000), [at_last]);
    }
}

#[test]
fn holder_without_agent_stays_while_no_other_node_can_serve() {
    let mut segment = Segment::new(3, false);
    segment.nodes[0].agent_stopped_at = Some(segment.now);
    segment.nodes[1].host_eligibility = HostEligibility::Ineligible;
    segment.nodes[2].eligibility = Eligibility::LastResort;
    assert_eq!(segment.run(60_000), [1]);
    segment.nodes[1].host_eligibility = HostEligibility::Eligible;
    assert_eq!(segment.run(1000), [2]);
}

#[test]
fn pending_check_and_flow_sync_release_nothing() {
    let mut segment = Segment::new(2, false);
    segment.nodes[0].host_eligibility = HostEligibility::Pending;
    segment.nodes[0].eligibility = Eligibility::Ineligible;
    assert_eq!(segment.run(5000), [1]);
}

#[test]
fn draining_node_yields_once_and_is_the_last_resort() {
    let mut segment = Segment::new(2, false);
    segment.nodes[0].eligibility = Eligibility::LastResort;
    assert_eq!(segment.run(500), [2]);
    segment.nodes[1].host_eligibility = HostEligibility::Ineligible;
    assert_eq!(segment.run(1000), [1]);
    (0..100).for_each(|_| assert_eq!(segment.run(50), [1]));
}

#[test]
fn last_resort_yields_again_when_its_peer_is_back() {
    let mut segment = Segment::new(2, false);
    segment.nodes[0].eligibility = Eligibility::LastResort;
    assert_eq!(segment.run(500), [2]);
    segment.nodes[1].eligibility = Eligibility::Draining;
    assert_eq!(segment.run(1000), [1]);
    segment.nodes[1].eligibility = Eligibility::Ready;
    assert_eq!(segment.run(1000), [2]);
}

#[test]
fn moved_group_stays_at_its_target() {
    for preempt in [false, true] {
        let mut segment = Segment::new(3, preempt);
        segment.move_to(3);
        assert_eq!(segment.run(50), [3]);
        assert_eq!(segment.run(10_000), [3]);
    }
}

#[test]
fn move_to_a_failing_node_ends_at_the_best_one() {
    let mut segment = Segment::new(3, false);
    segment.nodes[2].host_eligibility = HostEligibility::Ineligible;
    segment.move_to(3);
    assert_eq!(segment.run(5000), [1]);
}

#[test]
fn unlisted_node_releases() {
    let mut segment = Segment::new(2, false);
    let view = segment.view(0);
    let group = FloatingGroup { nodes: vec![NodeId(2)], ..segment.group.clone() };
    let machine = &mut segment.nodes[0].machine;
    machine.run_round(eligible_node(1, &group, &view), segment.now);
    assert!(!machine.is_held());
}
