use proptest::prelude::*;
use redirector_config::ConfigVersion;
use redirector_types::node::NodeId;

use super::*;
use crate::backend::catalog::{AdminState, BackendName, BackendSpec, Location, Server};
use crate::backend::drain;
use crate::slots::target;

const SLOTS: u32 = 64;

fn member(disk: u128) -> Member {
    Member::voter(format!("192.0.2.{disk}:7400"), 1, disk, 1)
}

/// A state in which all nodes serve, and all slots have their target ranks.
fn cluster(nodes: u8) -> ClusterState {
    let mut state = ClusterState::genesis(NodeId(1), member(1), SLOTS, Content::of_text("text"));
    for id in (2..=nodes).map(NodeId) {
        state.members.insert(id, member(id.0.into()));
    }
    let ranks = target(&state.weights(), SLOTS as usize);
    state.commit(&Command::MoveSlots { first: 0, ranks });
    state.slots.iter_mut().for_each(|slot| slot.previous = NodeId::NONE);
    state
}

fn definition(backends: &[(&str, u32)]) -> PoolWeights {
    PoolWeights(backends.iter().map(|(name, weight)| ((*name).to_owned(), *weight)).collect())
}

/// Each of these applies the next entry of the log.
impl ClusterState {
    /// Applies a valid command. Returns its index.
    #[track_caller]
    fn commit(&mut self, command: &Command) -> LogIndex {
        self.apply(self.index.next(), command).unwrap();
        self.index
    }

    /// Applies an invalid command. Returns its error.
    #[track_caller]
    fn reject(&mut self, command: &Command) -> CommandError {
        self.apply(self.index.next(), command).unwrap_err()
    }

    /// Applies a new version of the configuration, whose only pool, `web`, has these backends and weights.
    fn configure_web(&mut self, backends: &[(&str, u32)]) -> LogIndex {
        let pools = BTreeMap::from([("web".to_owned(), definition(backends))]);
        self.commit(&Command::apply_text(&self.index.to_string(), None, pools))
    }

    /// Takes the migration of `web` one step further.
    fn migrate(&mut self, advance: MigrationStep) -> Result<(), CommandError> {
        let since = self.pools["web"].since;
        let index = self.index.next();
        self.skip(index);
        apply_pools::pool_step(self, index, "web", since, &advance)
    }
}

fn failed(down: BTreeSet<String>) -> FailedBackends {
    FailedBackends { down, ..FailedBackends::default() }
}

fn set_down(down: BTreeSet<String>) -> Command {
    Command::SetDownBackends([("web".to_owned(), failed(down))].into())
}

#[test]
fn managed_pool_outlives_versions_until_one_takes_its_name() {
    let mut state = cluster(1);
    let bundle = redirector_config::Bundle::parse("[[pool]]\nname = 'web'").unwrap();
    let bundles = [("one".to_owned(), Some(Arc::new(bundle)))].into();
    let manage = Command::SetManagedObjects { version: ConfigVersion::FIRST, revision: 0, bundles };
    state.commit(&manage);
    assert_eq!(state.reject(&manage), CommandError::Revision { present: ConfigVersion::FIRST });
    assert_eq!(state.history, History::default());

    state.commit(&Command::apply_text("other", None, BTreeMap::new()));
    assert!(state.pools.contains_key("web"));

    let mut after_lost_logs = cluster(1);
    after_lost_logs.adopt_managed(&state.managed, &BTreeMap::new());
    assert!(after_lost_logs.pools.contains_key("web") && after_lost_logs.managed.revision > state.managed.revision);

    state.configure_web(&[("a", 1)]);
    assert!(state.managed.bundles.is_empty());
    assert_eq!(state.pools["web"].configured, definition(&[("a", 1)]));
}

#[test]
fn node_down_promotes_only_the_ranks_behind_it() {
    let before = cluster(4);
    let mut state = before.clone();
    let down = Command::NodeDown { id: NodeId(3), incarnation: 1 };
    let index = state.commit(&down);
    for (old, new) in before.slots.iter().zip(&state.slots) {
        assert_eq!(new.ranks, crate::slots::promote(old.ranks, NodeId(3)));
        assert_eq!(new.since, if old.ranks.contains(&NodeId(3)) { index } else { old.since });
        assert_eq!(new.previous, NodeId::NONE, "a node that is down is no previous owner");
    }
    assert_eq!(state.reject(&down), CommandError::Stale(NodeId(3)));
    assert_eq!(state.members[&NodeId(3)].state(), MemberState::Down);
}

