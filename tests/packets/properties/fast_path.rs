//! The fast path: it handles a packet exactly as the slow path does, or leaves it unchanged.

use fixtures::generate::Source;
use fixtures::node;
use fixtures::node::Family;
use fixtures::packet::{tcp, udp};
use fixtures::random::Random;
use redirector_dataplane::maps::in_memory::{MemoryFrame, MemoryTables};
use redirector_ebpf::pipeline::{self, PacketContext};
use redirector_ebpf::reason::{Reason, XdpAction};
use redirector_ebpf::tables::path::alive;
use redirector_ebpf::tables::service::WHOLE_SHARE;
use redirector_ebpf::tables::{BackendState, MaglevEntry, PoolOverride};
use redirector_policy::backend::{BackendId, ServiceId};

const SEEDS: u64 = 36;
const PACKETS: usize = 3_000;

/// Random tables. The same seed gives the same tables.
fn tables(seed: u64, family: Family, me: u8) -> MemoryTables {
    let random = &mut Random::new(seed);
    let mut config = node::configuration_in(family, me);
    // Use few buckets, so that some are full.
    config.map_sizes.flows4 = 64;
    config.map_sizes.flows6 = 64;
    config.limits.new_flows_per_second = random.pick(&[0, 0, 20]);
    config.limits.new_flows_per_source = random.pick(&[0, 0, 20]);
    config.limits.flow_inserts_per_second = random.pick(&[0, 0, 20]);
    config.limits.min_shed_level = random.pick(&[0, 0, 1, 2, 3]);
    let mut tables = node::tables(&config);
    // The filter for traffic to other hosts works only without VIP prefixes. Test both.
    if random.once_in(2) {
        tables.desired.vips.retain(|prefix, _| prefix.is_single());
        tables.desired.node.prefixes = 0;
    }
    tables.desired.node.reply_to_denied = random.pick(&[0, 0, 1]);
    (1..=5).for_each(|id| tables.unfit.set(id, random.once_in(4)));
    if seed.is_multiple_of(5) {
        tables.desired.node.is_stale = 1;
        tables.unfit.set(me, true);
    }
    for slot in &mut tables.desired.slots {
        slot.ranks = [0; 4].map(|_: u8| random.pick(&[0, 1, 2, 3, 4, me, me, me]));
        slot.previous = random.pick(&[0, 0, 0, 1, 2, 3, 4]);
    }
    (1..=5).for_each(|id| tables.desired.alive.set(id, !random.once_in(4)));
    let off = tables.desired.paths.keys().copied().filter(|_| random.once_in(6));
    tables.paths_off = off.map(|path| (path, alive::OFF)).collect();
    for id in tables.desired.neighbours.keys().filter(|_| random.once_in(12)) {
        tables.neighbours.borrow_mut().remove(id);
    }
    let backends: Vec<(u16, u16)> = tables.desired.backends.iter().map(|(id, backend)| (*id, backend.pool)).collect();
    let states = backends.iter().map(|(id, _)| (BackendId(*id), BackendState::from_number(random.below(24) as u32)));
    tables.desired.overlay.states = states.collect();
    node::override_pools_randomly(&mut tables, random);
    for (id, pool) in tables.desired.pools.keys().map(|id| (*id, tables.pools[id])).collect::<Vec<_>>() {
        let mut own: Vec<u16> = backends.iter().filter(|(_, of)| *of == id).map(|(backend, _)| *backend).collect();
        own.extend(own.clone());
        own.push(random.pick(&[0, 1, 2]));
        for maglev_entry in tables.tables.get_mut(&pool.table).expect("each pool has a table") {
            if random.once_in(2) {
                *maglev_entry = MaglevEntry::new(random.pick(&own), random.pick(&own), random.once_in(2));
            }
        }
        if let Some(pool) = tables.pools.get_mut(&id) {
            pool.migrating_until = random.pick(&[0, u64::MAX]);
        }
    }
    tables
}

/// A packet that the fast path usually handles, of one of a few flows.
fn common_packet(random: &mut Random, me: u8) -> Vec<u8> {
    let v6 = random.once_in(3);
    let (client, vip) = if v6 {
        (format!("[2001:db8:9::{}]", random.below(8)), "[2001:db8:100::1]")
    } else {
        (format!("192.0.2.{}", random.below(8)), random.pick(&["198.51.100.1", "198.51.100.1", "198.51.100.2"]))
    };
    let client = format!("{client}:{}", 40_000 + random.below(16));
    let udp_port = if v6 { 5_060 } else { random.pick(&[53, 5_060]) };
    let packet = match random.below(8) {
        0 | 1 => udp(&client, &format!("{vip}:{udp_port}")).sized(random.pick(&[64, 200, 1_460])),
        2 => tcp(&client, &format!("{vip}:443")).syn(),
        3 => tcp(&client, &format!("{vip}:80")).syn(),
        4 => tcp(&client, &format!("{vip}:443")).fin(),
        5 => tcp(&client, &format!("{vip}:80")),
        6 => {
            let ip = if v6 { "[2001:db8:100::10]" } else { "198.51.100.10" };
            let port = 1 + random.below(7);
            tcp(&client, &format!("{ip}:{port}")).sized(random.pick(&[0, 100, 1_400]))
        }
        _ => tcp(&client, &format!("{vip}:443")),
    };
    let mut bytes = packet.tags(random.pick(&[&[][..], &[], &[12]])).bytes();
    bytes[..6].copy_from_slice(&node::mac(me, 0));
    if random.once_in(6) {
        bytes[6..12].copy_from_slice(&node::mac(2, 0));
    }
    bytes
}

