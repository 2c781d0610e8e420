//! Tracked flows on the node that serves them: stateful services, migrating Maglev entries, and flow entries.

use std::ops::Range;

use fixtures::decode::Body;
use fixtures::node;
use fixtures::node::{Done, advance_ms, backend, pool, send, set_maglev_entries};
use fixtures::packet::{Packet, tcp, udp};
use redirector_dataplane::maps::in_memory::MemoryTables;
use redirector_ebpf::reason::Reason;
use redirector_ebpf::tables::flow::{FlowEntry, FlowState};
use redirector_ebpf::tables::service::option;
use redirector_ebpf::tables::{BackendState, MaglevEntry};
use redirector_policy::backend::BackendId;

use super::{http, https, sip};

/// Node 1 as the only node of all slots. All Maglev entries have these backends.
fn owner(current: &str, previous: &str) -> MemoryTables {
    let mut tables = node::with_ranks([1, 0, 0, 0]);
    let maglev_entry = MaglevEntry::new(backend(&tables, current), backend(&tables, previous), false);
    set_maglev_entries(&mut tables, "l2", maglev_entry);
    tables
}

fn served(tables: &MemoryTables, label: &str, packet: &Packet, by: &str, known: bool, notes: &[Reason]) -> Done {
    let done = send(tables, &packet.bytes());
    assert_eq!(done.verdict.reason, Reason::Served, "{label}");
    assert_eq!(done.context.backend, backend(tables, by), "{label}: not served by {by}");
    assert_eq!((done.context.has_flow_entry, &done.notes[..]), (known, notes), "{label}");
    done
}

/// The state of the only flow entry, and whether it is assured.
fn only_flow(tables: &MemoryTables) -> (FlowState, bool) {
    let [(_, entry)] = tables.entries(false)[..] else { panic!("one flow") };
    (FlowEntry(entry).state(), FlowEntry(entry).is_assured())
}

const RECORDED: &[Reason] = &[Reason::FlowInserted];

#[test]
fn flow_of_stateful_service_keeps_its_backend() {
    let mut tables = owner("l2/a", "l2/a");
    served(&tables, "SYN", &https(1).syn(), "l2/a", false, RECORDED);
    served(&tables, "ACK", &https(1), "l2/a", true, &[]);
    served(&tables, "first datagram", &sip(1), "l2/a", false, RECORDED);
    node::set_only_backend(&mut tables, "l2/b");
    served(&tables, "data of a known flow", &https(1), "l2/a", true, &[]);
    served(&tables, "retransmitted SYN of a known flow", &https(1).syn(), "l2/a", true, &[]);
    served(&tables, "datagram of a known flow", &sip(1), "l2/a", true, &[]);
    served(&tables, "new flow", &https(2).syn(), "l2/b", false, RECORDED);
    let v6 = tcp("[2001:db8:7::7]:1", "[2001:db8:100::1]:443");
    served(&tables, "new IPv6 flow", &v6.clone().syn(), "l2/b", false, RECORDED);
    served(&tables, "known IPv6 flow", &v6, "l2/b", true, &[]);
    assert_eq!((tables.entries(false).len(), tables.entries(true).len()), (3, 1));
}

#[test]
fn migrating_entry_keeps_old_flows_on_previous_backend() {
    let mut tables = owner("l2/b", "l2/a");
    served(&tables, "SYN of a new flow", &http(1).syn(), "l2/b", false, RECORDED);
    served(&tables, "data of the new flow", &http(1), "l2/b", true, &[]);
    served(&tables, "data of an unknown flow", &http(2), "l2/a", false, RECORDED);
    served(&tables, "more data of that flow", &http(2), "l2/a", true, &[]);
    let id = pool(&tables, "l2");
    let now = tables.now.get();
    tables.pools.get_mut(&id).unwrap().migrating_until = now + 1;
    served(&tables, "unknown datagram before `migrating_until`", &sip(1), "l2/a", false, RECORDED);
    tables.now.set(now + 1);
    served(&tables, "unknown datagram after `migrating_until`", &sip(2), "l2/b", false, RECORDED);
    served(&tables, "datagram of the flow on the previous backend", &sip(1), "l2/a", true, &[]);
}