#[test]
fn move_keeps_live_primary_as_previous_owner() {
    let mut state = cluster(3);
    let old = state.slots[5];
    let ranks = [old.ranks[1], old.ranks[0], old.ranks[2], NodeId::NONE];
    let moved = state.commit(&Command::MoveSlots { first: 5, ranks: vec![ranks] });
    assert_eq!(state.slots[5], Slot { ranks, previous: old.ranks[0], since: moved });
    state.commit(&Command::MoveSlots { first: 5, ranks: vec![ranks] });
    assert_eq!(state.slots[5].since, moved, "an unchanged slot keeps its index");

    state.commit(&Command::NodeDown { id: ranks[0], incarnation: 1 });
    assert_eq!(state.slots[5].previous, NodeId::NONE, "the previous owner is the primary again");
}

#[test]
fn forget_clears_only_old_previous_owners() {
    let mut state = cluster(3);
    let [first, second, third, _] = state.slots[0].ranks;
    let before = state.index;
    let moved = state.commit(&Command::MoveSlots { first: 0, ranks: vec![[second, first, third, NodeId::NONE]] });
    state.commit(&Command::ClearPreviousOwners { unchanged_since: before, except: [].into() });
    assert_eq!(state.slots[0].previous, first);
    let cleared = state.commit(&Command::ClearPreviousOwners { unchanged_since: moved, except: [].into() });
    assert_eq!((state.slots[0].previous, state.slots[0].since), (NodeId::NONE, cleared));
}

#[test]
fn apply_fails_if_version_differs() {
    let mut state = cluster(1);
    let apply = |text: &str, expect| Command::apply_text(text, expect, BTreeMap::new());
    state.commit(&apply("a", Some(ConfigVersion(1))));
    let error = state.reject(&apply("b", Some(ConfigVersion(1))));
    assert_eq!(error, CommandError::Version { present: ConfigVersion(2), expected: ConfigVersion(1) });
    assert_eq!(state.config, SharedConfig { version: ConfigVersion(2), content: Content::of_text("a") });
    state.commit(&apply("a", None));
    assert_eq!(state.config.version, ConfigVersion(2), "the same text keeps the version");
    assert_eq!(state.index, LogIndex(5));
}

#[test]
fn node_without_maps_owns_nothing_until_it_is_up() {
    let mut state = cluster(3);
    assert_eq!(state.reject(&Command::NodeSyncing { id: NodeId(2), incarnation: 1 }), CommandError::Stale(NodeId(2)));
    state.commit(&Command::NodeSyncing { id: NodeId(2), incarnation: 7 });
    assert!(state.slots.iter().all(|slot| !slot.ranks.contains(&NodeId(2))));
    assert_eq!(state.members[&NodeId(2)].state(), MemberState::Syncing);
    assert!(state.has_two_owners_each());
    assert_eq!(state.reject(&Command::NodeUp { id: NodeId(2), incarnation: 1 }), CommandError::Stale(NodeId(2)));
    state.commit(&Command::NodeUp { id: NodeId(2), incarnation: 7 });
    assert_eq!(state.members[&NodeId(2)].state(), MemberState::Up);
}

#[test]
fn last_voter_and_last_owner_cannot_leave() {
    let mut state = cluster(2);
    state.commit(&Command::Drain(NodeId(1)));
    assert_eq!(state.reject(&Command::Drain(NodeId(2))), CommandError::LastOwner(NodeId(2)));
    state.commit(&Command::Leave(NodeId(1)));
    assert_eq!(state.reject(&Command::Leave(NodeId(2))), CommandError::LastVoter(NodeId(2)));
    assert_eq!(state.reject(&Command::RemoveDisk { id: NodeId(2), disk: 2 }), CommandError::LastVoter(NodeId(2)));
}

