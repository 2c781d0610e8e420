//! Tests for rejected batches and rejected flows.

use redirector_ebpf::tables::flow::FlowState;
use redirector_policy::codec::FrameError;
use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::world::{CLUSTER, Node, SECOND, World, key};
use crate::flow_sync::Received;
use crate::flow_sync::counters::SyncState;
use crate::flow_sync::receiver::BatchOutcome;
use crate::flow_sync::wire::{BatchError, BatchStatus, BatchWriter, FlowCopy, Header, Response, Source};

const HEADER: Header = Header {
    cluster: CLUSTER,
    sender: NodeId(1),
    incarnation: 9,
    sequence: 5,
    receiver_incarnation: 2,
    is_in_sync: true,
    slot_table_version: 1,
};

fn flow(port: u16) -> FlowCopy {
    FlowCopy {
        key: key(port),
        state: FlowState::Established,
        service: 0,
        backend: 0,
        idle_s: 3,
        age_ms: 60_000,
        serial: 4,
        source: Source::NONE,
    }
}

fn batch(header: Header, flows: &[FlowCopy], backend: &str) -> Vec<u8> {
    let mut writer = BatchWriter::new(header, 10_000);
    flows.iter().for_each(|flow| writer.push(flow, "web", backend).expect("there is room"));
    writer.finish()
}

/// Node 2 receives a batch. It has no flows before.
fn receive(world: &mut World, from: NodeId, bytes: &[u8]) -> BatchOutcome {
    let now = world.now;
    let Node { receiver, flows, names, .. } = world.node_mut(NodeId(2));
    receiver.handle_batch(from, bytes, flows, names, Time::from_nanos(now))
}

fn status(outcome: &BatchOutcome) -> (BatchStatus, u64) {
    let response = Response::read(&outcome.response, CLUSTER).expect("a valid answer");
    (response.status, response.sequence)
}

#[test]
fn rejected_batch_has_no_effect() {
    let mut world = World::new(2);
    let valid = batch(HEADER, &[flow(1)], "pool/b1");
    let mut damaged = valid.clone();
    damaged[60] ^= 1;
    for (bytes, from, rejected, answered) in [
        (damaged, 1, BatchError::Frame(FrameError::Damaged), BatchStatus::Damaged),
        (valid[..50].to_vec(), 1, BatchError::Frame(FrameError::Damaged), BatchStatus::Damaged),
        (valid.clone(), 3, BatchError::Invalid("sender"), BatchStatus::Rejected),
        (
            batch(Header { cluster: 8, ..HEADER }, &[], ""),
            1,
            BatchError::Frame(FrameError::Foreign),
            BatchStatus::Rejected,
        ),
        (vec![0; 300 << 10], 1, BatchError::Invalid("length"), BatchStatus::Rejected),
    ] {
        let outcome = receive(&mut world, NodeId(from), &bytes);
        assert_eq!((outcome.rejected, status(&outcome).0), (Some(rejected), answered));
    }
    let node = world.node(NodeId(2));
    assert!(node.flows.is_empty() && node.replicas.len() == 0 && world.complete(NodeId(2)).is_empty());
    assert_eq!(node.receiver.counters, Received { damaged: 2, rejected: 3, ..Received::default() });
    assert_eq!(status(&receive(&mut world, NodeId(1), &valid)), (BatchStatus::Stored, 5));
    assert_eq!(world.node(NodeId(2)).flows.len(), 1);
    assert!(world.complete(NodeId(2)).contains(&NodeId(1)));
}

#[test]
fn overtaken_batch_has_no_effect() {
    let mut world = World::new(2);
    let closing = FlowCopy { state: FlowState::Closing, ..flow(1) };
    receive(&mut world, NodeId(1), &batch(Header { sequence: 6, ..HEADER }, &[closing], "pool/b1"));
    let late = batch(HEADER, &[flow(1), flow(2)], "pool/b1");
    assert_eq!(status(&receive(&mut world, NodeId(1), &late)), (BatchStatus::Stale, 6));
    assert_eq!(world.node(NodeId(2)).flow(1).map(|flow| flow.state()), Some(FlowState::Closing));
    assert!(world.node(NodeId(2)).flow(2).is_none());
    // A new incarnation of the sender starts its sequence again.
    let restarted = batch(Header { incarnation: 10, ..HEADER }, &[flow(2)], "pool/b1");
    assert_eq!(status(&receive(&mut world, NodeId(1), &restarted)), (BatchStatus::Stored, 5));
}

#[test]
fn batch_for_an_earlier_incarnation_does_not_complete_the_sync() {
    let mut world = World::new(2);
    receive(&mut world, NodeId(1), &batch(Header { receiver_incarnation: 3, ..HEADER }, &[], ""));
    assert!(world.complete(NodeId(2)).is_empty());
    receive(&mut world, NodeId(1), &batch(Header { sequence: 6, slot_table_version: 0, ..HEADER }, &[], ""));
    assert!(world.complete(NodeId(2)).is_empty(), "the slot table is older");
    receive(&mut world, NodeId(1), &batch(Header { sequence: 7, ..HEADER }, &[], ""));
    assert!(world.complete(NodeId(2)).contains(&NodeId(1)));
}