/// Backend l2/a goes into this state, and new flows get l2/b.
fn change_state(tables: &mut MemoryTables, state: BackendState) {
    let previous = backend(tables, "l2/a");
    let maglev_entry = MaglevEntry::new(backend(tables, "l2/b"), previous, true);
    set_maglev_entries(tables, "l2", maglev_entry);
    tables.desired.overlay.states.insert(BackendId(previous), state);
}

/// The previous backend of the Maglev entries is down, and its clients must get a TCP reset.
#[test]
fn unknown_flows_of_down_backend_are_reset_and_others_served() {
    let mut tables = owner("l2/b", "l2/a");
    send(&tables, &https(1).syn().bytes());
    let entry_count = |tables: &MemoryTables| tables.entries(false).len() + tables.entries(true).len();
    change_state(&mut tables, BackendState::Unreachable);
    tables.pools.values_mut().for_each(|pool| pool.migrating_until = u64::MAX);
    served(&tables, "known flow on the alive backend", &https(1), "l2/b", true, &[]);
    served(&tables, "new flow", &https(2).syn(), "l2/b", false, RECORDED);
    served(&tables, "datagram of an unknown flow", &sip(1), "l2/b", false, RECORDED);
    let before = entry_count(&tables);
    let data = |from: &str, to: &str| {
        tcp(from, to).flags(|tcp| (tcp.sequence_number, tcp.acknowledgment_number, tcp.ack) = (1_000, 77_000, true))
    };
    for (from, to) in [("192.0.2.7:9", "198.51.100.1:443"), ("[2001:db8:7::7]:9", "[2001:db8:100::1]:443")] {
        let done = send(&tables, &data(from, to).bytes());
        assert_eq!((done.verdict.reason, &done.notes[..]), (Reason::TcpResetSent, &[Reason::FlowReset][..]));
        let reply = fixtures::decode::decode(&done.bytes);
        let Body::Tcp(reset, payload) = &reply.outer().body else { panic!("{reply:?}") };
        // RFC 9293, section 3.10.7.1: the reset of a segment with ACK takes its acknowledgment number as sequence.
        assert!(reset.rst && !reset.ack && reset.sequence_number == 77_000 && payload.is_empty(), "{reset:?}");
    }
    let reset = tcp("192.0.2.7:9", "198.51.100.1:443").rst();
    assert_eq!(send(&tables, &reset.bytes()).verdict.reason, Reason::NoServiceDrop, "a reset must not get a reset");
    assert_eq!(entry_count(&tables), before, "a reset flow was added to the flow table");
}

/// The backend may have returned. It would accept a connection that the node then resets.
#[test]
fn syn_for_an_unreachable_backend_is_dropped() {
    let mut tables = owner("l2/a", "l2/a");
    let only = BackendId(backend(&tables, "l2/a"));
    tables.desired.overlay.states.insert(only, BackendState::Unreachable);
    assert_eq!(send(&tables, &https(1).syn().bytes()).verdict.reason, Reason::NoBackend);
}

/// The flow follows the hash while the table has no room for it.
#[test]
fn scheduled_udp_flow_keeps_its_backend_when_it_gets_an_entry() {
    let mut tables = owner("l2/a", "l2/a");
    let services = tables.desired.services.values_mut().chain(tables.desired.ranges.values_mut());
    services.for_each(|service| service.options |= option::SCHEDULED | option::ROUND_ROBIN);
    tables.service_cache = tables.desired.service_cache();
    let backends = |tables: &MemoryTables, ports: Range<u16>| -> Vec<u16> {
        ports.map(|port| send(tables, &sip(port).bytes()).context.backend).collect()
    };
    tables.desired.node.flow_inserts_per_s = 1;
    let without_room = backends(&tables, 1..9);
    tables.desired.node.flow_inserts_per_s = 0;
    assert_eq!(backends(&tables, 1..9), without_room);

    advance_ms(&tables, 180_000);
    assert!(backends(&tables, 9..17).contains(&backend(&tables, "l2/b")), "the scheduler must resume");
}