#[test]
fn drain_completes_only_when_node_owns_nothing() {
    let mut state = cluster(3);
    assert_eq!(state.reject(&Command::CompleteDrain(NodeId(3))), CommandError::Stale(NodeId(3)));
    state.commit(&Command::Drain(NodeId(3)));
    assert_eq!(state.reject(&Command::CompleteDrain(NodeId(3))), CommandError::Stale(NodeId(3)));
    let ranks = target(&state.weights(), SLOTS as usize);
    state.commit(&Command::MoveSlots { first: 0, ranks });
    assert!(state.slots.iter().any(|slot| slot.previous == NodeId(3)));
    let others: Vec<NodeId> =
        state.slots.iter().map(|slot| slot.previous).filter(|&id| id != NodeId::NONE && id != NodeId(3)).collect();
    state.commit(&Command::CompleteDrain(NodeId(3)));
    let left: Vec<NodeId> = state.slots.iter().map(|slot| slot.previous).filter(|&id| id != NodeId::NONE).collect();
    assert_eq!((left, state.members[&NodeId(3)].state()), (others, MemberState::Drained));
    state.commit(&Command::Undrain(NodeId(3)));
    assert_eq!(state.members[&NodeId(3)].state(), MemberState::Up);
}

#[test]
fn raft_role_is_bound_to_disk() {
    let mut state = cluster(3);
    let join = Command::Join { id: NodeId(2), disk: 22, address: "b".to_owned(), weight: 9, incarnation: 5 };
    assert_eq!(state.reject(&join), CommandError::AlreadyJoined(NodeId(2)));
    assert_eq!(state.reject(&Command::RemoveDisk { id: NodeId(2), disk: 7 }), CommandError::Stale(NodeId(2)));
    state.commit(&Command::RemoveDisk { id: NodeId(2), disk: 2 });
    state.commit(&join);
    assert_eq!(state.members[&NodeId(2)].membership, Some(RaftMembership { disk: 22, votes: false }));
    assert_eq!(state.members[&NodeId(2)].weight, 1, "a member keeps its weight");
    assert_eq!(state.reject(&Command::Promote { id: NodeId(2), disk: 2 }), CommandError::Stale(NodeId(2)));
    state.commit(&Command::Promote { id: NodeId(2), disk: 22 });
    assert!(state.members[&NodeId(2)].membership.unwrap().votes);
    assert_eq!(state.reject(&Command::Demote { id: NodeId(2), disk: 2 }), CommandError::Stale(NodeId(2)));
    state.commit(&Command::Demote { id: NodeId(2), disk: 22 });
    assert_eq!(state.members[&NodeId(2)].membership, Some(RaftMembership { disk: 22, votes: false }));
    state.commit(&Command::Demote { id: NodeId(3), disk: 3 });
    assert_eq!(state.reject(&Command::Demote { id: NodeId(1), disk: 1 }), CommandError::LastVoter(NodeId(1)));
}

#[test]
fn pool_migration_takes_its_steps_in_order() {
    let mut state = cluster(1);
    let id = |name: &str| name.len() as u16;
    state.configure_web(&[("a", 1), ("bb", 1)]);
    assert_eq!(state.pools["web"].phase(), MigrationPhase::Settled, "a new pool needs no migration");
    let before = state.pools["web"].maglev_entries(id);

    state.configure_web(&[("a", 1), ("ccc", 1)]);
    assert_eq!(state.pools["web"].phase(), MigrationPhase::Announced);
    assert_eq!(state.pools["web"].latest().0["ccc"], 0, "an added backend waits for its first check");
    state.commit(&Command::AdmitBackends([("web".to_owned(), ["ccc".to_owned()].into())].into()));
    assert_eq!(state.migrate(MigrationStep::Settle), Err(CommandError::Outdated));
    state.migrate(MigrationStep::Switch).unwrap();
    let switched = state.pools["web"].maglev_entries(id);
    let migrating: Vec<usize> = (0..switched.len()).filter(|&entry| switched[entry].is_migrating()).collect();
    assert!(migrating.len() > switched.len() / 3);
    assert!(migrating.iter().all(|&entry| switched[entry].previous_backend() == before[entry].backend()));

    let count_migrating = |state: &ClusterState| {
        state.pools["web"].maglev_entries(id).iter().filter(|entry| entry.is_migrating()).count()
    };
    let quiet: EntrySet = migrating[..10].iter().copied().collect();
    state.migrate(MigrationStep::Agree(EntrySelection::Some(quiet))).unwrap();
    assert_eq!(count_migrating(&state), migrating.len());
    state.migrate(MigrationStep::Settle).unwrap();
    assert_eq!(count_migrating(&state), migrating.len() - 10);
    let steps = state.pools["web"].steps.len();
    state.migrate(MigrationStep::Agree(EntrySelection::Some(migrating[10..20].iter().copied().collect()))).unwrap();
    state.migrate(MigrationStep::Settle).unwrap();
    assert_eq!(state.pools["web"].steps.len(), steps, "further partial ends add no step");
    assert_eq!(count_migrating(&state), migrating.len() - 20);

    state.migrate(MigrationStep::Agree(EntrySelection::All)).unwrap();
    state.migrate(MigrationStep::Settle).unwrap();
    assert_eq!(*state.pools["web"], Pool::settled(definition(&[("a", 1), ("ccc", 1)]), state.index));
    let settled = state.pools["web"].maglev_entries(id);
    assert!(settled.iter().zip(&switched).all(|(now, then)| now.backend() == then.backend()));
}

