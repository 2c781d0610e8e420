mod backends;
mod one_active;
mod rollout;
mod witness;

use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::*;
use crate::backend::check_result::CheckResult;
use crate::backend::verdict::{BackendVerdict, ServerState};
use crate::slots::{FULL_SHARE, target};
use crate::state::{
    CommandError, Content, EntrySet, LogIndex, Member, MemberState, MigrationPhase, PoolWeights, PreviousPool,
    RaftMembership, ServingState,
};

const SLOTS: u32 = 256;
const PASS: Duration = Duration::from_millis(100);
const MINUTE: Duration = Duration::from_secs(60);

/// A committed state with its planner, and the reports that its nodes send.
struct World {
    state: ClusterState,
    planner: Planner,
    reports: BTreeMap<NodeId, NodeReport>,
    vips: DesiredHolders,
    times: PoolTimers,
    /// Members that the configuration does not list any more.
    removed: BTreeSet<NodeId>,
    /// Entries of other proposers that are in the log, but not applied.
    unapplied: u64,
    now: Time,
}

impl World {
    fn of(nodes: u8) -> Self {
        let member = |id: NodeId| Member::voter(String::new(), 1, id.0.into(), 1);
        let mut state = ClusterState::genesis(NodeId(1), member(NodeId(1)), SLOTS, Content::default());
        state.members.extend((2..=nodes).map(NodeId).map(|id| (id, member(id))));
        let ranks = target(&state.weights(), SLOTS as usize);
        state.apply(LogIndex(2), &Command::MoveSlots { first: 0, ranks }).unwrap();
        let report = NodeReport { incarnation: 1, ..NodeReport::default() };
        let reports = NodeId::up_to(nodes).map(|id| (id, report.clone())).collect();
        Self {
            state,
            planner: Planner::new(PlannerTimeouts::default()),
            reports,
            vips: DesiredHolders::default(),
            times: PoolTimers::default(),
            removed: BTreeSet::new(),
            unapplied: 0,
            now: Time::ZERO,
        }
    }

    fn settled(nodes: u8) -> Self {
        let mut world = Self::of(nodes);
        world.settle();
        world
    }

    fn command(&mut self, command: &Command) -> Result<(), CommandError> {
        self.state.apply(self.state.index.next(), command)
    }

    fn commit(&mut self, command: &Command) {
        self.command(command).unwrap();
    }

    /// Applies a configuration whose only pool, `web`, has these backends and weights.
    fn set_backends<'a>(&mut self, text: &str, backends: impl IntoIterator<Item = (&'a str, u32)>) {
        let weights = PoolWeights(backends.into_iter().map(|(name, weight)| (name.to_owned(), weight)).collect());
        self.commit(&Command::apply_text(text, None, BTreeMap::from([("web".to_owned(), weights)])));
    }

    fn report(&mut self, node: u8) -> &mut NodeReport {
        self.reports.get_mut(&NodeId(node)).unwrap()
    }

    /// Lets all nodes report old flows on these Maglev entries of `web`.
    fn report_old_flows(&mut self, entries: &EntrySet) {
        for report in self.reports.values_mut() {
            report.entries_with_old_flows.insert("web".to_owned(), entries.clone());
        }
    }

    fn status(&self) -> RaftStatus {
        let index = self.state.index;
        RaftStatus {
            role: Role::Leader,
            term: 1,
            leader: Some(NodeId(1)),
            commit: index,
            applied: index,
            last: LogIndex(index.0 + self.unapplied),
            has_quorum: true,
            ..RaftStatus::default()
        }
    }

    /// Advances time by 100 ms: nodes report, and all proposals are committed.
    fn pass(&mut self) -> Vec<Command> {
        self.pass_as(Role::Leader)
    }

    fn pass_as(&mut self, role: Role) -> Vec<Command> {
        self.now += PASS;
        for (&id, report) in &self.reports {
            self.planner.handle_report(id, report.clone(), self.now);
        }
        let view = PlannerInput {
            state: &self.state,
            status: &RaftStatus { role, ..self.status() },
            strangers: BTreeMap::new(),
            allowed_members: &BTreeSet::new(),
            removed_members: self.removed.clone(),
            vips: &self.vips,
            service_pools: None,
            times: &self.times,
        };
        let plans = self.planner.plan(&view, self.now);
        for (concern, command) in &plans {
            self.commit(command);
            self.planner.finished(*concern);
        }
        plans.into_iter().map(|(_, command)| command).collect()
    }

    /// All reporting nodes have installed the state and have all flows.
    fn catch_up(&mut self) {
        for report in self.reports.values_mut() {
            report.installed = self.state.index;
            report.resynced = self.state.index;
        }
    }

    fn settle(&mut self) {
        self.wait(1000);
    }

    fn wait(&mut self, passes: usize) {
        for _ in 0..passes {
            self.catch_up();
            self.pass();
        }
    }

    /// Runs some passes, in which the planner must propose nothing.
    #[track_caller]
    fn assert_idle(&mut self, passes: u128, reason: &str) {
        for _ in 0..passes {
            assert_eq!(self.pass(), [], "{reason}");
        }
    }

    fn is_on_target(&self) -> bool {
        let target = target(&self.state.weights(), SLOTS as usize);
        self.state.slots.iter().zip(target).all(|(slot, target)| slot.ranks == target && slot.previous == NodeId::NONE)
    }
}

