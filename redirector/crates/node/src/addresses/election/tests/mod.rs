use std::net::Ipv4Addr;

use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::*;

const ME: NodeId = NodeId(2);
const VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));
const START: Time = Time::from_secs(1000);

fn nodes(ids: impl IntoIterator<Item = u8>) -> NodeSet {
    let mut set = NodeSet::default();
    ids.into_iter().for_each(|id| set.set(id, true));
    set
}

/// View of node 2 in a cluster of three: its alive nodes, and those that node 3 reports.
fn view(alive: &[u8], seen_by_3: &[u8]) -> ClusterLiveness {
    ClusterLiveness {
        members: [1, 2, 3].map(NodeId).into(),
        alive: nodes(alive.iter().copied()),
        peers: [(NodeId(3), nodes(seen_by_3.iter().copied()))].into(),
        eligibility: Eligibility::Ready,
        ..ClusterLiveness::default()
    }
}

fn all_alive() -> ClusterLiveness {
    view(&[1, 2, 3], &[1, 2, 3])
}

fn plan_with(ranks: &[u8]) -> HolderPlan {
    [(VIP, ranks.iter().copied().map(NodeId).collect())].into()
}

/// Events of the table, for a VIP with the ranks 1, 2, 3.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Event {
    /// All nodes see each other.
    AllIn,
    /// Nodes 2 and 3 suspect node 1.
    Suspect,
    /// Only node 2 suspects node 1.
    SuspectToMe,
    /// Node 1 is alive and drains.
    PeerIneligible,
    /// This node sees no other node.
    Alone,
    /// This node drains; all nodes see each other.
    Drain,
    /// This node is unhealthy; all nodes see each other.
    Ineligible,
    /// Another node answers a probe.
    Response,
    /// The timer expires.
    Due,
}

/// States without their times and counters, which have their own tests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Named {
    Off,
    Standby,
    Probing,
    Asked,
    Contested,
    Held,
    TemporaryHolder,
    YieldAsked,
}
use Named::*;

const STATES: [Named; 8] = [Off, Standby, Probing, Asked, Contested, Held, TemporaryHolder, YieldAsked];

fn named(state: VipState) -> Named {
    match state {
        VipState::Off => Off,
        VipState::Standby => Standby,
        VipState::Probing { left: 0, .. } => Asked,
        VipState::Probing { .. } => Probing,
        VipState::Contested { .. } => Contested,
        VipState::Held => Held,
        VipState::TemporaryHolder { left: 3, .. } => TemporaryHolder,
        VipState::TemporaryHolder { .. } => YieldAsked,
    }
}

fn state(name: Named, at: Time) -> VipState {
    match name {
        Off => VipState::Off,
        Standby => VipState::Standby,
        Probing => VipState::Probing { left: 2, due: at },
        Asked => VipState::Probing { left: 0, due: at },
        Contested => VipState::Contested { turn: ShouldHold::Mine, due: at },
        Held => VipState::Held,
        TemporaryHolder => VipState::TemporaryHolder { left: 3, due: at },
        YieldAsked => VipState::TemporaryHolder { left: 0, due: at },
    }
}