#[test]
fn second_change_keeps_first_previous_backend() {
    let mut state = cluster(1);
    let id = |name: &str| name.len() as u16;
    state.configure_web(&[("a", 1)]);
    state.configure_web(&[("bb", 1)]);
    state.migrate(MigrationStep::Switch).unwrap();
    state.configure_web(&[("ccc", 1)]);
    assert_eq!(state.pools["web"].phase(), MigrationPhase::Announced);
    state.migrate(MigrationStep::Switch).unwrap();
    let entries = state.pools["web"].maglev_entries(id);
    assert!(entries.iter().all(|entry| (entry.backend(), entry.previous_backend()) == (3, 1)));
}

#[test]
fn down_backend_is_unreferenced_while_no_entry_names_it() {
    let mut pool = Pool::settled(definition(&[("one", 1), ("two", 1), ("three", 1)]), LogIndex(1));
    let unreferenced = |pool: &Pool| pool.unreferenced_backends().cloned().collect::<Vec<_>>();
    let out = |names: &[&str]| failed(names.iter().map(|name| (*name).to_owned()).collect());
    pool.set_down(&out(&["one"]), &BTreeMap::new(), LogIndex(2));
    assert!(unreferenced(&pool).is_empty(), "entries still name it");
    pool.advance(&MigrationStep::Switch, LogIndex(3)).unwrap();
    assert_eq!(unreferenced(&pool), ["one"]);
    pool.set_down(&out(&["one", "two"]), &BTreeMap::new(), LogIndex(4));
    assert_eq!(unreferenced(&pool), ["one"]);
    pool.advance(&MigrationStep::Switch, LogIndex(5)).unwrap();
    assert_eq!(unreferenced(&pool), ["one", "two"]);
    pool.set_down(&out(&["two"]), &BTreeMap::new(), LogIndex(6));
    assert_eq!(unreferenced(&pool), ["two"], "entries will name `one` again");
    pool.set_down(&out(&["one", "two", "three"]), &BTreeMap::new(), LogIndex(7));
    assert!(unreferenced(&pool).is_empty(), "if all are out, all are used");
}

#[test]
fn weights_follow_slow_start_and_backends_out() {
    let mut state = cluster(1);
    state.configure_web(&[("a", 2), ("bb", 3)]);
    let weights = |state: &ClusterState| state.pools["web"].latest().0.values().copied().collect::<Vec<_>>();
    let set_slow_start = |steps: &[(&str, u8)]| {
        let steps = steps.iter().map(|(name, step)| ((*name).to_owned(), *step)).collect();
        Command::SetSlowStart { pool: "web".to_owned(), steps }
    };
    let out = |names: &[&str]| set_down(names.iter().map(|name| (*name).to_owned()).collect());
    for (command, expected) in [
        (out(&["bb"]), [2, 0]),
        (set_slow_start(&[("bb", 1)]), [2, 0]),
        (out(&[]), [16, 3]),
        (set_slow_start(&[("bb", 2)]), [16, 6]),
        (out(&["a"]), [0, 6]),
        (set_slow_start(&[("a", 1), ("bb", 7)]), [0, 21]),
        (out(&["a", "bb"]), [2, 3]),
        (set_slow_start(&[("bb", 7)]), [2, 3]),
        (out(&[]), [16, 21]),
        (set_slow_start(&[]), [2, 3]),
    ] {
        state.commit(&command);
        assert_eq!(weights(&state), expected, "{command:?}");
    }
    assert!(state.slow_start.is_empty());
    state.commit(&set_slow_start(&[("bb", 7)]));
    state.configure_web(&[("a", 2)]);
    assert!(state.slow_start.is_empty(), "a removed backend is not in slow start");
    let for_unknown_pool = state.reject(&Command::SetSlowStart { pool: "x".to_owned(), steps: [].into() });
    assert_eq!(for_unknown_pool, CommandError::Outdated);
}