#[test]
fn node_suspected_by_quorum_is_marked_down() {
    let mut world = World::settled(3);
    world.reports.remove(&NodeId(3));
    world.report(1).suspects.insert(NodeId(3));
    world.assert_idle(300, "one of two nodes is no quorum");
    world.report(2).suspects.insert(NodeId(3));
    let rounds = (0..300).position(|_| world.pass().contains(&Command::NodeDown { id: NodeId(3), incarnation: 1 }));
    assert_eq!(rounds, Some(100));
    assert!(world.state.slots.iter().all(|slot| !slot.ranks.contains(&NodeId(3))));
    world.settle();
    assert!(world.is_on_target());
}

#[test]
fn member_that_the_configuration_does_not_list_is_removed() {
    let mut world = World::settled(3);
    world.removed.insert(NodeId(3));
    assert_eq!((0..50).position(|_| world.pass().contains(&Command::Leave(NodeId(3)))), Some(20), "x 100 ms");
    world.settle();
    assert_eq!(world.state.members.keys().copied().collect::<Vec<_>>(), [1, 2].map(NodeId));
    world.removed.insert(NodeId(2));
    world.state.members.get_mut(&NodeId(1)).unwrap().membership = None;
    for _ in 0..50 {
        assert!(!world.pass().contains(&Command::Leave(NodeId(2))), "the last voter was removed");
    }
}

#[test]
fn short_suspicion_changes_nothing() {
    let mut world = World::settled(3);
    for _ in 0..20 {
        for suspect in [true, false] {
            for id in [1, 2] {
                world.report(id).suspects = if suspect { [NodeId(3)].into() } else { BTreeSet::new() };
            }
            world.assert_idle(90, "no suspicion lasts for 10 s");
        }
    }
}

#[test]
fn returning_node_gets_slots_only_with_their_flows() {
    let mut world = World::settled(3);
    world.commit(&Command::NodeDown { id: NodeId(3), incarnation: 1 });
    world.reports.remove(&NodeId(3));
    world.settle();
    world.reports.insert(NodeId(3), NodeReport { incarnation: 5, ..NodeReport::default() });
    for _ in 0..300 {
        let others = world.state.index;
        for id in [1, 2] {
            let report = world.report(id);
            report.installed = others;
            report.resynced = others;
        }
        world.pass();
        assert!(
            world.state.slots.iter().all(|slot| !slot.ranks[..2].contains(&NodeId(3))),
            "it does not have their flows yet"
        );
    }
    assert_eq!(world.state.members[&NodeId(3)].state(), MemberState::Syncing);
    assert!(world.state.slots.iter().all(|slot| slot.ranks[2] == NodeId(3)), "it receives copies of the flows");
    world.settle();
    assert_eq!(world.state.members[&NodeId(3)].state(), MemberState::Up);
    assert!(world.is_on_target());
}

