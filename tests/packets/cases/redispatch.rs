//! Redispatch: a new flow gets another backend while its own backend is suspect, i.e. has no alive path.

use fixtures::node;
use fixtures::node::{Done, backend, pool, send, set_maglev_entries, tuple};
use fixtures::packet::{Packet, tcp, udp};
use redirector_dataplane::maps::in_memory::MemoryTables;
use redirector_ebpf::flow_hash::FlowHash;
use redirector_ebpf::packet::{Tuple, protocol};
use redirector_ebpf::reason::Reason;
use redirector_ebpf::tables::path::{REPLICA_DELAY_NS, alive};
use redirector_ebpf::tables::{BackendState, MaglevEntry};
use redirector_policy::backend::BackendId;

const REDISPATCHED: &[Reason] = &[Reason::FlowInserted, Reason::FlowRedispatched];
const STAYS: &[Reason] = &[Reason::NoPathAlive];
const STAYS_NEW: &[Reason] = &[Reason::FlowInserted, Reason::NoPathAlive];

/// Node 1 as the only owner of all slots. These backends are suspect: all their paths are down.
fn owner_without(down: &[&str]) -> MemoryTables {
    let mut tables = node::with_ranks([1, 0, 0, 0]);
    tables.desired.slots.iter_mut().for_each(|slot| slot.version = 7);
    down.iter().for_each(|name| take_down(&mut tables, name));
    tables
}

fn take_down(tables: &mut MemoryTables, name: &str) {
    let paths = tables.desired.backends[&backend(tables, name)].paths;
    tables.paths_off.extend(paths.iter().filter(|path| **path != 0).map(|path| (*path, alive::OFF)));
}

/// The `at`-th client port from which a flow to this VIP and port has a Maglev entry with backend `of`.
fn client(tables: &MemoryTables, to: &str, protocol: u8, of: &str, at: usize) -> u16 {
    let vip: std::net::SocketAddr = to.parse().unwrap();
    let pool = tables.pools[&pool(tables, "l2")];
    let is_of = |port: &u16| {
        let tuple: Tuple = tuple(("192.0.2.7".parse().unwrap(), *port), (vip.ip(), vip.port()), protocol);
        let hash = FlowHash::of(&tables.desired.node.hash_key, &tuple, false);
        tables.tables[&pool.table][hash.maglev_index(pool.maglev_entries) as usize].backend() == backend(tables, of)
    };
    (1_000..60_000).filter(is_of).nth(at).expect("some flow has such a Maglev entry")
}

const HTTPS: &str = "198.51.100.1:443";
const HTTP: &str = "198.51.100.1:80";
const SIP: &str = "198.51.100.1:5060";

fn tcp_of(tables: &MemoryTables, to: &str, of: &str, at: usize) -> Packet {
    tcp(&format!("192.0.2.7:{}", client(tables, to, protocol::TCP, of, at)), to)
}

fn sip_of(tables: &MemoryTables, of: &str, at: usize) -> Packet {
    udp(&format!("192.0.2.7:{}", client(tables, SIP, protocol::UDP, of, at)), SIP)
}

fn served(tables: &MemoryTables, label: &str, packet: &Packet, notes: &[Reason]) -> Done {
    let done = send(tables, &packet.bytes());
    assert_eq!((done.verdict.reason, &done.notes[..]), (Reason::Served, notes), "{label}");
    done
}

fn stays(tables: &MemoryTables, label: &str, packet: &Packet, on: &str, notes: &[Reason]) {
    let done = served(tables, label, packet, notes);
    assert_eq!((done.context.backend, done.context.redispatched_from), (backend(tables, on), 0), "{label}");
}