/// Next state and initials of the actions for each event, in the order of [`STATES`]. All nodes saw each other before.
const TABLE: [(Event, [(Named, &str); 8]); 9] = [
    (
        Event::AllIn,
        [
            (Standby, ""),
            (Standby, ""),
            (Standby, ""),
            (Standby, ""),
            (Standby, ""),
            (TemporaryHolder, ""),
            (TemporaryHolder, ""),
            (YieldAsked, ""),
        ],
    ),
    (
        Event::Suspect,
        [(Probing, "P"), (Held, "HA"), (Probing, ""), (Asked, ""), (Held, "HA"), (Held, "A"), (Held, "A"), (Held, "A")],
    ),
    (
        Event::SuspectToMe,
        [
            (Standby, ""),
            (Standby, ""),
            (Standby, ""),
            (Standby, ""),
            (Standby, ""),
            (TemporaryHolder, ""),
            (TemporaryHolder, "A"),
            (YieldAsked, "A"),
        ],
    ),
    (
        Event::PeerIneligible,
        [(Probing, "P"), (Held, "HA"), (Probing, ""), (Asked, ""), (Held, "HA"), (Held, "A"), (Held, "A"), (Held, "A")],
    ),
    (
        Event::Alone,
        [
            (Probing, "P"),
            (Probing, "P"),
            (Probing, ""),
            (Asked, ""),
            (Probing, "P"),
            (Held, "A"),
            (Held, "A"),
            (Held, "A"),
        ],
    ),
    (
        Event::Drain,
        [(Off, ""), (Off, ""), (Off, ""), (Off, ""), (Off, ""), (YieldAsked, "P"), (YieldAsked, "P"), (YieldAsked, "")],
    ),
    (Event::Ineligible, [(Off, ""), (Off, ""), (Off, ""), (Off, ""), (Off, ""), (Off, "R"), (Off, "R"), (Off, "R")]),
    (
        Event::Response,
        [
            (Off, ""),
            (Standby, ""),
            (Contested, ""),
            (Contested, ""),
            (Contested, ""),
            (Held, ""),
            (TemporaryHolder, ""),
            (Standby, "R"),
        ],
    ),
    // All nodes see each other, so a node that waits for the VIP probes again.
    (
        Event::Due,
        [
            (Off, ""),
            (Standby, ""),
            (Probing, "P"),
            (Held, "HA"),
            (Probing, "P"),
            (Held, ""),
            (YieldAsked, "P"),
            (TemporaryHolder, "A"),
        ],
    ),
];

fn initials(actions: &[VipAction]) -> String {
    let initial = |action: &VipAction| match action {
        VipAction::Hold(_) => 'H',
        VipAction::Release(_) => 'R',
        VipAction::Probe(_) => 'P',
        VipAction::Announce(_) => 'A',
        VipAction::Evict(_) => 'E',
    };
    actions.iter().map(initial).collect()
}

/// Returns the state machine of node 2, which has seen all nodes alive. Its timer, if it has one, expires at [`START`].
fn machine(ranks: &[u8], name: Named) -> VipStateMachine {
    let mut machine = VipStateMachine::new(ME, &plan_with(ranks), &BTreeSet::new());
    machine.view = all_alive();
    machine.vips.get_mut(&VIP).unwrap().1 = state(name, START);
    machine
}

#[test]
fn state_machine_matches_the_table() {
    for (event, expected) in TABLE {
        for (before, (after, actions)) in STATES.into_iter().zip(expected) {
            let mut machine = machine(&[1, 2, 3], before);
            let with_eligibility = |eligibility| ClusterLiveness { eligibility, ..all_alive() };
            let done = match event {
                Event::AllIn => machine.handle_view(all_alive(), START),
                Event::Suspect => machine.handle_view(view(&[2, 3], &[2, 3]), START),
                Event::SuspectToMe => machine.handle_view(view(&[2, 3], &[1, 2, 3]), START),
                Event::PeerIneligible => {
                    machine.handle_view(ClusterLiveness { ineligible: nodes([1]), ..all_alive() }, START)
                }
                Event::Alone => machine.handle_view(view(&[2], &[1, 2, 3]), START),
                Event::Drain => machine.handle_view(with_eligibility(Eligibility::Draining), START),
                Event::Ineligible => machine.handle_view(with_eligibility(Eligibility::Ineligible), START),
                Event::Response => machine.handle_response(VIP, START),
                Event::Due => machine.handle_time(START),
            };
            let found = (named(machine.vips[&VIP].1), initials(&done));
            assert_eq!(found, (after, actions.to_owned()), "{before:?} on {event:?}");
        }
    }
}

/// Advances the time to the next timer.
fn wait(machine: &mut VipStateMachine, now: &mut Time) -> String {
    *now = machine.due().expect("a timer is running");
    initials(&machine.handle_time(*now))
}

#[test]
fn without_quorum_a_node_holds_the_vip_after_three_unanswered_probes() {
    let mut now = START;
    let mut machine = machine(&[1, 2, 3], Standby);
    assert_eq!(initials(&machine.handle_view(view(&[2], &[]), now)), "P");
    assert_eq!([(); 3].map(|()| wait(&mut machine, &mut now)), ["P", "P", "HA"]);
    assert_eq!(now - START, 3 * PROBE_TIMEOUT);
}