#[test]
fn returning_node_serves_only_with_the_pool_overrides_of_its_peers() {
    let mut world = World::of(2);
    let previous = PreviousPool { pool: "web".into(), has_override: false, was_scheduled: false, since: LogIndex(1) };
    world.state.previous_pools = BTreeMap::from([("web".to_owned(), previous)]).into();
    world.settle();
    let override_pools = |world: &mut World, id| world.report(id).overridden.insert("web".into(), false);
    override_pools(&mut world, 1);
    world.report(2).incarnation = 2;
    world.settle();
    assert_eq!(world.state.members[&NodeId(2)].serving_state, ServingState::Syncing);
    override_pools(&mut world, 2);
    world.settle();
    assert!(world.state.is_up(NodeId(2)) && world.is_on_target());
}

#[test]
fn owner_keeps_slot_until_next_owner_has_the_flows() {
    let mut world = World::settled(8);
    world.commit(&Command::Drain(NodeId(4)));
    for _ in 0..2000 {
        let before = world.state.slots.clone();
        let resynced: BTreeMap<NodeId, LogIndex> =
            world.reports.iter().map(|(&id, report)| (id, report.resynced)).collect();
        world.pass();
        for (old, new) in before.iter().zip(&world.state.slots) {
            for &id in new.ranks[..2].iter().filter(|&id| !old.ranks[..2].contains(id)) {
                assert!(old.ranks.contains(&id) && resynced[&id] >= old.since);
            }
        }
        if (world.now - Time::ZERO).as_millis().is_multiple_of(700) {
            world.catch_up();
        }
    }
    assert!(world.state.slots.iter().all(|slot| !slot.ranks.contains(&NodeId(4))));
    world.settle();
    assert!(world.is_on_target());
}

#[test]
fn node_without_agent_loses_its_slots_until_agent_is_back() {
    let mut world = World::settled(3);
    world.report(1).unreachable_agents.insert(NodeId(3));
    world.report(2).unreachable_agents.insert(NodeId(3));
    let ticks = PlannerTimeouts::default().agent_down.as_millis() / 100;
    world.assert_idle(ticks, "the agent may only be restarting");
    world.settle();
    assert!(world.state.slots.iter().all(|slot| slot.ranks[0] != NodeId(3) && slot.ranks[1] != NodeId(3)));
    assert_eq!(world.state.members[&NodeId(3)].state(), MemberState::Up, "it still forwards packets");
    world.report(1).unreachable_agents.clear();
    world.report(2).unreachable_agents.clear();
    world.settle();
    assert!(world.is_on_target());
}

#[test]
fn previous_owner_is_cleared_after_new_flows_expired() {
    for (new_flows, asked_for) in [(Duration::ZERO, PlannerTimeouts::default().forwarding), (MINUTE, MINUTE)] {
        let mut world = World::of(3);
        world.times.new_flows = new_flows;
        world.settle();
        for slot in &mut world.state.slots {
            slot.previous = slot.ranks[1];
        }
        world.assert_idle(asked_for.as_millis() / 100, "only the previous owners may know some flows");
        assert!(matches!(world.pass()[..], [Command::ClearPreviousOwners { .. }]));
        assert!(world.state.slots.iter().all(|slot| slot.previous == NodeId::NONE));
    }
}