#[test]
fn new_flow_of_suspect_backend_gets_another_and_keeps_it() {
    let mut tables = owner_without(&["l2/a"]);
    let suspect = backend(&tables, "l2/a");
    let mut counts = [0; 3];
    for at in 0..60 {
        for (first, later) in [
            (tcp_of(&tables, HTTPS, "l2/a", at).syn(), tcp_of(&tables, HTTPS, "l2/a", at)),
            (sip_of(&tables, "l2/a", at), sip_of(&tables, "l2/a", at)),
        ] {
            let done = served(&tables, "first packet", &first, REDISPATCHED);
            let got = done.context.backend;
            assert!(got != suspect && done.context.redispatched_from == suspect, "{:?}", done.context);
            assert_eq!(done.bytes[..6], node::backend_mac(&tables, got), "the packet was not sent to the new backend");
            counts[usize::from(got != backend(&tables, "l2/b"))] += 1;
            let off = std::mem::take(&mut tables.paths_off);
            for at in [1, 1_000] {
                tables.now.set(tables.now.get() + at * 1_000_000);
                let done = served(&tables, "later packet while the suspect backend is alive again", &later, &[]);
                assert_eq!(
                    (done.context.backend, done.context.has_flow_entry, done.context.redispatched_from),
                    (got, true, 0)
                );
            }
            tables.paths_off = off;
            assert_eq!(served(&tables, "later packet while the backend is suspect", &later, &[]).context.backend, got);
        }
    }
    assert!(counts[0] > 30 && counts[1] > 30, "the flows are not spread over both other backends: {counts:?}");
    let other = tcp_of(&tables, HTTPS, "l2/b", 0).syn();
    stays(&tables, "new flow on an alive backend", &other, "l2/b", &[Reason::FlowInserted]);
}

#[test]
fn retransmitted_syn_leaves_suspect_backend_and_established_flow_stays() {
    let mut tables = owner_without(&[]);
    let [opening, established] = [0, 1].map(|at| tcp_of(&tables, HTTPS, "l2/a", at));
    let [single_datagram, established_udp] = [0, 1].map(|at| sip_of(&tables, "l2/a", at));
    for packet in [opening.clone().syn(), established.clone().syn(), single_datagram.clone(), established_udp.clone()] {
        stays(&tables, "first packet", &packet, "l2/a", &[Reason::FlowInserted]);
    }
    tables.now.set(tables.now.get() + 5_000_000);
    stays(&tables, "ACK after the SYN", &established, "l2/a", &[]);
    stays(&tables, "second datagram", &established_udp, "l2/a", &[]);
    take_down(&mut tables, "l2/a");
    let done = served(&tables, "retransmitted SYN", &opening.clone().syn(), &[Reason::FlowRedispatched]);
    assert!(done.context.has_flow_entry && done.context.redispatched_from == backend(&tables, "l2/a"));
    let got = done.context.backend;
    assert_eq!(served(&tables, "data after the redispatch", &opening, &[]).context.backend, got);
    stays(&tables, "established flow", &established, "l2/a", STAYS);
    stays(&tables, "SYN on the tuple of an established flow", &established.syn(), "l2/a", STAYS);
    stays(&tables, "established UDP flow", &established_udp, "l2/a", STAYS);
    stays(&tables, "second datagram of a UDP flow whose first reached the backend", &single_datagram, "l2/a", STAYS);
}

#[test]
fn flow_without_entry_is_not_redispatched() {
    let mut tables = owner_without(&["l2/a"]);
    stays(&tables, "stateless service without migration", &tcp_of(&tables, HTTP, "l2/a", 0).syn(), "l2/a", STAYS);
    stays(&tables, "flow whose SYN another node saw", &tcp_of(&tables, HTTPS, "l2/a", 0), "l2/a", STAYS_NEW);
    tables.desired.node.flow_inserts_per_s = 1;
    let spent = [Reason::FlowInsertLimit, Reason::NoPathAlive];
    served(&tables, "last flow below the insert limit", &tcp_of(&tables, HTTPS, "l2/a", 1).syn(), REDISPATCHED);
    let next = tcp_of(&tables, HTTPS, "l2/a", 2);
    stays(&tables, "new flow above the insert limit", &next.clone().syn(), "l2/a", &spent);
    stays(&tables, "second packet of that flow", &next, "l2/a", &spent);
}

