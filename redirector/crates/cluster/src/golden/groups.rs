//! The records of standby groups, and the messages between supervisors and voters.

use std::time::Duration;

use redirector_golden::Golden;
use redirector_policy::codec::Kind;
use redirector_policy::lease::{
    Change, CopyId, FileState, Force, Position, Progress, Renewal, Report, Request, Response, Step, Successor, Token,
};
use redirector_policy::state::{ClusterState, Command, Content, Member};
use redirector_types::node::NodeId;

const POSITION: Position = Position { lineage: 4, token: Token(2), syncs: 5 };

pub(super) fn commands() -> Vec<Command> {
    let change = |node, revision, step| Command::ChangeGroup {
        group: "calls".to_owned(),
        node: NodeId(node),
        change: Change { revision, step },
    };
    let in_sync = [(NodeId(1), CopyId(11)), (NodeId(2), CopyId(22))].into();
    let successor = Successor { node: NodeId(2), force: Force::None };
    vec![
        change(1, 1, Step::Claim { claim: 7, copy: CopyId(11) }),
        change(1, 2, Step::Update { is_serving: true, in_sync, floor: Some(POSITION) }),
        Command::Switchover { group: "calls".to_owned(), successor },
        change(1, 4, Step::Decline),
        change(1, 5, Step::Release { successor: Some(NodeId(2)) }),
        change(2, 6, Step::Claim { claim: 8, copy: CopyId(22) }),
        change(1, 7, Step::Expire),
        change(1, 8, Step::Recover { claim: 9, copy: CopyId(33), floor: Some(POSITION) }),
    ]
}

fn genesis() -> ClusterState {
    // The samples have the ids of these names.
    let text = &include_str!("../../../../examples/standby/cluster.toml").replace("\"lb", "\"n");
    let node = include_str!("../../../../examples/standby/node.toml").replace("\"lb", "\"n");
    let node = node.replace("key_file = \"cluster.key\"", "key = \"000102030405060708090a0b0c0d0e0f\"");
    let config = redirector_config::parse("sample", &format!("{node}{text}")).unwrap();
    let member = Member::voter("192.0.2.1:4201".to_owned(), 1, 1, 1);
    ClusterState::genesis(NodeId(1), member, 4, Content::of(&config, text))
}

#[test]
fn groups_keep_their_format_and_their_pools_follow() {
    let mut state = genesis();
    let mut golden = Golden::default();
    let mut served = Vec::new();
    for command in commands() {
        golden.frame("Command", &command.seal());
        assert_eq!(state.apply(state.index.next(), &command), Ok(()), "{command:?}");
        golden.message(Kind::Snapshot, &state.groups);
        served.push(state.pools["calls"].active().cloned().unwrap_or_default());
    }
    assert_eq!(served, ["", "n1", "n1", "n1", "", "", "", ""]);
    let renewal =
        Some(Renewal { token: Token(7), lease: Duration::from_millis(500), sent_at_ns: 9, is_established: true });
    let progress = Progress { lag_bytes: 1, lag_ms: 2, total_bytes: 3, compared_bytes: 4, copied_bytes: 5 };
    let standbys = [(NodeId(1), progress)].into();
    let files = FileState { position: Some(POSITION), ..FileState::default() };
    let copies = [(NodeId(2), (CopyId(22), files))].into();
    let report = Report {
        copy: CopyId(22),
        files: Some(files),
        revision: 7,
        repairs: 1,
        has_set_aside: true,
        problem: Some("why".to_owned()),
        checkpoint_bytes: 6,
        standbys,
    };
    let change = Some(Change { revision: 7, step: Step::Decline });
    golden.line(format!("Request {:02x?}", Request { group: "calls".to_owned(), renewal, change, report }.encode()));
    let view = state.group_views().remove("calls");
    golden.line(format!(
        "Response {:02x?}",
        Response { index: 7, view, grant: renewal, is_holder_unreachable: false, is_current: true, copies }.encode()
    ));
    golden.check("groups.txt");
}