#[test]
fn previous_owner_without_agent_stays_until_it_has_sent_its_flows() {
    let mut world = World::of(3);
    world.times.new_flows = Duration::ZERO;
    world.settle();
    for slot in world.state.slots.iter_mut().filter(|slot| slot.ranks[0] != NodeId(3)) {
        slot.previous = slot.ranks[1];
    }
    for id in [1, 2] {
        world.report(id).unreachable_agents.insert(NodeId(3));
    }
    let passes = PlannerTimeouts::default().forwarding.as_millis() / 100;
    let previous_owners_after = |world: &mut World, passes| {
        (0..passes).for_each(|_| drop(world.pass()));
        world.state.slots.iter().map(|slot| slot.previous.0).collect::<BTreeSet<_>>()
    };
    assert_eq!(previous_owners_after(&mut world, 2 * passes), [0, 3].into());

    for report in world.reports.values_mut() {
        report.unreachable_agents.clear();
    }
    assert_eq!(previous_owners_after(&mut world, passes - 1), [0, 3].into(), "its agent must send its flows first");
    assert_eq!(previous_owners_after(&mut world, 2), [0].into());
}

#[test]
fn pool_step_waits_until_all_nodes_installed_the_last() {
    let mut world = World::settled(3);
    world.set_backends("a", [("one", 1)]);
    world.set_backends("b", [("two", 1)]);
    let phase = |world: &World| world.state.pools["web"].phase();
    let lag = |world: &mut World| {
        for id in [1, 2] {
            world.report(id).installed = world.state.index;
        }
        world.assert_idle(50, "node 3 has not installed the last step");
    };
    lag(&mut world);
    assert_eq!(phase(&world), MigrationPhase::Announced);
    world.wait(1);
    assert_eq!(phase(&world), MigrationPhase::Switched);
    lag(&mut world);
    world.catch_up();
    world.assert_idle(50, "no node has reported its old flows");
    world.report_old_flows(&EntrySet::default());
    world.report(2).entries_with_old_flows.insert("web".to_owned(), [5].into_iter().collect());
    world.assert_idle(100, "a migration ends partially only after a while");
    world.wait(300);
    assert_eq!(phase(&world), MigrationPhase::Switched);
    let entries = world.state.pools["web"].maglev_entries(|name| u16::from(name == "two"));
    assert_eq!((0..entries.len()).filter(|&entry| entries[entry].is_migrating()).collect::<Vec<_>>(), [5]);
    world.report(2).entries_with_old_flows.insert("web".to_owned(), EntrySet::default());
    world.pass();
    assert_eq!(phase(&world), MigrationPhase::Agreed);
    lag(&mut world);
    world.wait(1);
    assert_eq!(phase(&world), MigrationPhase::Settled);
}

#[test]
fn lost_disk_is_replaced_and_unknown_node_is_not_added() {
    let world = World::settled(3);
    let address = "192.0.2.2:4201".to_owned();
    let candidate = JoinCandidate { disk: 77, incarnation: 1, address, weight: 1, witness: false, tick: 0 };
    let next_command = |state: &ClusterState, id: NodeId, welcome: &[NodeId]| {
        let mut status = world.status();
        let welcome = welcome.iter().copied().collect();
        status.peers = vec![crate::raft_status::Peer { id, votes: false, matched: Some(status.last), is_heard: true }];
        let view = PlannerInput {
            state,
            status: &status,
            strangers: BTreeMap::from([(id, &candidate)]),
            allowed_members: &welcome,
            removed_members: BTreeSet::new(),
            vips: &world.vips,
            service_pools: None,
            times: &world.times,
        };
        voters::Voters::default().step(&view, Time::ZERO, Duration::ZERO)
    };
    let mut state = world.state.clone();
    assert_eq!(next_command(&state, NodeId(9), &[]), None);
    assert!(matches!(next_command(&state, NodeId(9), &[NodeId(9)]), Some(Command::Join { id: NodeId(9), .. })));
    for expected in ["RemoveDisk", "Join", "Promote"] {
        let command = next_command(&state, NodeId(2), &[]).unwrap();
        assert!(format!("{command:?}").starts_with(expected), "{command:?}");
        state.apply(state.index.next(), &command).unwrap();
    }
    assert_eq!(state.members[&NodeId(2)].membership, Some(RaftMembership { disk: candidate.disk, votes: true }));
}