#[test]
fn old_flow_stays_on_suspect_backend_during_migration() {
    let mut tables = owner_without(&["l2/a"]);
    for maglev_entry in tables.tables.values_mut().flatten() {
        *maglev_entry = MaglevEntry::new(maglev_entry.backend(), maglev_entry.previous_backend(), true);
    }
    let done =
        served(&tables, "stateless service during migration", &tcp_of(&tables, HTTP, "l2/a", 0).syn(), REDISPATCHED);
    assert_eq!(done.context.redispatched_from, backend(&tables, "l2/a"));
    for (label, at, migrating_until) in
        [("datagram that may belong to an old flow", 1, u64::MAX), ("datagram of a new flow", 2, 0)]
    {
        tables.pools.values_mut().for_each(|pool| pool.migrating_until = migrating_until);
        let packet = sip_of(&tables, "l2/a", at);
        let notes = if migrating_until == 0 { REDISPATCHED } else { STAYS_NEW };
        let done = served(&tables, label, &packet, notes);
        assert_eq!(done.context.redispatched_from != 0, migrating_until == 0, "{label}");
    }
    let maglev_entry = MaglevEntry::new(backend(&tables, "l2/b"), backend(&tables, "l2/a"), true);
    set_maglev_entries(&mut tables, "l2", maglev_entry);
    tables.pools.values_mut().for_each(|pool| pool.migrating_until = u64::MAX);
    let old = udp("192.0.2.7:9", SIP);
    stays(&tables, "datagram that may belong to a flow on the previous backend", &old, "l2/a", STAYS_NEW);
    // The client sent its SYN before the change and has no reply yet. The Maglev entry now has another backend.
    let mut tables = owner_without(&[]);
    let opening = tcp_of(&tables, HTTPS, "l2/a", 0).syn();
    stays(&tables, "SYN before the change", &opening, "l2/a", &[Reason::FlowInserted]);
    take_down(&mut tables, "l2/a");
    set_maglev_entries(&mut tables, "l2", maglev_entry);
    let done = served(&tables, "retransmitted SYN after the change", &opening, &[Reason::FlowRedispatched]);
    assert_eq!(done.context.backend, backend(&tables, "l2/b"));
}

#[test]
fn flow_is_not_redispatched_without_alive_backend_or_in_panic_mode() {
    let mut tables = owner_without(&["l2/a", "l2/b", "l2/c"]);
    stays(&tables, "no backend alive", &tcp_of(&tables, HTTPS, "l2/a", 0).syn(), "l2/a", STAYS_NEW);
    tables.paths_off.clear();
    take_down(&mut tables, "l2/a");
    let id = pool(&tables, "l2");
    tables.pools.get_mut(&id).unwrap().is_panic_mode = 1;
    stays(&tables, "panic mode", &tcp_of(&tables, HTTPS, "l2/a", 1).syn(), "l2/a", STAYS_NEW);
    tables.pools.get_mut(&id).unwrap().is_panic_mode = 0;
    served(&tables, "after panic mode", &tcp_of(&tables, HTTPS, "l2/a", 2).syn(), REDISPATCHED);
    // All other Maglev entries are empty, or have a backend of another pool.
    for (label, id) in [("empty entries", 0), ("backend of another pool", backend(&tables, "gue4/a"))] {
        let mut tables = owner_without(&["l2/a"]);
        let syn = tcp_of(&tables, HTTPS, "l2/a", 0).syn();
        let suspect = backend(&tables, "l2/a");
        let others = tables.tables.values_mut().flatten().filter(|maglev_entry| maglev_entry.backend() != suspect);
        others.for_each(|maglev_entry| *maglev_entry = MaglevEntry::new(id, id, false));
        stays(&tables, label, &syn, "l2/a", STAYS_NEW);
    }
}

#[test]
fn only_owner_redispatches_and_fragments_follow_the_first() {
    let mut tables = owner_without(&["l2/a"]);
    node::set_ranks(&mut tables, [2, 1, 0, 0]);
    let syn = tcp_of(&tables, HTTPS, "l2/a", 0).syn();
    let done = send(&tables, &syn.bytes());
    assert_eq!((done.verdict.reason, &done.notes[..]), (Reason::Forwarded, &[][..]));
    node::set_ranks(&mut tables, [1, 2, 0, 0]);
    let fragments = sip_of(&tables, "l2/a", 0).sized(1_000).fragments(0x77, 400);
    let first = send(&tables, &fragments[0]);
    assert_eq!((first.verdict.reason, &first.notes[..]), (Reason::Served, REDISPATCHED));
    for later in &fragments[1..] {
        let done = send(&tables, later);
        assert_eq!((done.verdict.reason, done.context.backend), (Reason::Served, first.context.backend));
    }
}

const ALL: [&str; 3] = ["l2/a", "l2/b", "l2/c"];