#[test]
fn drain_time_restarts_with_each_drain() {
    let mut state = cluster(1);
    state.configure_web(&[("a", 2), ("bb", 3)]);
    let set_drain_progress = |version, parts: &[(&str, u8)]| {
        let parts = parts.iter().map(|(name, part)| ((*name).to_owned(), *part)).collect();
        Command::SetDrainProgress { pool: "web".to_owned(), version, parts }
    };
    let version = state.config.version;
    let early = state.reject(&set_drain_progress(version, &[("bb", 1)]));
    assert_eq!(early, CommandError::Outdated, "the backend is not draining");
    state.configure_web(&[("a", 2), ("bb", 0)]);
    let version = state.config.version;
    state.commit(&set_drain_progress(version, &[("bb", DRAIN_PARTS)]));
    let backend = BackendSpec {
        name: BackendName { pool: "web".to_owned(), backend: "bb".to_owned() },
        pool: None,
        admin: AdminState::Draining,
        location: Location::Direct,
        server: Server::default(),
    };
    assert!(!drain::is_over(&backend, &state), "Maglev entries still name it");
    state.migrate(MigrationStep::Switch).unwrap();
    assert!(drain::is_over(&backend, &state));
    state.configure_web(&[("a", 3), ("bb", 0)]);
    assert_eq!(state.drain_parts("web", "bb"), DRAIN_PARTS, "another change does not restart its drain time");
    state.configure_web(&[("a", 3), ("bb", 1)]);
    assert!(state.drains.is_empty());
    state.configure_web(&[("a", 3), ("bb", 0)]);
    let late = state.reject(&set_drain_progress(version, &[("bb", DRAIN_PARTS)]));
    assert_eq!(late, CommandError::Outdated, "the command belongs to the drain before");
    state.commit(&set_drain_progress(state.config.version, &[("bb", 3)]));
    assert_eq!(state.drains["web"]["bb"], 3);
    state.commit(&set_drain_progress(state.config.version, &[]));
    assert!(state.drains.is_empty());
}

fn commands() -> impl Strategy<Value = Command> {
    let id = (0u8..6).prop_map(NodeId);
    let rank = prop::array::uniform4((0u8..6).prop_map(NodeId));
    prop_oneof![
        (id.clone(), 1u64..3).prop_map(|(id, incarnation)| Command::NodeDown { id, incarnation }),
        (id.clone(), 1u64..3).prop_map(|(id, incarnation)| Command::NodeSyncing { id, incarnation }),
        (id.clone(), 1u64..3).prop_map(|(id, incarnation)| Command::NodeUp { id, incarnation }),
        id.clone().prop_map(Command::Drain),
        id.clone().prop_map(Command::Undrain),
        id.clone().prop_map(Command::CompleteDrain),
        id.clone().prop_map(Command::ResumeDrain),
        (id.clone(), 0u32..9).prop_map(|(id, weight)| Command::SetWeights(BTreeMap::from([(id, weight)]))),
        (0u32..SLOTS + 9, prop::collection::vec(rank, 0..12))
            .prop_map(|(first, ranks)| Command::MoveSlots { first, ranks }),
        (0u64..40)
            .prop_map(LogIndex)
            .prop_map(|unchanged_since| Command::ClearPreviousOwners { unchanged_since, except: [].into() }),
        (id.clone(), 1u128..9).prop_map(|(id, disk)| Command::Join {
            id,
            disk,
            address: String::new(),
            weight: 1,
            incarnation: 1
        }),
        (id.clone(), 1u128..9).prop_map(|(id, disk)| Command::Promote { id, disk }),
        (id.clone(), 1u128..9).prop_map(|(id, disk)| Command::RemoveDisk { id, disk }),
        id.prop_map(Command::Leave),
        (prop::option::of((0u64..5).prop_map(ConfigVersion)), "[ab]", 1u32..3).prop_map(|(expect, text, weight)| {
            Command::apply_text(&text, expect, BTreeMap::from([("web".to_owned(), definition(&[("a", weight)]))]))
        }),
        (
            0u64..40,
            prop_oneof![
                Just(MigrationStep::Switch),
                Just(MigrationStep::Agree(EntrySelection::All)),
                Just(MigrationStep::Settle)
            ]
        )
            .prop_map(|(since, advance)| Command::PoolSteps(vec![PoolStep {
                pool: "web".to_owned(),
                since: LogIndex(since),
                advance
            }])),
        ("web|no", prop::collection::btree_map("[ab]", 1u8..9, 0..3))
            .prop_map(|(pool, steps)| Command::SetSlowStart { pool, steps }),
        ("web|no", (0u64..5).prop_map(ConfigVersion), prop::collection::btree_map("[ab]", 1u8..9, 0..3))
            .prop_map(|(pool, version, parts)| Command::SetDrainProgress { pool, version, parts }),
        any::<u128>().prop_map(|salt| Command::RotateKeys { salt, ca: None }),
        (0u64..40).prop_map(LogIndex).prop_map(|since| Command::KeyRotationStep { since, next_keys: [].into() }),
        prop::collection::btree_set("[ab]", 0..3).prop_map(set_down),
    ]
}