#[test]
fn expired_flows_and_unknown_names_are_not_stored() {
    let mut world = World::new(2);
    let unknown = receive(&mut world, NodeId(1), &batch(HEADER, &[flow(1), flow(2)], "pool/nobody"));
    assert_eq!(Response::read(&unknown.response, CLUSTER).unwrap().missed, [0, 1]);
    assert_eq!(status(&unknown), (BatchStatus::UnknownNames, 5));
    let over = FlowCopy { state: FlowState::Closing, idle_s: 8000, ..flow(3) };
    let outcome = receive(&mut world, NodeId(1), &batch(Header { sequence: 6, ..HEADER }, &[over], "pool/b1"));
    assert!(Response::read(&outcome.response, CLUSTER).unwrap().missed.is_empty());
    assert!(world.node(NodeId(2)).flows.is_empty());
    let counters = world.node(NodeId(2)).receiver.counters;
    assert_eq!((counters.unknown_names, counters.kept, counters.applied), (2, 1, 0));
}

#[test]
fn returned_peer_is_not_in_sync_until_it_knows_the_names_of_the_flows() {
    let mut world = World::new(2);
    world.record(NodeId(1), 1, 1, FlowState::Established);
    let mut now = world.now;
    let Node { machine, flows, names, .. } = world.node_mut(NodeId(1));
    machine.handle_connected(&[NodeId(2)]);
    for (status, missed, expected) in
        [(BatchStatus::UnknownNames, vec![0], SyncState::Syncing), (BatchStatus::Stored, vec![], SyncState::InSync)]
    {
        for _ in 0..20 {
            now += SECOND / 10;
            let time = Time::from_nanos(now);
            machine.handle_tick(flows, time);
            for batch in machine.poll_batches(flows, names, time) {
                let sequence = batch.sequence;
                let response = Response {
                    status,
                    node: NodeId(2),
                    cluster: CLUSTER,
                    incarnation: 7,
                    sequence,
                    missed: missed.clone(),
                };
                machine.handle_response(NodeId(2), sequence, Some(response), time);
            }
        }
        assert_eq!(machine.counters(Time::from_nanos(now))[&NodeId(2)].state, expected);
    }
}

/// After any bogus response, the flows stay queued and are sent again.
#[test]
fn false_responses_acknowledge_nothing() {
    let mut world = World::new(2);
    world.record(NodeId(1), 1, 1, FlowState::Established);
    let now = world.now + SECOND;
    let Node { machine, flows, names, .. } = world.node_mut(NodeId(1));
    machine.handle_connected(&[NodeId(2)]);
    machine.handle_tick(flows, Time::from_nanos(now));
    machine.handle_tick(flows, Time::from_nanos(now + SECOND));
    let mut at = now + SECOND;
    let valid = Response {
        status: BatchStatus::Stored,
        node: NodeId(2),
        cluster: CLUSTER,
        incarnation: 7,
        sequence: 0,
        missed: Vec::new(),
    };
    for false_response in [
        Response { sequence: 4_711, ..valid.clone() },
        Response { node: NodeId(3), ..valid.clone() },
        Response { status: BatchStatus::Stale, sequence: u64::MAX, ..valid.clone() },
        Response { status: BatchStatus::Stale, sequence: 0, ..valid.clone() },
        Response { status: BatchStatus::Rejected, ..valid.clone() },
        Response { incarnation: 8, missed: (0..=u16::MAX).collect(), ..valid },
    ] {
        at += 10 * SECOND;
        machine.handle_tick(flows, Time::from_nanos(at));
        let batches = machine.poll_batches(flows, names, Time::from_nanos(at));
        assert_eq!(batches.len(), 1);
        machine.handle_response(NodeId(2), batches[0].sequence, Some(false_response), Time::from_nanos(at));
        assert_eq!(machine.counters(Time::from_nanos(at))[&NodeId(2)].acknowledged, 0);
    }
}

#[test]
fn received_flow_keeps_its_age_and_idle_time() {
    let mut world = World::new(2);
    receive(&mut world, NodeId(1), &batch(HEADER, &[flow(1)], "pool/b2"));
    let flow = world.node(NodeId(2)).flow(1).expect("the flow was stored");
    assert!(
        flow.entry.is_assured() && flow.entry.idle(world.now) == 4,
        "one second is added, because clocks are truncated"
    );
    assert_eq!((flow.record.since, flow.record.serial.0), (world.now - 60 * SECOND, 4));
    assert_eq!((world.backend(NodeId(2), 1), flow.record.service), (Some("pool/b2"), 102));
}