/// A retransmission may open the connection a second time, on another node and another backend.
#[test]
fn syn_loses_its_data_only_if_a_scheduler_chooses_its_backend() {
    let mut tables = owner("l2/a", "l2/a");
    let data = |tables: &MemoryTables, packet: Packet| {
        let seen = fixtures::decode::decode(&send(tables, &packet.syn().sized(101).bytes()).bytes);
        let Body::Tcp(_, data) = &seen.inner().body else { panic!("{seen:?}") };
        data.len()
    };
    assert_eq!(data(&tables, https(1)), 101);
    tables.desired.services.values_mut().for_each(|service| service.options |= option::SCHEDULED | option::ROUND_ROBIN);
    tables.service_cache = tables.desired.service_cache();
    let with_options = https(3).options(8).flags(|tcp| tcp.set_options_raw(&[1; 40]).unwrap());
    for packet in [https(2), with_options, tcp("[2001:db8:7::7]:1", "[2001:db8:100::1]:443")] {
        assert_eq!(data(&tables, packet), 0);
    }
}

/// The flow table still has entries from before the backend went down.
#[test]
fn known_flows_of_down_backend_are_reset() {
    let mut tables = owner("l2/a", "l2/a");
    for packet in [https(1).syn(), https(1), sip(1)] {
        send(&tables, &packet.bytes());
    }
    change_state(&mut tables, BackendState::Unreachable);
    // A dead host may have thousands of connections, so the reply limit must not hold back their resets.
    tables.desired.node.replies = 1;
    for _ in 0..2 {
        assert_eq!(send(&tables, &https(1).bytes()).verdict.reason, Reason::TcpResetSent);
    }
    let closed = tables.entries(false).into_iter().filter(|(_, entry)| FlowEntry(*entry).is_closed()).count();
    assert_eq!(closed, 1, "a connection that was reset must not count as open");
    served(&tables, "new connection from the same client port", &https(1).syn(), "l2/b", true, &[]);
    served(&tables, "data of the new connection", &https(1), "l2/b", true, &[]);
    served(&tables, "datagram of a known UDP flow", &sip(1), "l2/b", true, &[]);
    served(&tables, "next datagram of that flow", &sip(1), "l2/b", true, &[]);
}

/// The same flows while the backend is in each state. All have sent packets until now, and some are not tracked.
#[test]
fn state_of_backend_decides_about_its_flows() {
    use BackendState::{Active, Draining, Refusing, Rehashed, Unhealthy, Unreachable};
    const RESET: &str = "reset";
    for (state, tcp, datagram, unknown_tcp, unknown_datagram) in [
        (Active, "l2/a", "l2/a", "l2/a", "l2/a"),
        (Draining, "l2/a", "l2/a", "l2/a", "l2/a"),
        (Unhealthy, "l2/a", "l2/a", "l2/a", "l2/b"),
        (Refusing, "l2/a", "l2/b", "l2/a", "l2/b"),
        (Unreachable, RESET, "l2/b", RESET, "l2/b"),
        (Rehashed, "l2/b", "l2/b", "l2/b", "l2/b"),
    ] {
        let mut tables = owner("l2/a", "l2/a");
        for packet in [https(1).syn(), https(1), sip(1)] {
            send(&tables, &packet.bytes());
        }
        advance_ms(&tables, 2);
        [https(1), sip(1)].iter().for_each(|packet| drop(send(&tables, &packet.bytes())));
        change_state(&mut tables, state);
        tables.pools.values_mut().for_each(|pool| pool.migrating_until = u64::MAX);
        let flows = [
            ("tracked connection", https(1), tcp),
            ("tracked UDP flow", sip(1), datagram),
            ("unknown connection", https(2), unknown_tcp),
            ("unknown UDP flow", sip(2), unknown_datagram),
            ("connection of a stateless service", http(3), unknown_tcp),
            ("new connection", https(4).syn(), "l2/b"),
        ];
        for (label, packet, expected) in flows {
            let done = send(&tables, &packet.bytes());
            let label = format!("{label}, backend is {state:?}");
            if expected == RESET {
                assert_eq!(done.verdict.reason, Reason::TcpResetSent, "{label}");
            } else {
                assert_eq!(
                    (done.verdict.reason, done.context.backend),
                    (Reason::Served, backend(&tables, expected)),
                    "{label}"
                );
            }
        }
    }
}

