//! Samples of commands, state, reports, Raft's messages and log, and backups.

use raft::eraftpb::HardState;
use redirector_config::{ConfigVersion, Objects};
use redirector_golden::samples::{DISK, commands, genesis, named, rollout_commands, state};
use redirector_golden::{CLUSTER, Golden, hex};
use redirector_policy::access::KeyHash;
use redirector_policy::backend::check_result::CheckResult;
use redirector_policy::backend::verdict::{BackendVerdict, ServerState};
use redirector_policy::codec::Kind;
use redirector_policy::planner::BackendReport;
use redirector_policy::planner::NodeReport;
use redirector_policy::state::backup::Backup;
use redirector_policy::state::{
    ActiveStep, ClusterState, Command, CommandError, Content, Drill, DrillResult, LogIndex, NewCa, OneActive,
};
use redirector_policy::version::{ClusterVersion, SupportedVersions};
use redirector_types::node::NodeId;

use crate::raft::log::disk::Memory;
use crate::raft::log::{Identity, Log};
use crate::raft::message::{Body, Entry, Envelope, RaftMessage, Snapshot, raft_id};
use crate::raft::node::{CommitResult, ProposalError, ProposeError};

fn snapshot(state: ClusterState) -> Snapshot {
    Snapshot { term: 1, voters: vec![raft_id(NodeId(1), DISK)], learners: vec![raft_id(NodeId(2), 2)], state }
}

fn entry() -> Entry {
    Entry { term: 3, index: 2, is_conf_change: true, data: vec![4, 5], context: vec![6] }
}

#[test]
fn commands_keep_their_format() {
    let mut golden = Golden::default();
    for command in commands() {
        let frame = command.seal();
        golden.frame("Command", &frame);
        assert_eq!(Command::open(&frame), Ok(command));
    }
    golden.check("commands.txt");
}

fn key_commands() -> [Command; 2] {
    let key = KeyHash([1; 32]);
    let ca = Some(NewCa { certificate: "certificate".to_owned(), key });
    [Command::SetMemberKeys([(NodeId(1), key)].into()), Command::RotateKeys { salt: u128::MAX, ca }]
}

#[test]
fn keys_keep_their_format() {
    let mut state = genesis();
    let mut golden = Golden::default();
    for command in key_commands() {
        state.apply(state.index.next(), &command).unwrap();
        golden.message(Kind::Command, &command);
    }
    golden.message(Kind::Snapshot, &state.member_keys);
    golden.message(Kind::Snapshot, &state.ca_rotation);
    golden.check("keys.txt");
}

fn manage_command() -> Command {
    let bundle = redirector_config::Bundle::parse("[[vip]]\naddress = '192.0.2.7'\nadvertise = 'arp'").unwrap();
    let bundles = [("new".to_owned(), Some(bundle.into())), ("old".to_owned(), None)].into();
    Command::SetManagedObjects { version: ConfigVersion::FIRST, revision: 0, bundles }
}

#[test]
fn managed_objects_keep_their_format() {
    let mut state = genesis();
    state.apply(state.index.next(), &manage_command()).unwrap();
    let mut golden = Golden::default();
    golden.message(Kind::Command, &manage_command());
    golden.message(Kind::Snapshot, &state.managed);
    golden.check("managed.txt");
}

/// Returns the commands for a new pool `db` with `one_active`.
fn active_commands() -> [Command; 2] {
    let step = |since, next| Command::SetActive(vec![ActiveStep { pool: "db".to_owned(), since, next }]);
    [step(LogIndex(1), OneActive::Serving("a".to_owned())), step(LogIndex(2), OneActive::Stopped("a".to_owned()))]
}

