//! Redispatch: a new flow gets another backend while its own backend is suspect, i.e. has no alive path.

use fixtures::node;
use fixtures::node::{Done, backend, pool, send, set_maglev_entries, tuple};
use fixtures::packet::{Packet, tcp, udp};
use redirector_dataplane::maps::in_memory::MemoryTables;
use redirector_ebpf::flow_hash::FlowHash;
use redirector_ebpf::packet::{Tuple, protocol};
use redirector_ebpf::reason::Reason;
use redirector_ebpf::tables::path::alive;
use redirector_ebpf::tables::{BackendState, MaglevEntry};
use redirector_policy::backend::BackendId;

const REDISPATCHED: &[Reason] = &[Reason::FlowInserted, Reason::FlowRedispatched];
const STAYS: &[Reason] = &[Reason::NoPathAlive];
const STAYS_NEW: &[Reason] = &[Reason::FlowInserted, Reason::NoPathAlive];

/// Node 1 as the only owner of all slots. These backends are suspect: all their paths are down.
fn owner_without(down: &[&str]) -> MemoryTables {
    let mut tables = node::with_ranks([1, 0, 0, 0]);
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
fn syn_leaves_suspect_backend_only_after_three_seconds_and_established_flow_stays() {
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
    node::advance_ms(&tables, 1_000);
    stays(&tables, "the backend may have answered the first SYN", &opening.clone().syn(), "l2/a", STAYS);
    node::advance_ms(&tables, 2_000);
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
    node::advance_ms(&tables, 3_000);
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

#[test]
fn connection_without_a_path_is_passed_on_unless_its_backend_is_down() {
    for (state, expected) in [
        (BackendState::Draining, Reason::ForwardedFinal),
        (BackendState::Orphaned, Reason::ForwardedFinal),
        (BackendState::Refusing, Reason::Served),
    ] {
        let mut tables = owner_without(&[]);
        node::set_ranks(&mut tables, [1, 2, 0, 0]);
        let packet = tcp_of(&tables, HTTPS, "l2/a", 0);
        stays(&tables, "SYN", &packet.clone().syn(), "l2/a", &[Reason::FlowInserted]);
        stays(&tables, "ACK", &packet, "l2/a", &[]);
        take_down(&mut tables, "l2/a");
        tables.desired.overlay.states = [(BackendId(backend(&tables, "l2/a")), state)].into();
        assert_eq!(send(&tables, &packet.bytes()).verdict.reason, expected, "{state:?}");
    }
}