proptest! {
    #[test]
    fn slow_start_step_moves_entries_to_its_backend(weights in prop::collection::vec(1u32..=10, 2..30)) {
        let names: Vec<String> = (0..weights.len()).map(|one| format!("b{one}")).collect();
        let configured = PoolWeights(names.iter().cloned().zip(weights).collect());
        let full = Pool::settled(configured, LogIndex(1));
        let id = |name: &str| name[1..].parse::<u16>().unwrap() + 1;
        let entries = |pool: &Pool| -> Vec<u16> {
            Pool::settled(pool.latest().clone(), LogIndex(1)).maglev_entries(id).iter().map(|entry| entry.backend()).collect()
        };
        let mut pool = full.clone();
        pool.set_down(&failed([names[0].clone()].into()), &BTreeMap::new(), LogIndex(2));
        let mut last = entries(&pool);
        for step in 1..=SLOW_START_STEPS {
            let slow_start = if step < SLOW_START_STEPS { [(names[0].clone(), step)].into() } else { BTreeMap::new() };
            pool.set_down(&FailedBackends::default(), &slow_start, LogIndex(3));
            let now = entries(&pool);
            let moved_between_others = last.iter().zip(&now).filter(|(old, new)| old != new && **new != 1).count();
            let share = |entries: &[u16]| entries.iter().filter(|&&one| one == 1).count();
            prop_assert!(share(&now) >= share(&last).max(1), "step {step} takes entries from it");
            let limit = now.len() * 12 / 100;
            prop_assert!(
                moved_between_others <= limit,
                "step {step}: {moved_between_others} of {} entries moved between others",
                now.len()
            );
            last = now;
        }
        prop_assert_eq!(last, entries(&full));
    }

    #[test]
    fn same_log_gives_same_state(log in prop::collection::vec(commands(), 0..60)) {
        let mut one = cluster(4);
        let mut other = cluster(4);
        for (index, command) in (3..).map(LogIndex).zip(&log) {
            prop_assert_eq!(one.apply(index, command), other.apply(index, command));
            prop_assert_eq!(one.digest(), other.digest());
        }
        let bytes = serde_json::to_vec(&one).unwrap();
        prop_assert_eq!(serde_json::from_slice::<ClusterState>(&bytes).unwrap(), one);
    }

    #[test]
    fn slots_stay_valid_under_any_commands(log in prop::collection::vec(commands(), 0..60)) {
        let mut state = cluster(4);
        for (index, command) in (3..).map(LogIndex).zip(&log) {
            let before = state.clone();
            let outcome = state.apply(index, command);
            if outcome.is_err() {
                prop_assert_eq!(&ClusterState { index: before.index, ..state.clone() }, &before);
            }
            prop_assert!(state.config.version >= before.config.version);
            for (number, (old, new)) in before.slots.iter().zip(&state.slots).enumerate() {
                let mut ids: Vec<NodeId> = new.ranks.into_iter().filter(|&id| id != NodeId::NONE).collect();
                prop_assert!(ids.iter().all(|&id| state.is_present(id)));
                prop_assert!(new.previous == NodeId::NONE || state.is_present(new.previous));
                prop_assert!(new.previous == NodeId::NONE || new.previous != new.ranks[0]);
                let count = ids.len();
                ids.sort_unstable();
                ids.dedup();
                prop_assert_eq!(ids.len(), count);
                prop_assert!(new.since == old.since && new == old || new.since == index);
                if let Command::MoveSlots { first, ranks } = command {
                    let named = (*first as usize..*first as usize + ranks.len()).contains(&number);
                    prop_assert!(named || new == old);
                }
            }
        }
    }
}