/// No other backend can serve: all Maglev entries name l2/a.
#[test]
fn closed_and_fenced_backends_reject_clients() {
    use Reason::{IcmpUnreachableSent, Served, TcpResetSent};
    let https6 = |client: u16| tcp(&format!("[2001:db8:7::7]:{client}"), "[2001:db8:100::1]:443");
    let sip6 = |client: u16| udp(&format!("[2001:db8:7::7]:{client}"), "[2001:db8:100::1]:5060");
    for (state, of_connection) in [
        (BackendState::Closed, Served),
        (BackendState::Fenced, TcpResetSent),
        (BackendState::Paused, Reason::NoBackend),
    ] {
        let mut tables = owner("l2/a", "l2/a");
        for packet in [https(1).syn(), https(1), sip(1), https6(1).syn(), https6(1), sip6(1)] {
            assert_eq!(send(&tables, &packet.bytes()).verdict.reason, Served);
        }
        tables.desired.overlay.states = tables.desired.backends.keys().map(|id| (BackendId(*id), state)).collect();
        if state == BackendState::Paused {
            node::set_ranks(&mut tables, [1, 2, 0, 0]);
            for packet in [https(1), https(3).syn(), sip(1), http(1)] {
                assert_eq!(send(&tables, &packet.bytes()).verdict.reason, Reason::ForwardedFinal);
            }
            for (packet, expected) in
                [(sip(3), Reason::ReplyViaKernel), (sip(1), Reason::ReplyViaKernel), (https(1), Reason::NoBackend)]
            {
                assert_eq!(send(&tables, &packet.final_from(2).bytes()).verdict.reason, expected);
            }
            tables.desired.alive.set(2, false);
        }
        for (label, packet, expected) in [
            ("tracked connection", https(1), of_connection),
            ("tracked connection, IPv6", https6(1), of_connection),
            ("connection of a stateless service", http(1), of_connection),
            ("new connection", https(2).syn(), TcpResetSent),
            ("repeated SYN", https(2).syn(), TcpResetSent),
            ("new connection, IPv6", https6(2).syn(), TcpResetSent),
            ("new connection of a stateless service", http(2).syn(), TcpResetSent),
            ("old UDP flow", sip(1), IcmpUnreachableSent),
            ("old UDP flow, IPv6", sip6(1), IcmpUnreachableSent),
            ("new UDP flow", sip(2), IcmpUnreachableSent),
        ] {
            advance_ms(&tables, 100);
            assert_eq!(send(&tables, &packet.bytes()).verdict.reason, expected, "{label}, backend is {state:?}");
        }
    }
}

/// An assured connection on l2/a, while new flows get l2/b.
fn established_on_a(state: BackendState) -> MemoryTables {
    let mut tables = owner("l2/a", "l2/a");
    send(&tables, &https(1).syn().bytes());
    advance_ms(&tables, 5);
    send(&tables, &https(1).bytes());
    change_state(&mut tables, state);
    tables
}

#[test]
fn forged_syn_or_reset_does_not_weaken_a_connection() {
    let tables = established_on_a(BackendState::Draining);
    let reset = https(1).flags(|tcp| (tcp.rst, tcp.sequence_number) = (true, 0x5eed_0000));
    for (label, forged) in
        [("SYN", vec![https(1).syn()]), ("RST", vec![reset.clone()]), ("both", vec![reset, https(1).syn()])]
    {
        for packet in forged {
            served(&tables, label, &packet, "l2/a", true, &[]);
        }
        advance_ms(&tables, 1_000);
        served(&tables, "the connection's next packet", &https(1), "l2/a", true, &[]);
        advance_ms(&tables, 1_000);
        served(&tables, "its packet after that", &https(1), "l2/a", true, &[]);
        assert_eq!(only_flow(&tables), (FlowState::Established, true), "after a forged {label}");
    }
}

#[test]
fn port_that_is_reused_at_once_leaves_a_draining_backend_only_after_a_real_end() {
    let segment = |sequence| https(1).sized(0).flags(|tcp| tcp.sequence_number = sequence);
    for (end, by) in [(5_000, "l2/b"), (5_001, "l2/a")] {
        for is_fin in [true, false] {
            let tables = established_on_a(BackendState::Draining);
            served(&tables, "an ACK", &segment(5_000), "l2/a", true, &[]);
            let last = if is_fin { segment(end).fin() } else { segment(end).rst() };
            served(&tables, "the end", &last, "l2/a", true, &[]);
            served(&tables, "the next SYN", &https(1).syn(), by, true, &[]);
        }
    }
}

