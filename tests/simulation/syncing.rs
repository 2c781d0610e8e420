//! Tests when a node that its peers suspected may be marked alive again, while the cluster still lists it as up.

use std::collections::BTreeMap;

use fixtures::cluster::{ForwardMode, configuration};
use fixtures::node;
use redirector_ebpf::tables::NodeSet;
use redirector_ebpf::tables::liveness::{NodeStatus, slot, state};
use redirector_node::committed_view::CommittedView;
use redirector_node::flow_sync::FlowSyncStatus;
use redirector_node::heartbeats::controller::{Host, LivenessController, heartbeat_key};
use redirector_node::heartbeats::incarnation::Incarnation;
use redirector_node::record::SelfState;
use redirector_policy::state::{ClusterState, LogIndex, Member, ServingState};
use redirector_tables::desired::compile;
use redirector_tables::liveness::LivenessTables as _;
use redirector_types::node::NodeId;
use redirector_types::time::Time;
use simulation::data_plane::Plane;
use simulation::injected_bugs::InjectedBug;

const ME: u8 = 3;
const INCARNATION: u32 = 7;
const NOW: u64 = 5_000_000_000;

fn committed_state() -> ClusterState {
    let member = |incarnation| Member {
        address: String::new(),
        weight: 1,
        membership: None,
        serving_state: ServingState::Up,
        draining: false,
        drained: false,
        incarnation,
    };
    let members = NodeId::up_to(ME).map(|id| (id, member(u64::from(INCARNATION)))).collect();
    ClusterState { index: LogIndex::FIRST, members, ..ClusterState::default() }
}

/// Returns the state that node 3 reports, and its own state. Peers 1 and 2 consider the nodes in `view` alive, and node
/// 3 has all flows of the nodes in `from`. A new agent, which has not read its log yet, must be in the same own state.
fn reported(view: &[u8], from: &[u8]) -> (u8, SelfState) {
    let config = configuration(ME, ME, ForwardMode::Mac);
    let key = config.cluster.key.expect("the test configuration has a key").0;
    let mut plane = Plane::new(&config, InjectedBug::None);
    let desired = compile(&config, key, &node::links(&config), plane.tables.memory.desired.registry.clone())
        .expect("the test configuration is valid");
    let mut controller = LivenessController::new(NodeId(ME));
    let incarnation = Incarnation { number: INCARNATION, is_first: false, boot_range_rested_for: None };
    let host = Host { boot_id: 1, next_incarnation: || Ok(incarnation), time: Time::ZERO };
    let keys = [heartbeat_key(key, 0)];
    controller.configure(&mut plane.board, &config, &keys, &desired, host).expect("writes to memory do not fail");
    let mut alive = NodeSet::default();
    view.iter().for_each(|node| alive.set(*node, true));
    for &(node, interface) in controller.links() {
        let rx = plane.board.link_rx(node, interface);
        rx.incarnation.store(u64::from(INCARNATION));
        rx.last_reply.store(1);
        rx.at.store(NOW);
        slot(&rx.times, 1).store(NOW);
        rx.node_status.store(NodeStatus { state: state::ACTIVE, health: 100, ..NodeStatus::default() }.word());
        rx.view.iter().zip(alive.words).for_each(|(word, bits)| word.store(bits));
    }
    let sync_status = FlowSyncStatus {
        to: [1, 2].map(NodeId).into(),
        from: from.iter().copied().map(NodeId).collect(),
        lacks_extra_replicas: false,
    };
    controller.step(
        &plane.board,
        Some(&sync_status),
        CommittedView::Applied(&committed_state()),
        Time::from_nanos(NOW),
    );
    let reported = NodeStatus::of(plane.board.local_status().node_status.load()).state;

    plane.board.local_status().applied.store(LogIndex::FIRST.0);
    let mut restarted = LivenessController::new(NodeId(ME));
    let host = Host { boot_id: 1, next_incarnation: || Ok(incarnation), time: Time::from_nanos(NOW) };
    restarted.configure(&mut plane.board, &config, &keys, &desired, host).expect("writes to memory do not fail");
    restarted.adopt(&plane.board);
    restarted.step(&plane.board, Some(&sync_status), CommittedView::Unknown, Time::from_nanos(NOW));
    assert_eq!(
        restarted.record().state(),
        controller.record().state(),
        "a restart must not take a node out of service"
    );
    (reported, controller.record().state())
}

#[test]
fn suspected_node_waits_for_all_flows() {
    let cases = BTreeMap::from([
        ("a node with all flows may be marked alive", (reported(&[1, 2], &[1, 2]), state::ACTIVE)),
        ("a node without a peer's flows waits for them", (reported(&[1, 2], &[1]), state::SYNCING)),
        ("a node that was not suspected keeps serving", (reported(&[1, 2, ME], &[]), state::ACTIVE)),
    ]);
    for (case, ((reported, own), expected)) in cases {
        assert_eq!((reported, own), (expected, SelfState::Active), "{case}");
    }
}
