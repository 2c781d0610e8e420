//! Tests how a restarted agent continues with the data plane of the previous one.

use fixtures::cluster::{ForwardMode, configuration};
use redirector_ebpf::peer_liveness::ROUND;
use redirector_ebpf::tables::Path;
use redirector_ebpf::tables::liveness::{HeartbeatConfig, TrackedPeer, slot};
use redirector_node::heartbeats::schedule::{HeartbeatPlan, HeartbeatScheduler, LinkPlan};
use redirector_tables::liveness::LivenessTables as _;
use redirector_types::node::NodeId;
use simulation::data_plane::Plane;
use simulation::injected_bugs::InjectedBug;

const INTERVAL: u64 = 10_000_000;
const REPLY_TIMEOUT: u64 = INTERVAL / 4;
const PEER: u8 = 2;

/// The previous agent ended while the peer was out of reach. Nobody can respond to its requests any more.
#[test]
fn requests_of_previous_agent_cause_no_suspicion() {
    let mut plane = Plane::new(&configuration(1, PEER, ForwardMode::Mac), InjectedBug::None);
    let heartbeat_config = HeartbeatConfig {
        interval: INTERVAL,
        reply_timeout_ns: REPLY_TIMEOUT,
        multiplier: 3,
        peers: 1,
        ..HeartbeatConfig::default()
    };
    plane.board.set_heartbeat_config(&heartbeat_config).expect("writes to memory do not fail");
    plane
        .board
        .tracked_peer(0)
        .word
        .store(TrackedPeer { node: PEER, ports: 1, preferred_interface: 0, alive_epoch: 1 }.word());
    let mut now = 1_000 * INTERVAL;
    let sent = plane.board.link_tx(NodeId(PEER), 0);
    let heard = plane.board.link_rx(NodeId(PEER), 0);
    (1..=5).for_each(|number| slot(&sent.times, number).store(now));
    sent.sequence.store(5);
    slot(&heard.times, 1).store(now);
    heard.last_reply.store(1);

    now += 100 * INTERVAL;
    let mut scheduler = HeartbeatScheduler::new(1 << 40, now);
    let link = LinkPlan { node: NodeId(PEER), path: Path::default(), interface: 1, mac: 0 };
    scheduler.set_plan(
        &plane.board,
        HeartbeatPlan { node: NodeId(1), cluster: 7, heartbeat_config, links: vec![link] },
        now,
    );
    let started = now;
    while now < started + 10 * INTERVAL {
        if scheduler.round(now).is_some() {
            scheduler.send_requests(&plane.board, now, false, |_, _, _| {});
        }
        plane.tick(now);
        let is_suspect = !plane.board.alive().is_alive(PEER);
        assert_eq!(
            is_suspect,
            now - started >= 2 * INTERVAL + REPLY_TIMEOUT,
            "{} us after the start",
            (now - started) / 1000
        );
        now += ROUND;
    }
}