/// The client's port is used again, for example by a NAT gateway.
#[test]
fn new_connection_leaves_backend_that_gets_no_new_flows() {
    for state in [BackendState::Draining, BackendState::Unhealthy] {
        let tables = established_on_a(state);
        for (label, by) in
            [("SYN", "l2/a"), ("SYN after 1 s", "l2/a"), ("SYN after 2 s", "l2/a"), ("SYN after 3 s", "l2/b")]
        {
            served(&tables, label, &https(1).syn(), by, true, &[]);
            advance_ms(&tables, 1_000);
        }
        served(&tables, "data of the new connection", &https(1), "l2/b", true, &[]);
    }
    for state in [BackendState::Refusing, BackendState::Unreachable, BackendState::Rehashed] {
        served(&established_on_a(state), "SYN at once", &https(1).syn(), "l2/b", true, &[]);
    }
    let tables = established_on_a(BackendState::Active);
    advance_ms(&tables, 60_000);
    served(&tables, "SYN to a backend that gets new flows", &https(1).syn(), "l2/a", true, &[]);
}

#[test]
fn flow_that_begins_with_its_end_is_closing() {
    let tables = owner("l2/b", "l2/a");
    let state = || only_flow(&tables).0;
    served(&tables, "FIN of an unknown connection", &https(1).fin(), "l2/a", false, RECORDED);
    assert_eq!(state(), FlowState::Closing);
    served(&tables, "its last ACK", &https(1), "l2/a", true, &[]);
    assert_eq!(state(), FlowState::Closing);
}

#[test]
fn second_packet_assures_flow_and_fin_closes_it() {
    let tables = owner("l2/a", "l2/a");
    let state = || only_flow(&tables);
    send(&tables, &https(1).syn().bytes());
    assert_eq!(state(), (FlowState::SynSent, false));
    advance_ms(&tables, 5);
    send(&tables, &https(1).syn().bytes());
    assert_eq!(state(), (FlowState::SynSent, false), "a retransmitted SYN does not assure the flow");
    send(&tables, &https(1).bytes());
    assert_eq!(state(), (FlowState::Midstream, true), "only the handshake");
    send(&tables, &https(1).bytes());
    assert_eq!(state(), (FlowState::Established, true));
    send(&tables, &https(1).fin().bytes());
    assert_eq!(state(), (FlowState::Closing, true));
    send(&tables, &https(1).bytes());
    assert_eq!(state(), (FlowState::Closing, true), "state after the last ACK");
    send(&tables, &https(1).rst().bytes());
    assert!(FlowEntry(tables.entries(false)[0].1).is_reset(), "a RST shows that the flow is not half-closed");
    let reopened = send(&tables, &https(1).syn().bytes());
    assert!(reopened.context.has_flow_entry);
    assert_eq!(state(), (FlowState::SynSent, false), "new connection from the same client port");
}

/// Midstream pickup: a flow whose SYN the node did not see gets an entry. It becomes assured after 4 s.
#[test]
fn midstream_flow_is_assured_after_minimum_age() {
    let mut tables = owner("l2/b", "l2/a");
    tables.desired.node.emit_flow_events = 1;
    served(&tables, "first packet goes to the previous backend", &https(1), "l2/a", false, RECORDED);
    for _ in 0..4 {
        advance_ms(&tables, 1_000);
        served(&tables, "more packets", &https(1), "l2/a", true, &[]);
        assert_eq!(only_flow(&tables), (FlowState::Midstream, false));
    }
    assert!(tables.flow_events.borrow().is_empty(), "a midstream flow was replicated before it was assured");
    advance_ms(&tables, 100);
    served(&tables, "packet after 4 s", &https(1), "l2/a", true, &[]);
    assert_eq!(only_flow(&tables), (FlowState::Established, true));
    assert_eq!(tables.flow_events.borrow().len(), 1);

    let mut tables = owner("l2/b", "l2/a");
    tables.desired.node.emit_flow_events = 1;
    send(&tables, &https(1).bytes());
    for _ in 0..3 {
        advance_ms(&tables, 1_000);
        served(&tables, "FIN", &https(1).fin(), "l2/a", true, &[]);
        assert_eq!(
            only_flow(&tables),
            (FlowState::Closing, false),
            "a closing flow must not keep its Maglev entry migrating"
        );
    }
    assert!(tables.flow_events.borrow().is_empty());
    advance_ms(&tables, 3_000);
    served(&tables, "new connection from the same client port", &https(1).syn(), "l2/b", true, &[]);
}