#[test]
fn active_backends_keep_their_format() {
    let text = "[[pool]]\nname = \"db\"\none_active = true\nbackend = [{ name = \"a\", address = \"10.0.1.1\" }]\n";
    let config = redirector_config::parse("sample", &format!("[[interface]]\nname = \"eth0\"\n{text}")).unwrap();
    let mut state =
        ClusterState::genesis(NodeId(1), genesis().members[&NodeId(1)].clone(), 4, Content::of(&config, text));
    let mut golden = Golden::default();
    for command in active_commands() {
        golden.message(Kind::Snapshot, &state.pools);
        golden.frame("Command", &command.seal());
        assert_eq!(state.apply(state.index.next(), &command), Ok(()));
    }
    golden.check("one-active.txt");
}

fn drill_commands() -> [Command; 2] {
    let node = NodeId(1);
    let index = LogIndex::NONE;
    let drill = Drill { node, index, started_at_ms: 1_800_000_000_000, duration_ms: 5000, result: None };
    let result = DrillResult { detect_ms: Some(300), gap_ms: Some(320), is_redundant_again: true };
    [Command::StartDrill(drill), Command::ReportDrill { node, result }]
}

#[test]
fn drills_keep_their_format_and_exclude_each_other() {
    let mut state = genesis();
    let mut golden = Golden::default();
    for command in drill_commands() {
        golden.frame("Command", &command.seal());
        assert_eq!(state.apply(state.index.next(), &command), Ok(()));
        golden.message(Kind::Snapshot, &state.drill);
        assert_eq!(state.apply(state.index.next(), &command), Err(CommandError::OtherDrill));
    }
    golden.check("drills.txt");
}

/// The example has every field.
#[test]
fn objects_keep_their_format() {
    let example = redirector_config::parse("example", include_str!("../../../../example.toml")).unwrap();
    let mut golden = Golden::default();
    golden.line(serde_json::to_string_pretty(&Objects::of(&example)).unwrap());
    golden.check("objects.txt");
}

#[test]
fn each_command_has_a_sample() {
    let samples = serde_json::to_string(&(
        commands(),
        rollout_commands(),
        active_commands(),
        drill_commands(),
        key_commands(),
        manage_command(),
        super::groups::commands(),
    ))
    .unwrap();
    // The error lists all variants in backticks.
    let error = serde_json::from_str::<Command>("\"\"").unwrap_err().to_string();
    let variants: Vec<&str> = error.split('`').skip(3).step_by(2).collect();
    assert!(variants.contains(&"Apply"), "{error}");
    for variant in variants {
        assert!(samples.contains(&format!("{{\"{variant}\":")), "{variant} has no sample");
    }
}

#[test]
fn state_keeps_its_format() {
    let mut golden = Golden::default();
    // The second one is long enough to be compressed.
    let mut long = genesis();
    long.config.content.text = "# one\n".repeat(4000).into();
    for snapshot in [state(), long].map(snapshot) {
        let frame = snapshot.seal();
        golden.frame("Snapshot", &frame);
        assert_eq!(Snapshot::open(snapshot.index(), &frame), Ok(snapshot));
    }
    golden.check("state.txt");
}

#[test]
fn report_keeps_its_format() {
    let report = NodeReport {
        incarnation: 5,
        suspects: [NodeId(2)].into(),
        unreachable_agents: [NodeId(3)].into(),
        unhealthy_peers: [NodeId(4)].into(),
        share: 3,
        installed: LogIndex(30),
        resynced: LogIndex(29),
        is_sending_flows: true,
        entries_with_old_flows: named("web", [0, 9].into_iter().collect()),
        backends: named(
            "web",
            named(
                "a",
                BackendReport {
                    result: CheckResult::Unhealthy,
                    verdict: Some(BackendVerdict::NotReady(ServerState::Refusing)),
                    is_removed: true,
                },
            ),
        ),
        abstains: true,
        has_withdrawn: true,
        serves_while_draining: true,
        name: "left".to_owned(),
        ca_step: LogIndex(28),
        next_key: Some(KeyHash([29; 32])),
        versions: SupportedVersions::new(1, 2),
        turn: None,
        overridden: named("www", true),
        formerly_scheduled: ["www".to_owned()].into(),
    };
    let mut golden = Golden::default();
    golden.message(Kind::Report, &report);
    golden.check("reports.txt");
}