#[test]
fn better_ranked_node_takes_the_vip_back_after_hold_down() {
    let mut now = START;
    let mut machine = VipStateMachine::new(ME, &plan_with(&[2, 1, 3]), &BTreeSet::new());
    assert_eq!(initials(&machine.handle_view(all_alive(), now)), "P");
    machine.handle_response(VIP, now);
    assert_eq!(wait(&mut machine, &mut now), "HA");
    assert_eq!(now - START, HOLD_DOWN);
}

#[test]
fn new_quorum_does_not_shorten_the_hold_down() {
    let mut now = START;
    let mut machine = VipStateMachine::new(ME, &plan_with(&[2, 1, 3]), &BTreeSet::new());
    assert_eq!(initials(&machine.handle_view(view(&[2], &[]), now)), "P");
    machine.handle_response(VIP, now);
    assert_eq!(initials(&machine.handle_view(all_alive(), now)), "");
    assert_eq!(wait(&mut machine, &mut now), "P", "it was contested while there was no quorum");
    machine.handle_response(VIP, now);
    assert_eq!(wait(&mut machine, &mut now), "HA");
    assert!(now - START >= HOLD_DOWN);
}

#[test]
fn holder_of_a_new_plan_waits_for_the_hold_down() {
    let mut now = START;
    let mut machine = machine(&[1, 2, 3], Standby);
    assert_eq!(initials(&machine.handle_plan(&plan_with(&[2, 1, 3]), now)), "P");
    machine.handle_response(VIP, now);
    assert_eq!(wait(&mut machine, &mut now), "HA");
    assert_eq!(now - START, HOLD_DOWN);
}

#[test]
fn holder_keeps_the_vip_until_the_better_ranked_node_answers() {
    let mut now = START;
    let mut machine = machine(&[1, 2, 3], Held);
    machine.handle_view(all_alive(), now);
    assert_eq!(wait(&mut machine, &mut now), "P");
    assert_eq!(now - START, 2 * HOLD_DOWN);
    assert_eq!([(); 3].map(|()| wait(&mut machine, &mut now)), ["P", "P", "A"]);
    assert!(machine.vips[&VIP].1.holds(), "no node answers");
    assert_eq!(wait(&mut machine, &mut now), "AP");
    assert_eq!(initials(&machine.handle_response(VIP, now)), "A");
    assert_eq!(wait(&mut machine, &mut now), "P");
    assert_eq!(initials(&machine.handle_response(VIP, now)), "R");
}

#[test]
fn draining_node_releases_the_vip_on_response_or_timeout() {
    let drained = ClusterLiveness { eligibility: Eligibility::Draining, ..all_alive() };
    let mut machine = machine(&[1, 2, 3], Held);
    assert_eq!(initials(&machine.handle_view(drained.clone(), START)), "P");
    assert_eq!(initials(&machine.handle_response(VIP, START)), "R");

    let mut machine = self::machine(&[1, 2, 3], Held);
    let mut now = START;
    machine.handle_view(drained, now);
    let last = std::iter::from_fn(|| machine.due().map(|_| wait(&mut machine, &mut now))).last();
    assert_eq!(last.as_deref(), Some("R"));
    assert!(now - START >= HOLD_DOWN && now - START < 2 * HOLD_DOWN);
}

#[test]
fn holder_announces_again_when_a_node_returns() {
    let mut machine = machine(&[1, 2, 3], Held);
    machine.handle_view(view(&[2], &[]), START);
    assert_eq!(initials(&machine.handle_view(view(&[2, 3], &[2, 3]), START)), "A");
}

#[test]
fn new_plan_moves_its_vips_and_releases_the_others() {
    let mut machine = machine(&[1, 2, 3], Held);
    machine.handle_view(view(&[2, 3], &[2, 3]), START);
    let other = IpAddr::from([192, 0, 2, 2]);
    let plan = HolderPlan::from([(VIP, vec![NodeId(3), ME]), (other, vec![ME])]);
    assert_eq!(initials(&machine.handle_plan(&plan, START)), "P");
    assert_eq!(machine.states().map(|(_, state)| named(state)).collect::<Vec<_>>(), [TemporaryHolder, Probing]);
    assert_eq!(initials(&machine.handle_plan(&HolderPlan::new(), START)), "R");
}

