//! When a node serves a flow from its copy, and when it passes the packet on.

use redirector_ebpf::tables::path::alive;
use redirector_ebpf::tables::{BackendState, MaglevEntry};
use redirector_policy::backend::BackendId;

use super::*;

const SECOND: u64 = 1_000_000_000;

/// Returns node 1, with copies of a connection and a stream of node 2. Both are one second old.
fn with_copies() -> MemoryTables {
    let mut tables = node::node(1);
    let backend = node::backend(&tables, "l2/a");
    node::set_maglev_entries(&mut tables, "l2", MaglevEntry::new(backend, backend, true));
    node::set_ranks(&mut tables, [1, 2, 0, 0]);
    for packet in [https(1).syn(), https(1), https(1), sip(1), sip(1)] {
        tables.now.update(|now| now + SECOND / 100);
        node::send(&tables, &packet.bytes());
    }
    node::set_only_backend(&mut tables, "l2/b");
    node::set_ranks(&mut tables, [2, 1, 0, 0]);
    tables.now.update(|now| now + SECOND);
    tables
}

/// Asserts the reason for a packet of each flow, on the slow and on the fast path.
#[track_caller]
fn assert_reason_after(change: impl Fn(&mut MemoryTables), reason: Reason) {
    for packet in [https(1), sip(1)] {
        let [slow, fast] = [with_copies(), with_copies()].map(|mut tables| {
            change(&mut tables);
            tables
        });
        let done = node::send(&slow, &packet.bytes());
        assert_eq!(done.verdict.reason, reason);
        assert!(reason != Reason::Served || done.context.backend == node::backend(&slow, "l2/a"));
        // The first packet may stamp the entry.
        for _ in 0..2 {
            assert_eq!(node::send_fast(&fast, &packet.bytes()), (reason, done.bytes.clone()));
        }
    }
}

#[test]
fn copy_serves_only_on_the_list_of_its_slot() {
    assert_reason_after(|_| {}, Reason::Served);
    assert_reason_after(ranks([2, 3, 4, 1]), Reason::Served);
    assert_reason_after(ranks([2, 3, 4, 5]), Reason::Forwarded);
}

#[test]
fn copy_serves_only_an_active_backend_with_a_live_path() {
    use BackendState::{Closed, Draining, Fenced, Paused, Refusing, Rehashed, Unhealthy, Unreachable};
    let backend = BackendId(node::backend(&node::node(1), "l2/a"));
    for state in [Draining, Unhealthy, Refusing, Unreachable, Rehashed, Closed, Paused, Fenced] {
        assert_reason_after(|tables| _ = tables.desired.overlay.states.insert(backend, state), Reason::Forwarded);
    }
    assert_reason_after(
        |tables| tables.paths_off.extend(tables.desired.backends[&backend.0].paths.map(|path| (path, alive::OFF))),
        Reason::ForwardedFinal,
    );
}

#[test]
fn copy_serves_the_end_of_its_connection_and_reports_it() {
    for packet in [https(1).fin(), https(1).rst()] {
        let tables = with_copies();
        tables.flow_events.take();
        assert_eq!(node::send_fast(&tables, &packet.bytes()).0, Reason::Served);
        assert!(matches!(tables.flow_events.take()[..], [event] if event.entry.is_closed()));
    }
}

#[test]
fn copy_reports_a_packet_whose_flow_is_about_to_expire_on_its_owner() {
    let tables = with_copies();
    tables.flow_events.take();
    for (pause_s, events) in [(1_000, 0), (7_000, 1)] {
        tables.now.update(|now| now + pause_s * SECOND);
        assert_eq!(node::send_fast(&tables, &https(1).bytes()).0, Reason::Served);
        assert_eq!(tables.flow_events.take().len(), events);
    }
}