#[test]
fn unknown_field_is_ignored_in_a_report_but_not_in_a_command() {
    let seal = |kind, key, json: &str| {
        redirector_policy::codec::seal(kind, key, &serde_json::from_str::<serde_json::Value>(json).unwrap())
    };
    let report = NodeReport::open(CLUSTER, &seal(Kind::Report, CLUSTER.into(), r#"{"installed":4,"new":1}"#));
    assert_eq!(report, Ok(NodeReport { installed: LogIndex(4), ..NodeReport::default() }));
    let command = |json| Command::open(&seal(Kind::Command, 0, json));
    assert_eq!(
        command(r#"{"ClearPreviousOwners":{"unchanged_since":4,"except":[]}}"#),
        Ok(Command::ClearPreviousOwners { unchanged_since: LogIndex(4), except: [].into() })
    );
    assert!(command(r#"{"ClearPreviousOwners":{"unchanged_since":4,"except":[],"new":1}}"#).is_err());
}

#[test]
fn forwarded_proposals_keep_their_format() {
    let mut golden = Golden::default();
    golden.message(Kind::Ask, &Command::Drain(NodeId(2)));
    for response in [
        Ok(CommitResult { version: ConfigVersion(4), index: LogIndex(30), durable_on: 2, of: 3 }),
        Err(ProposeError::Rejected(CommandError::Version { present: ConfigVersion(4), expected: ConfigVersion(3) })),
        Err(ProposeError::NotAccepted(ProposalError::NotLeader(NodeId(2)))),
        Err(ProposeError::Unknown),
    ] {
        golden.message(Kind::Response, &response);
    }
    golden.check("proposals.txt");
}

#[test]
fn raft_messages_keep_their_format() {
    let raft = RaftMessage {
        kind: 1,
        to: raft_id(NodeId(2), 2),
        from: raft_id(NodeId(1), DISK),
        term: 3,
        log_term: 4,
        index: 5,
        entries: vec![entry()],
        commit: 6,
        commit_term: 7,
        snapshot: Some(vec![8]),
        reject: true,
        reject_hint: 9,
        context: vec![10],
    };
    let address = "10.0.0.2:4201".to_owned();
    let versions = SupportedVersions::new(1, 2);
    let mut golden = Golden::default();
    for body in [
        Body::Raft(raft),
        Body::Hello { incarnation: 5, address: address.clone(), weight: 2, versions },
        Body::Fetch { entries: vec![2, 300], snapshot: Some(1) },
        Body::Fetched { entries: vec![entry()], commit: 4, snapshot: None },
        Body::Begun,
        Body::Witness { address, versions },
        Body::Survey,
        Body::Surveyed { term: 3, last: 4 },
        Body::Removed(2),
        Body::Unsupported(ClusterVersion(2)),
    ] {
        golden.packed_message(Kind::Message, &Envelope { disk: DISK, body });
    }
    golden.check("raft-messages.txt");
}

#[test]
fn log_records_keep_their_format() {
    let identity = Identity { cluster: CLUSTER, node: NodeId(1), disk: DISK };
    let mut log = Log::create(Memory::default(), identity).map_err(|(_, error)| error).unwrap();
    log.persist(Some(snapshot(genesis())), &[], None).unwrap();
    let hard_state = HardState { term: 3, vote: raft_id(NodeId(1), DISK), commit: 2, ..HardState::default() };
    log.persist(None, &[entry().into()], Some(&hard_state)).unwrap();
    let mut golden = Golden::default();
    for ((kind, index), record) in &log.disk.records {
        golden.frame(format_args!("{}/{index}", hex(&[*kind])), record);
    }
    golden.check("raft-log.txt");
}

#[test]
fn backup_keeps_its_format() {
    let backup = Backup::of(CLUSTER, &state());
    let file = String::from_utf8(backup.seal().unwrap()).unwrap();
    assert_eq!(Backup::open(file.as_bytes()), Ok(backup));
    let mut golden = Golden::default();
    golden.line(file.trim_end());
    golden.check("backup.json");
}