#[test]
fn only_nodes_that_can_act_keep_this_one_from_holding() {
    use Eligibility::{Draining, LastResort, Ready};
    let all = &[1, 2, 3][..];
    // Node 3 always reports that all nodes are alive.
    for (label, ranks, alive, without_agent, eligibility, expected) in [
        ("the frozen view of node 3 has no vote", &[1, 2, 3][..], &[2, 3][..], Some(3), Ready, Probing),
        ("node 3 cannot take over", &[1, 3, 2], &[2, 3], Some(3), Ready, Probing),
        ("node 1 may still hold it", &[1, 2, 3], all, Some(1), Ready, Probing),
        ("the holder is well", &[1, 3, 2], all, Some(3), Ready, Standby),
        ("drained, and alone", &[1, 3], &[2], None, LastResort, Probing),
        ("drained, and the last agent", &[1, 3], &[2, 3], Some(3), LastResort, Probing),
        ("drained, and node 3 is well", &[1, 3], &[2, 3], None, LastResort, Off),
        ("removed, and alone", &[1, 3], &[2], None, Draining, Off),
    ] {
        let mut machine = machine(ranks, Standby);
        let view = ClusterLiveness { without_agent: nodes(without_agent), eligibility, ..view(alive, all) };
        machine.handle_view(view, START);
        assert_eq!(named(machine.vips[&VIP].1), expected, "{label}");
    }
}

/// Node 4 may still answer for the VIP, but clients have the address of node 1.
/// Node 1 has failed, and node 2 has no agent.
#[test]
fn peer_that_waits_for_a_node_without_an_agent_is_passed_over() {
    for (seen_by_3, expected) in [(&[2, 3, 4, 5][..], ShouldHold::Other), (&[3, 4, 5], ShouldHold::Mine)] {
        let view = ClusterLiveness {
            members: NodeId::up_to(5).collect(),
            alive: nodes(2..=5),
            peers: [(NodeId(3), nodes(seen_by_3.iter().copied())), (NodeId(5), nodes(2..=5))].into(),
            without_agent: nodes([2]),
            ..all_alive()
        };
        assert_eq!(should_hold(&view, NodeId(4), &[1, 2, 3, 4, 5].map(NodeId)), expected);
    }
}

#[test]
fn failed_holder_is_replaced_although_a_node_without_an_agent_answers() {
    let mut machine = machine(&[1, 4, 2, 3, 5], Standby);
    let alive = nodes(2..=5);
    let view = ClusterLiveness {
        members: NodeId::up_to(5).collect(),
        alive,
        peers: [(NodeId(3), alive), (NodeId(4), alive), (NodeId(5), alive)].into(),
        without_agent: nodes([4]),
        ..view(&[], &[])
    };
    assert_eq!(initials(&machine.handle_view(view, START)), "HA");
}

/// Nodes 1, 3 and 5 are dead. Node 4 answers for the VIP, but clients have the address of node 1.
#[test]
fn failed_holder_is_replaced_without_a_quorum_if_a_node_without_an_agent_may_answer() {
    for (alive, without_agent, expected) in [(&[2, 4][..], Some(4), "HA"), (&[2], Some(4), "HA"), (&[2, 4], None, "")] {
        let mut machine = machine(&[1, 2, 4, 3, 5], Standby);
        let alive = nodes(alive.iter().copied());
        let view = ClusterLiveness {
            members: NodeId::up_to(5).collect(),
            alive,
            peers: [(NodeId(4), alive)].into(),
            without_agent: nodes(without_agent),
            ..view(&[], &[])
        };
        assert_eq!(initials(&machine.handle_view(view, START)), "P");
        assert_eq!(initials(&machine.handle_response(VIP, START)), expected, "{alive:?}, {without_agent:?}");
    }
}