/// The result of a packet: reason, interface, frame, counted reasons, and number of flow events.
type PacketResult = (u32, u8, Vec<u8>, Vec<Reason>, usize);

/// Sends a frame through a node. Returns the result, and whether the fast path handled it.
fn send(tables: &MemoryTables, bytes: &[u8], fast: bool) -> (PacketResult, bool) {
    tables.counted.borrow_mut().clear();
    let mut frame = MemoryFrame::new(bytes);
    let taken = if fast { pipeline::fast_path::run(&mut frame, tables) } else { None };
    if taken.is_none() {
        assert_eq!(frame.bytes(), bytes, "the fast path changed a frame that it left to the slow path");
        assert!(tables.counted.borrow().is_empty(), "the fast path counted a frame that it left to the slow path");
    }
    let verdict = taken.unwrap_or_else(|| pipeline::process_packet(&mut frame, tables, &mut PacketContext::default()));
    // The bytes and the interface of a dropped packet do not matter.
    let (interface, bytes) = match verdict.reason.action() {
        XdpAction::Drop => (0, Vec::new()),
        _ => (verdict.interface, frame.bytes().to_vec()),
    };
    let counted = tables.counted.borrow().clone();
    ((verdict.reason as u32, interface, bytes, counted, tables.flow_events.borrow().len()), taken.is_some())
}

#[test]
fn fast_path_gives_same_result_as_slow_path() {
    let mut reasons = std::collections::BTreeMap::new();
    let mut taken = 0;
    for seed in 0..SEEDS {
        let (family, me) = [(Family::V4, 1), (Family::V4, 3), (Family::V6, 4)][seed as usize % 3];
        let mut fast = tables(seed, family, me);
        let mut slow = tables(seed, family, me);
        let mut source = Source::new(seed, family, me);
        let random = &mut Random::new(!seed);
        for at in 0..PACKETS {
            let bytes = if random.once_in(2) { source.frame() } else { common_packet(random, me) };
            let (got, by_fast_path) = send(&fast, &bytes, true);
            let (expected, _) = send(&slow, &bytes, false);
            assert_eq!(
                got, expected,
                "seed {seed}, packet {at}, handled by the fast path: {by_fast_path}\n{bytes:02x?}"
            );
            assert_eq!(fast.connections.take(), slow.connections.take(), "seed {seed}, packet {at}");
            if by_fast_path {
                taken += 1;
                for reason in &got.3 {
                    *reasons.entry(reason.name()).or_insert(0) += 1;
                }
            }
            for tables in [&mut fast, &mut slow] {
                tables.now.set(tables.now.get() + 1_000_000);
                if at == PACKETS / 2 {
                    node::rotate_ranks(tables);
                }
            }
        }
        for v6 in [false, true] {
            assert_eq!(fast.entries(v6), slow.entries(v6), "seed {seed}: flow entries");
        }
        assert!(fast.flows.deferred_by_cpu().eq(slow.flows.deferred_by_cpu()), "seed {seed}: deferred flows");
        assert_eq!(*fast.denied.borrow(), *slow.denied.borrow(), "seed {seed}: denied packets");
        assert_eq!(*fast.flow_events.borrow(), *slow.flow_events.borrow(), "seed {seed}: flow events");
    }
    println!("the fast path handled {taken} of {} packets: {reasons:?}", SEEDS * PACKETS as u64);
    let reached = |reason: Reason| reasons.contains_key(reason.name());
    for reason in [
        Reason::Served,
        Reason::Forwarded,
        Reason::NotVip,
        Reason::ShedNewFlow,
        Reason::NewFlowLimit,
        Reason::SourceLimit,
        Reason::FlowInserted,
        Reason::FlowEvicted,
        Reason::FlowInsertLimit,
    ] {
        assert!(reached(reason), "no packet of the fast path ended with `{}`: {reasons:?}", reason.name());
    }
}