#[test]
fn old_reports_are_ignored() {
    let mut world = World::settled(3);
    world.report(1).suspects.insert(NodeId(3));
    world.report(2).suspects.insert(NodeId(3));
    world.pass();
    world.reports.clear();
    world.assert_idle(300, "the reports expire before node 3 is down");
}

#[test]
fn node_is_drained_when_it_owns_and_holds_nothing() {
    let mut world = World::settled(3);
    world.commit(&Command::Drain(NodeId(3)));
    world.settle();
    assert!(world.state.owns_nothing(NodeId(3)));
    assert_eq!(world.state.members[&NodeId(3)].state(), MemberState::Draining, "it still holds VIPs");
    world.report(3).has_withdrawn = true;
    assert!(world.pass().is_empty(), "it may have lost them only for a moment");
    world.settle();
    assert_eq!(world.state.members[&NodeId(3)].state(), MemberState::Drained);
    assert!(world.state.slots.iter().all(|slot| slot.previous != NodeId(3)));
    world.settle();
    assert!(world.pass().is_empty());
    world.report(3).has_withdrawn = false;
    assert!(world.pass().is_empty(), "its new agent does not know of the drain yet");
    world.report(3).serves_while_draining = true;
    assert_eq!(world.pass(), [Command::ResumeDrain(NodeId(3))]);
    assert_eq!(world.state.members[&NodeId(3)].state(), MemberState::Draining, "it is the last resort");
    world.commit(&Command::Undrain(NodeId(3)));
    world.settle();
    assert!(world.is_on_target() && world.state.members[&NodeId(3)].state() == MemberState::Up);
}

#[test]
fn vip_plan_waits_for_joining_nodes_and_changes_only_with_weights_or_pins() {
    const VIP: &str = "192.0.2.1";
    let mut world = World::settled(3);
    world.vips.weights = NodeId::up_to(4).map(|id| (id, 1)).collect();
    world.vips.initial.insert(VIP.to_owned(), [4, 2, 3, 1].map(NodeId).to_vec());
    world.assert_idle(100, "node 4 may join yet");
    world.pass();
    assert_eq!(world.state.vips[VIP], [2, 3, 1].map(NodeId));

    world.vips.initial.insert(VIP.to_owned(), [1, 2, 3].map(NodeId).to_vec());
    assert_eq!(world.pass(), []);
    world.vips.weights.insert(NodeId(1), 2);
    world.pass();
    assert_eq!(world.state.vips[VIP], [1, 2, 3].map(NodeId));

    world.vips.initial.insert(VIP.to_owned(), [3, 1, 2].map(NodeId).to_vec());
    world.vips.pinned.insert(VIP.to_owned());
    world.pass();
    assert_eq!(world.state.vips[VIP], [3, 1, 2].map(NodeId));
    assert_eq!(world.pass(), []);
}

/// Returns the number of slots that each node is primary of.
fn shares(world: &World) -> Vec<usize> {
    let count = |id: NodeId| world.state.slots.iter().filter(|slot| slot.ranks[0] == id).count();
    world.state.members.keys().copied().map(count).collect()
}

#[test]
fn slot_share_follows_health_unless_all_are_unhealthy() {
    let mut world = World::settled(3);
    let even = shares(&world);
    for share in [3, 2, 1] {
        world.report(3).share = share;
        world.settle();
        let now = shares(&world);
        let of = world.state.slots.len();
        let expected = of * usize::from(share) / (8 + usize::from(share));
        assert!(now[2].abs_diff(expected) <= of / 50 && now[0].abs_diff(now[1]) <= of / 50, "{share}: {now:?}");
    }
    // The node asks to lose its slots: by its own report or, if its disk delays that, by its heartbeats.
    world.report(3).share = 0;
    world.settle();
    assert_eq!(shares(&world)[2], 0);
    world.report(3).share = 4;
    world.report(1).unhealthy_peers.insert(NodeId(3));
    world.report(2).unhealthy_peers.insert(NodeId(3));
    world.settle();
    assert_eq!(shares(&world)[2], 0);
    assert!(world.state.slots.iter().all(|slot| slot.ranks[1] != NodeId(3)), "it is not secondary of any slot either");
    world.report(1).unhealthy_peers.clear();
    world.report(2).unhealthy_peers.clear();
    world.settle();
    assert_eq!(shares(&world), even, "same shares as at first");
    // All nodes are unhealthy: then health makes no difference.
    world.reports.values_mut().for_each(|report| report.share = 0);
    world.settle();
    assert_eq!(shares(&world), even);
}