/// Node 1 is dead, and node 3 has taken the VIP over.
#[test]
fn new_holder_keeps_the_vip_if_its_agent_stalls_after_it_has_announced() {
    let soon = Duration::from_millis(300);
    for (is_heard, stalls_after, expected) in [(false, soon, "HA"), (true, soon, ""), (false, TAKEOVER_TIME, "")] {
        let mut machine = machine(&[1, 3, 2], Standby);
        machine.handle_view(all_alive(), START);
        assert_eq!(initials(&machine.handle_view(view(&[2, 3], &[2, 3]), START)), "");
        if is_heard {
            machine.note_announcement(VIP);
        }

        let now = START + stalls_after;
        let stalled = ClusterLiveness { without_agent: nodes([3]), ..view(&[2, 3], &[2, 3]) };
        assert_eq!(initials(&machine.handle_view(stalled, now)), "P");
        assert_eq!(initials(&machine.handle_response(VIP, now)), expected, "after {stalls_after:?}");
    }
}

#[test]
fn holder_announces_again_whenever_another_may_have() {
    let mut machine = machine(&[2, 1, 3], Held);
    machine.handle_view(view(&[1, 2, 3], &[1, 3]), START);
    assert_eq!(initials(&machine.handle_view(all_alive(), START)), "A", "it was suspected");
    assert_eq!(initials(&machine.handle_view(all_alive(), START)), "", "nothing has changed");
    let claims = [START, START, START + HOLD_DOWN].map(|at| initials(&machine.handle_response(VIP, at)));
    assert_eq!(claims, ["A", "", "A"], "another node announces it");
}

#[test]
fn first_successor_holds_temporarily_until_the_holder_answers() {
    let mut now = START;
    let mut machine = machine(&[1, 2, 3], Standby);
    assert_eq!(machine.watched(), [VIP].into());
    assert_eq!(initials(&machine.handle_unreachable_vip(VIP, now)), "HA");
    assert_eq!([(); 5].map(|()| wait(&mut machine, &mut now)), ["AP", "P", "P", "", "AP"]);
    assert_eq!(initials(&machine.handle_response(VIP, now)), "A", "the holder may have heard only the probe");
    assert_eq!(initials(&machine.handle_response(VIP, now)), "", "it announces the VIP too");
    assert_eq!(wait(&mut machine, &mut now), "P");
    assert_eq!(initials(&machine.handle_response(VIP, now)), "R");
    machine.handle_plan(&plan_with(&[1, 3, 2]), now);
    assert_eq!(machine.watched(), [].into());
}

#[test]
fn node_that_is_cut_off_from_the_holder_does_not_watch_it() {
    let mut machine = machine(&[1, 2, 3], Standby);
    machine.handle_plan(&plan_with(&[1, 3, 2]), START);
    machine.handle_view(view(&[2, 3], &[1, 2, 3]), START);
    assert_eq!(machine.watched(), [].into(), "only this node suspects it");
    machine.handle_view(view(&[2, 3], &[2, 3]), START);
    assert_eq!(machine.watched(), [VIP].into(), "the majority suspects it, so node 3 is the holder");
}

#[test]
fn second_successor_watches_if_the_first_is_cut_off_from_the_holder() {
    let mut machine = machine(&[1, 2, 3], Standby);
    machine.handle_plan(&plan_with(&[1, 3, 2]), START);
    assert_eq!(machine.inherited_watches(&view(&[1, 2], &[1, 2, 3])), [VIP].into(), "the first successor is dead");
    assert_eq!(machine.inherited_watches(&view(&[1, 2, 3], &[2, 3])), [].into(), "the holder may be dead");
    machine.handle_view(view(&[1, 2, 3], &[2, 3]), START);
    assert_eq!(machine.watched(), [VIP].into());
}

/// A host outside the cluster may have the new VIP.
#[test]
fn new_vip_is_probed_for_at_a_failover_unless_a_peer_has_announced_it() {
    for (is_announced, expected) in [(false, "P"), (true, "HA")] {
        let mut machine = VipStateMachine::new(ME, &HolderPlan::new(), &BTreeSet::new());
        machine.handle_view(all_alive(), START);
        machine.handle_plan(&plan_with(&[1, 2, 3]), START);
        if is_announced {
            machine.handle_response(VIP, START);
        }
        assert_eq!(initials(&machine.handle_view(view(&[2, 3], &[2, 3]), START)), expected);
    }
}