#[test]
fn fast_path_takes_tagged_packets_and_tagged_paths() {
    let tables = node::node(1);
    // The pool of port 2 is in a VLAN.
    for (client, vip) in [("192.0.2.7:40000", "198.51.100.10"), ("[2001:db8:7::7]:40000", "[2001:db8:100::10]")] {
        for (port, tags) in [(1, &[7][..]), (2, &[]), (2, &[7]), (6, &[0])] {
            let bytes = tcp(client, &format!("{vip}:{port}")).tags(tags).bytes();
            assert_eq!(send(&tables, &bytes, true), (send(&tables, &bytes, false).0, true), "port {port}, {tags:?}");
        }
    }
}

/// Ranges cross blocks of the cache, and one block has too many. One service does not list the client.
#[test]
fn fast_path_finds_the_service_of_each_port_in_a_range() {
    let mut text = "[cluster]\nkey = \"000102030405060708090a0b0c0d0e0f\"\n[[interface]]\nname = \"eth0\"\n\
                    [[vip]]\naddress = \"198.51.100.1\"\n"
        .to_owned();
    let restricted = "clients = [\"10.0.0.0/8\"]";
    let services = [
        ("\"1-1100\"", ""),
        ("\"1101-1199\"", ""),
        ("[\"1200-1300\", \"1301-1400\"]", ""),
        ("[1401, 2048]", ""),
        ("\"1500-1509\"", restricted),
        ("\"3000-65535\"", ""),
    ];
    for (n, (ports, more)) in services.into_iter().enumerate() {
        text += &format!(
            "[[service]]\nname = \"s{n}\"\nvip = \"198.51.100.1\"\nprotocol = \"udp\"\nports = {ports}\npool = \"p{n}\"\n\
             {more}\n[[pool]]\nname = \"p{n}\"\nbackend = [{{ name = \"b\", address = \"10.0.1.{n}\" }}]\n"
        );
    }
    let tables = node::tables(&node::parse(&text));
    let mut left = Vec::new();
    for port in (0..5_200).chain(65_000..=u16::MAX) {
        let bytes = udp("192.0.2.7:40000", &format!("198.51.100.1:{port}")).bytes();
        let (result, by_fast_path) = send(&tables, &bytes, true);
        assert_eq!(result, send(&tables, &bytes, false).0, "port {port}");
        left.extend((!by_fast_path).then_some(port));
    }
    // The first port of the crowded block has the block's own set, which is full.
    assert_eq!(
        left,
        [0, 1_024].into_iter().chain(1_402..1_500).chain(1_510..2_048).chain(2_049..3_000).collect::<Vec<_>>()
    );
}

#[test]
fn fast_path_takes_backends_on_nodes_listed_clients_and_packets_for_a_nat_node() {
    let tables = node::tables(&node::parse(include_str!("../differential/sites.toml")));
    for (packet, reason) in [
        (tcp("192.0.2.7:9", "198.51.100.2:1"), Reason::Delivered),
        (tcp("192.0.2.7:9", "198.51.100.2:2"), Reason::Served),
        (tcp("192.0.2.7:9", "198.51.100.1:22"), Reason::Served),
        (tcp("192.0.2.128:9", "198.51.100.1:22"), Reason::ClientNotAllowed),
        (tcp("192.0.2.7:9", "10.0.0.1:22"), Reason::NotVip),
    ] {
        for bytes in [packet.bytes(), packet.syn().tags(&[12]).bytes()] {
            let (expected, _) = send(&tables, &bytes, false);
            assert_eq!(expected.0, reason as u32);
            assert_eq!(send(&tables, &bytes, true), (expected, true), "{reason:?}");
        }
    }
}

#[test]
fn fast_path_takes_the_known_flows_of_a_changing_service() {
    let mut tables = node::with_ranks([1, 0, 0, 0]);
    let assert_taken = |tables: &MemoryTables, client: &str| {
        let new = tcp(&format!("{client}:1"), "198.51.100.1:80");
        let older = tcp(&format!("{client}:2"), "198.51.100.1:80");
        for (first, packet) in [(new.clone().syn(), new), (older.clone(), older)] {
            send(tables, &first.bytes(), true);
            let ((reason, ..), by_fast_path) = send(tables, &packet.bytes(), true);
            assert_eq!((reason, by_fast_path), (Reason::Served as u32, true), "{client}");
        }
    };
    let migrating = MaglevEntry::new(node::backend(&tables, "l2/a"), node::backend(&tables, "l2/b"), true);
    node::set_maglev_entries(&mut tables, "l2", migrating);
    assert_taken(&tables, "192.0.2.1");

    let pool_override = PoolOverride {
        previous_pool: node::pool(&tables, "in4"),
        canary_pool: node::pool(&tables, "gue4"),
        canary_share: WHOLE_SHARE,
        ..PoolOverride::default()
    };
    let mut overlay = tables.desired.overlay.clone();
    overlay.pool_overrides.extend(tables.desired.service_pools.keys().map(|id| (ServiceId(*id), pool_override)));
    tables.desired.set_overlay(overlay);
    tables.service_cache = tables.desired.service_cache();
    assert_taken(&tables, "192.0.2.2");
}