#[test]
fn node_without_a_path_forwards_to_another_owner() {
    let reroute = Reason::ForwardedFinal;
    let client: fn(Packet) -> Packet = |packet| packet;
    let peer: fn(Packet) -> Packet = |packet| packet.from(node::mac(2, 0));
    for (label, order, from, expected) in [
        ("from a client", [1, 2, 3, 0], client, (reroute, 2)),
        ("not back to the sender", [1, 2, 3, 0], peer, (reroute, 3)),
        ("only the sender is left", [1, 2, 0, 0], peer, (reroute, 2)),
        ("final already", [2, 1, 3, 0], |packet| packet.final_from(2), (Reason::Served, 1)),
        ("no other node", [1, 0, 0, 0], client, (Reason::Served, 1)),
    ] {
        let mut tables = owner_without(&ALL);
        node::set_ranks(&mut tables, order);
        let packet = from(tcp_of(&tables, HTTPS, "l2/a", 0).syn());
        let done = send(&tables, &packet.bytes());
        assert_eq!((done.verdict.reason, done.context.owner), expected, "{label}");
    }
}

/// Node 2 has installed the move of the slot from node 1, which may still have its table from before.
#[test]
fn previous_owner_without_a_path_returns_an_unreplicated_flow_once() {
    for (ranks, previous) in [([2, 3, 1, 0], 1), ([1, 2, 3, 0], 0), ([1, 2, 3, 0], 2)] {
        for has_served_a_datagram in [false, true] {
            let mut tables = owner_without(&[]);
            let datagram = sip_of(&tables, "l2/a", 0);
            if has_served_a_datagram {
                served(&tables, "first datagram", &datagram, &[Reason::FlowInserted]);
            }
            ALL.iter().for_each(|name| take_down(&mut tables, name));
            node::set_ranks(&mut tables, ranks);
            for slot in &mut tables.desired.slots {
                slot.previous = previous;
                slot.version = 8;
            }
            let label = format!("{ranks:?}, previous {previous}, known: {has_served_a_datagram}");
            for expected in [(Reason::ForwardedFinal, 2), (Reason::Served, 1)] {
                let done = send(&tables, &datagram.clone().final_from(2).bytes());
                assert_eq!((done.verdict.reason, done.context.owner), expected, "{label}");
            }
        }
    }
}

/// In a conflict, the later version wins. Node 2 records its choice under version 7.
#[test]
fn entry_of_a_rerouted_syn_yields_to_the_choice_of_its_target() {
    for (failed, is_retransmitted, version) in [(&[][..], true, 7), (&ALL[..], false, 6), (&ALL[..], true, 6)] {
        let mut tables = owner_without(&[]);
        node::set_ranks(&mut tables, [1, 2, 0, 0]);
        tables.desired.slots.iter_mut().for_each(|slot| slot.version = 7);
        let packet = tcp_of(&tables, HTTPS, "l2/a", 0);
        if is_retransmitted {
            send(&tables, &packet.clone().syn().bytes());
        }
        failed.iter().for_each(|name| take_down(&mut tables, name));
        send(&tables, &packet.clone().syn().bytes());
        send(&tables, &packet.bytes());
        let versions: Vec<u32> =
            tables.flows.iter(&tables.desired.node.hash_key).map(|flow| flow.record.version).collect();
        assert_eq!(versions, [version]);
    }
}

#[test]
fn next_connection_from_a_port_does_not_yield_as_the_rerouted_one_did() {
    let mut tables = owner_without(&ALL);
    node::set_ranks(&mut tables, [1, 2, 0, 0]);
    tables.desired.slots.iter_mut().for_each(|slot| slot.version = 7);
    let packet = tcp_of(&tables, HTTPS, "l2/a", 0);
    for segment in [packet.clone().syn(), packet.clone(), packet.clone().fin()] {
        send(&tables, &segment.bytes());
    }
    tables.paths_off.clear();
    // The entry's version never falls, or an old replica would win.
    for slot_version in [7, 6] {
        tables.desired.slots.iter_mut().for_each(|slot| slot.version = slot_version);
        for segment in [packet.clone().syn(), packet.clone(), packet.clone().fin()] {
            send(&tables, &segment.bytes());
        }
        let flow = tables.flows.iter(&tables.desired.node.hash_key).next().unwrap();
        assert_eq!(flow.record.version, 7);
    }
}