#[test]
fn each_step_of_a_new_heartbeat_key_waits_for_all_nodes() {
    let mut world = World::settled(3);
    world.commit(&Command::RotateKeys { salt: 7, ca: None });
    let salts = |world: &World| world.state.heartbeat_keys.seeds().map(|seed| seed.salt).collect::<Vec<_>>();
    for accepted in [vec![0, 7], vec![7, 0], vec![7]] {
        assert_eq!(salts(&world), accepted);
        world.catch_up();
        world.report(3).installed = LogIndex(1);
        (0..9).for_each(|_| assert!(world.pass().is_empty(), "node 3 has not installed {accepted:?}"));
        world.catch_up();
        assert_eq!(world.pass().len(), usize::from(accepted.len() > 1));
    }
}

#[test]
fn each_step_of_a_new_ca_waits_for_all_members() {
    use crate::access::KeyHash;
    use crate::state::{CaStep, KeySeed, NewCa};

    let mut world = World::settled(3);
    let key = KeyHash([1; 32]);
    let rotate = Command::RotateKeys { salt: 7, ca: Some(NewCa { certificate: String::new(), key }) };
    world.commit(&rotate);
    for step in [CaStep::TrustNew, CaStep::SignWithNew, CaStep::Renew, CaStep::DistrustOld] {
        let restart = world.command(&rotate);
        assert_eq!(restart.is_ok(), step == CaStep::TrustNew, "a new rotation during {step:?}");
        let rotation = world.state.ca_rotation.clone().unwrap();
        assert_eq!(rotation.step, step);
        world.catch_up();
        for node in NodeId::up_to(3) {
            assert!(world.pass().is_empty(), "node {node} has not taken {step:?}");
            world.reports.get_mut(&node).unwrap().ca_step = rotation.since;
        }
        assert_eq!(world.pass().len(), 1);
    }
    assert_eq!(world.state.ca_rotation, None);
    assert_eq!(world.state.heartbeat_keys.next, Some(KeySeed { salt: 7, ca: Some(key) }));
}

#[test]
fn members_have_the_names_that_they_report() {
    let mut world = World::settled(2);
    for (reported, name) in [("lb2", "lb2"), ("", "lb2"), ("l b", "lb2"), ("n2", "n2")] {
        reported.clone_into(&mut world.report(2).name);
        world.pass();
        assert_eq!((world.state.name(NodeId(1)), world.state.name(NodeId(2))), ("n1".to_owned(), name.to_owned()));
    }
    assert!(world.state.names.is_empty());
}

/// Returns a map whose only key is the pool `web`.
fn for_web<T>(value: T) -> BTreeMap<String, T> {
    [("web".to_owned(), value)].into()
}

/// Returns the same report for each of these backends, which are given by pool.
fn reports(backends: BTreeMap<String, BTreeSet<String>>, report: BackendReport) -> BackendReports {
    backends.into_iter().map(|(pool, names)| (pool, names.into_iter().map(|name| (name, report)).collect())).collect()
}

fn failing(backends: BTreeMap<String, BTreeSet<String>>) -> BackendReports {
    let verdict = Some(BackendVerdict::NotReady(ServerState::Unhealthy));
    reports(backends, BackendReport { result: CheckResult::Unhealthy, verdict, is_removed: false })
}