/// Lets all stateful services use another pool.
fn change_pool(tables: &mut MemoryTables, name: &str) {
    let other = pool(tables, name);
    let services = tables.desired.services.values_mut().chain(tables.desired.ranges.values_mut());
    services.filter(|service| service.tracking != 0).for_each(|service| service.pool = other);
    tables.service_cache = tables.desired.service_cache();
}

#[test]
fn connection_stays_on_its_backend_if_the_service_gets_another_pool() {
    let mut tables = owner("l2/a", "l2/a");
    send(&tables, &https(1).syn().bytes());
    change_pool(&mut tables, "ranked");
    served(&tables, "packet after the change", &https(1), "l2/a", true, &[]);
    served(&tables, "new connection", &https(2).syn(), "ranked/a", false, RECORDED);
    advance_ms(&tables, 4_000);
    served(&tables, "new connection from the same port", &https(1).syn(), "ranked/a", true, &[]);
    served(&tables, "its second packet", &https(1), "ranked/a", true, &[]);
}

#[test]
fn datagrams_go_to_the_other_pool() {
    let mut tables = owner("l2/a", "l2/a");
    served(&tables, "first datagram", &sip(1), "l2/a", false, RECORDED);
    change_pool(&mut tables, "ranked");
    served(&tables, "first datagram after the change", &sip(1), "ranked/a", false, RECORDED);
    served(&tables, "second datagram after the change", &sip(1), "ranked/a", true, &[]);
    assert_eq!(tables.entries(false).len(), 1, "the old flow entry was not replaced");
}

#[test]
fn flow_is_served_untracked_over_insert_limit_and_dropped_without_backend() {
    let mut tables = owner("l2/a", "l2/a");
    tables.desired.node.flow_inserts_per_s = 10;
    served(&tables, "below the flow insert limit", &https(1).syn(), "l2/a", false, RECORDED);
    served(&tables, "flow insert limit reached", &https(2).syn(), "l2/a", false, &[Reason::FlowInsertLimit]);
    set_maglev_entries(&mut tables, "l2", MaglevEntry::default());
    let done = send(&tables, &https(3).syn().bytes());
    assert_eq!((done.verdict.reason, done.notes.len()), (Reason::NoBackend, 0));
}

/// Node 1 has lost its agent, and hears node 2.
fn make_stale(tables: &mut MemoryTables) {
    node::set_ranks(tables, [1, 2, 0, 0]);
    tables.unfit.set(1, true);
    tables.desired.node.is_stale = 1;
}

#[test]
fn stale_node_leaves_a_new_connection_from_a_used_port_to_its_peer() {
    let [syn, ack, fin] = [https(1).syn(), https(1), https(1).fin()];
    for (label, earlier, idle_ms, packet) in [
        ("a retransmission", &[&syn][..], 1000, &syn),
        ("an open connection in use", &[&syn, &ack, &ack], 1000, &syn),
        ("a connection that has closed through a peer", &[&syn, &ack, &ack], 5000, &syn),
        ("a connection that has just closed", &[&syn, &ack, &fin], 1000, &syn),
        ("a closed connection", &[&syn, &ack, &fin], 5000, &syn),
        ("a SYN that has passed another node", &[&syn, &ack, &fin], 5000, &ack),
    ] {
        for previous in ["l2/a", "l2/b"] {
            let mut tables = owner("l2/a", previous);
            earlier.iter().for_each(|packet| drop(send(&tables, &packet.bytes())));
            make_stale(&mut tables);
            advance_ms(&tables, idle_ms);
            let are_forwarded =
                [packet, &ack].map(|packet| send(&tables, &packet.bytes()).verdict.reason == Reason::Forwarded);
            assert_eq!(are_forwarded, [true, true], "{label}, previous backend {previous}");
        }
    }
}

#[test]
fn stale_node_follows_the_entry_of_a_service_that_it_takes_for_stateless() {
    let mut tables = owner("l2/a", "l2/b");
    served(&tables, "SYN", &http(1).syn(), "l2/a", false, RECORDED);
    node::set_only_backend(&mut tables, "l2/b");
    make_stale(&mut tables);
    served(&tables, "known connection", &http(1), "l2/a", true, &[]);
}