#[test]
fn flow_that_opens_on_a_reroute_keeps_its_backend_afterwards() {
    let mut tables = owner_without(&["l2/a"]);
    node::set_ranks(&mut tables, [1, 2, 0, 0]);
    let packet = tcp_of(&tables, HTTPS, "l2/a", 0);
    served(&tables, "the first SYN, which is lost", &packet.clone().syn(), REDISPATCHED);
    ALL.iter().for_each(|name| take_down(&mut tables, name));
    assert_eq!(send(&tables, &packet.clone().syn().bytes()).verdict.reason, Reason::ForwardedFinal);
    tables.paths_off.clear();
    stays(&tables, "as node 2 has chosen", &packet, "l2/a", &[]);
}

/// Node 2 has not seen the FIN, so it keeps the backend.
#[test]
fn port_that_is_reused_on_a_reroute_keeps_its_backend() {
    let mut tables = owner_without(&[]);
    node::set_ranks(&mut tables, [1, 2, 0, 0]);
    let packet = tcp_of(&tables, HTTPS, "l2/a", 0).sized(0);
    stays(&tables, "SYN", &packet.clone().syn(), "l2/a", &[Reason::FlowInserted]);
    let [old, new] = ["l2/a", "l2/b"].map(|name| backend(&tables, name));
    set_maglev_entries(&mut tables, "l2", MaglevEntry::new(new, old, true));

    take_down(&mut tables, "l2/a");
    tables.desired.alive.set(2, false);
    send(&tables, &packet.bytes());
    send(&tables, &packet.clone().flags(|tcp| tcp.fin = true).bytes());
    ALL.iter().for_each(|name| take_down(&mut tables, name));
    tables.desired.alive.set(2, true);
    assert_eq!(send(&tables, &packet.clone().syn().bytes()).verdict.reason, Reason::ForwardedFinal);

    tables.paths_off.clear();
    stays(&tables, "as node 2 has chosen", &packet, "l2/a", &[]);
}

#[test]
fn connection_is_rerouted_unless_its_backend_is_down() {
    for (state, expected) in [
        (BackendState::Draining, Reason::ForwardedFinal),
        (BackendState::Orphaned, Reason::ForwardedFinal),
        (BackendState::Refusing, Reason::Served),
    ] {
        let mut tables = owner_without(&[]);
        node::set_ranks(&mut tables, [1, 2, 0, 0]);
        let packet = tcp_of(&tables, HTTPS, "l2/a", 0);
        stays(&tables, "SYN", &packet.clone().syn(), "l2/a", &[Reason::FlowInserted]);
        take_down(&mut tables, "l2/a");
        tables.desired.overlay.states = [(BackendId(backend(&tables, "l2/a")), state)].into();
        assert_eq!(send(&tables, &packet.bytes()).verdict.reason, expected, "{state:?}");
    }
}

/// Node 2 would send an unknown connection to the previous backend of its Maglev entry.
#[test]
fn connection_is_not_rerouted_ahead_of_the_replica_that_it_needs() {
    for (previous, first_second) in [("l2/b", Reason::Served), ("l2/a", Reason::ForwardedFinal)] {
        let mut tables = owner_without(&[]);
        node::set_ranks(&mut tables, [1, 2, 0, 0]);
        let [old, open, new] = [0, 1, 2].map(|at| tcp_of(&tables, HTTPS, "l2/a", at));
        let entry = MaglevEntry::new(backend(&tables, "l2/a"), backend(&tables, previous), previous != "l2/a");
        set_maglev_entries(&mut tables, "l2", entry);
        for connection in [&old, &open] {
            tables.now.update(|now| now + REPLICA_DELAY_NS);
            stays(&tables, "SYN", &connection.clone().syn(), "l2/a", &[Reason::FlowInserted]);
            for _ in 0..2 {
                assert_eq!(send(&tables, &connection.bytes()).verdict.reason, Reason::Served);
            }
        }

        ALL.iter().for_each(|name| take_down(&mut tables, name));
        for (word, expected) in [(alive::JUST_FAILED, first_second), (alive::OFF, Reason::ForwardedFinal)] {
            tables.paths_off.values_mut().for_each(|state| *state = word);
            assert_eq!(send(&tables, &open.bytes()).verdict.reason, expected, "previous backend {previous}");
            assert_eq!(send(&tables, &old.bytes()).verdict.reason, Reason::ForwardedFinal);
            assert_eq!(send(&tables, &new.clone().syn().bytes()).verdict.reason, Reason::ForwardedFinal);
        }
    }
}
