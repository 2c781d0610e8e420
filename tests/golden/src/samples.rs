//! A committed state, and the commands that lead to it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use redirector_config::ConfigVersion;
use redirector_policy::state::{
    ClusterState, Command, ConfigChange, Content, ContentChange, EntrySelection, FailedBackends, LogIndex, Member,
    MigrationStep, Origin, PoolStep, PreviousPoolUpdate, RolloutOptions, RolloutProgress, RolloutRequest, RolloutState,
    Step, Turn,
};
use redirector_policy::version::{ClusterVersion, SupportedVersions};
use redirector_types::node::NodeId;

/// UUID of a disk. It needs more than 64 bits.
pub const DISK: u128 = 0x0123_4567_89ab_cdef_0011_2233_4455_6677;

/// Returns a map with one entry.
pub fn named<T>(name: &str, value: T) -> BTreeMap<String, T> {
    BTreeMap::from([(name.to_owned(), value)])
}

/// Returns one backend of the pool `web`, by pool.
pub fn backend(name: &str) -> BTreeMap<String, BTreeSet<String>> {
    named("web", BTreeSet::from([name.to_owned()]))
}

/// Returns a configuration with a pool `web` of these backends and weights. One of weight 0 drains.
fn content(comment: &str, backends: &[(&str, u32)]) -> Content {
    let mut text = format!("# {comment}\n[[pool]]\nname = \"web\"\ndns = \"web.example.org\"\n");
    for ((name, weight), host) in backends.iter().zip(1..) {
        let share = if *weight == 0 { "state = \"draining\"".to_owned() } else { format!("weight = {weight}") };
        text += &format!("[[pool.backend]]\nname = \"{name}\"\naddress = \"10.0.1.{host}\"\n{share}\n");
    }
    let config = redirector_config::parse("sample", &format!("[[interface]]\nname = \"eth0\"\n{text}")).unwrap();
    Content::of(&config, &text)
}

/// Returns the first state of a cluster with one node.
pub fn genesis() -> ClusterState {
    let member = Member::voter("10.0.0.1:4201".to_owned(), 1, DISK, 1);
    ClusterState::genesis(NodeId(1), member, 4, content("one", &[("a", 1), ("b", 2)]))
}

/// Returns a log with each kind of command. Its first index is 2.
pub fn commands() -> Vec<Command> {
    let apply = |expect, content| {
        let by = "root on n1".to_owned();
        let summary = "a backend".to_owned();
        let origin = Origin { by, at_ms: 1_700_000_000_000, summary, confirm_within: Duration::from_secs(20) };
        Command::Apply(ConfigChange { expect, origin, content })
    };
    let two = content("two", &[("a", 1), ("b", 0), ("c", 3)]);
    let three = content("three", &[("a", 1), ("b", 0), ("c", 3)]);
    let step = |since, advance| Command::PoolSteps(vec![PoolStep { pool: "web".to_owned(), since, advance }]);
    let join =
        |id| Command::Join { id, disk: id.0.into(), address: format!("10.0.0.{id}:4201"), weight: 2, incarnation: 5 };
    let resolved =
        content("", &[("a", 1), ("b", 1), ("c", 1), ("10.0.1.4", 4)]).objects.pools()[0].backends[3..].to_vec();
    vec![
        apply(Some(ConfigVersion(1)), ContentChange::whole(&two)),
        step(LogIndex(2), MigrationStep::Switch),
        step(LogIndex(3), MigrationStep::Agree(EntrySelection::Some([0, 9].into_iter().collect()))),
        step(LogIndex(4), MigrationStep::Settle),
        step(LogIndex(5), MigrationStep::Fold(["b9".to_owned()].into())),
        step(LogIndex(5), MigrationStep::Agree(EntrySelection::All)),
        apply(None, ContentChange::between(&two, &three)),
        Command::AdmitBackends(backend("c")),
        Command::SetSlowStart { pool: "web".to_owned(), steps: named("c", 2) },
        Command::SetDrainProgress { pool: "web".to_owned(), version: ConfigVersion(3), parts: named("b", 4) },
        Command::SetDownBackends(named(
            "web",
            FailedBackends { down: ["a".to_owned()].into(), unreachable: ["a".to_owned()].into() },
        )),
        Command::SetPanicMode(named("web", 33)),
        Command::SetPreviousPools {
            version: ConfigVersion(3),
            previous_pools: named(
                "www",
                Some(PreviousPoolUpdate { pool: "web".to_owned(), has_override: true, was_scheduled: true }),
            ),
        },
        join(NodeId(2)),
        join(NodeId(4)),
        Command::JoinWitness { id: NodeId(3), disk: 3, address: "10.0.0.3:4201".to_owned() },
        Command::Promote { id: NodeId(2), disk: 2 },
        Command::Demote { id: NodeId(2), disk: 2 },
        Command::NodeUp { id: NodeId(2), incarnation: 5 },
        Command::Drain(NodeId(2)),
        Command::CompleteDrain(NodeId(2)),
        Command::Undrain(NodeId(2)),
        Command::NodeDown { id: NodeId(2), incarnation: 5 },
        Command::NodeSyncing { id: NodeId(2), incarnation: 6 },
        Command::Leave(NodeId(4)),
        Command::RemoveDisk { id: NodeId(3), disk: 3 },
        Command::SetWeights([(NodeId(1), 3)].into()),
        Command::ClearPreviousOwners { unchanged_since: LogIndex(9), except: [NodeId(3)].into() },
        Command::MoveSlots { first: 1, ranks: vec![[2, 1, 0, 0].map(NodeId), [1, 2, 0, 0].map(NodeId)] },
        Command::PlanVips {
            holders: named("192.0.2.1", vec![NodeId(2), NodeId(1)]),
            weights: [(NodeId(1), 1), (NodeId(2), 1)].into(),
        },
        Command::RotateKeys { salt: u128::MAX, ca: None },
        Command::KeyRotationStep { since: LogIndex(32), next_keys: [].into() },
        Command::SetNames([(NodeId(1), "left".to_owned())].into()),
        Command::SetSupportedVersions([(NodeId(2), SupportedVersions::new(1, 2))].into()),
        Command::RaiseClusterVersion(ClusterVersion(1)),
        Command::SetResolvedBackends { version: ConfigVersion(3), pools: named("web", resolved) },
        Command::MoveVip { vip: [192, 0, 2, 9].into(), node: NodeId(2) },
        Command::ResumeDrain(NodeId(2)),
    ]
}

/// Returns the state after all [`commands`]. So its golden file also guards their effects.
pub fn state() -> ClusterState {
    let mut state = genesis();
    for (index, command) in (2..).map(LogIndex).zip(commands()) {
        assert_eq!(state.apply(index, &command), Ok(()), "{command:?}");
    }
    state
}

/// Returns the commands of an upgrade. Their first index is 2.
pub fn rollout_commands() -> Vec<Command> {
    let options = RolloutOptions { binary: Some("/opt/redirector".to_owned()), ..RolloutOptions::default() };
    let stopped = RolloutProgress {
        state: RolloutState::Stopped { node: NodeId(1), reason: "why".to_owned() },
        release: Some("1.2.3".to_owned()),
        turn: Some(Turn { id: LogIndex(2), node: NodeId(1), step: Step::RollingBack, drains: true }),
        waits_for: Some("what".to_owned()),
        upgraded: [NodeId(2)].into(),
        unchanged: [NodeId(3)].into(),
    };
    vec![
        Command::Rollout(RolloutRequest::Start(options)),
        Command::Rollout(RolloutRequest::Abort),
        Command::Rollout(RolloutRequest::Resume),
        Command::RolloutStep { since: LogIndex(4), progress: stopped },
    ]
}
