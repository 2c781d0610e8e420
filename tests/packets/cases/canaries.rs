//! Canaries: some new flows go to another pool.

use std::collections::{BTreeMap, BTreeSet};

use fixtures::node;
use fixtures::node::{pool, send};
use fixtures::packet::{Packet, tcp};
use redirector_dataplane::maps::in_memory::MemoryTables;
use redirector_ebpf::reason::Reason;
use redirector_ebpf::tables::service::CANARY_CLIENTS;
use redirector_ebpf::tables::{BackendState, PoolOverride};
use redirector_policy::backend::overlay::Overlay;
use redirector_policy::backend::{BackendId, ServiceId};
use redirector_tables::address::address;

/// Node 1 as the only owner. The stateless service on port 80 has the pool `ranked` as its canary.
fn with_canary(canary_share: u16) -> MemoryTables {
    let mut tables = node::with_ranks([1, 0, 0, 0]);
    let previous_pool = pool(&tables, "l2");
    let canary_pool = pool(&tables, "ranked");
    let pool_override = PoolOverride { previous_pool, canary_pool, canary_share, ..PoolOverride::default() };
    let pool_overrides = BTreeMap::from([(ServiceId(service(&tables)), pool_override)]);
    tables.desired.set_overlay(Overlay { pool_overrides, ..Overlay::default() });
    tables.service_cache = tables.desired.service_cache();
    tables
}

fn service(tables: &MemoryTables) -> u16 {
    send(tables, &from("192.0.2.1", 1).syn().bytes()).context.service.expect("a service").id
}

fn from(client: &str, port: u16) -> Packet {
    tcp(&format!("{client}:{port}"), "198.51.100.1:80")
}

fn reaches_canary(tables: &MemoryTables, packet: &Packet) -> bool {
    let done = send(tables, &packet.bytes());
    assert_eq!(done.verdict.reason, Reason::Served);
    tables.desired.backends[&done.context.backend].pool == pool(tables, "ranked")
}

/// Returns the ports, of a thousand, whose new connections reach the canary.
fn chosen(tables: &MemoryTables, client: &str) -> BTreeSet<u16> {
    (2000..3000).filter(|port| reaches_canary(tables, &from(client, *port).syn())).collect()
}

#[test]
fn greater_share_keeps_the_flows_of_a_smaller_one() {
    let [none, few, half, all] = [0, 500, 5000, 10_000].map(|share| chosen(&with_canary(share), "192.0.2.7"));
    assert_eq!((none.len(), all.len()), (0, 1000));
    assert!((30..70).contains(&few.len()) && (450..550).contains(&half.len()), "{} {}", few.len(), half.len());
    assert!(few.is_subset(&half));
}

#[test]
fn named_clients_get_the_canary_without_a_share() {
    let mut tables = with_canary(0);
    let [a, b, c, d] = address([192, 0, 2, 0].into()).words;
    let list = u32::from(service(&tables)) | CANARY_CLIENTS;
    tables.desired.clients.insert((32 + 28, [list, a, b, c, d]), 0);
    assert_eq!((chosen(&tables, "192.0.2.7").len(), chosen(&tables, "192.0.2.17").len()), (1000, 0));
}

#[test]
fn open_connections_stay_on_their_side() {
    let mut tables = with_canary(10_000);
    let older = from("192.0.2.7", 2000);
    let during = from("192.0.2.7", 2001);
    assert!(!reaches_canary(&tables, &older) && reaches_canary(&tables, &during.clone().syn()));
    tables.desired.overlay.pool_overrides.values_mut().for_each(|pool_override| pool_override.canary_share = 0);
    assert!(!reaches_canary(&tables, &older) && reaches_canary(&tables, &during));
}

#[test]
fn own_pool_serves_while_the_canary_is_down() {
    let mut tables = with_canary(10_000);
    let ranked = pool(&tables, "ranked");
    let backends = tables.desired.backends.iter().filter(|(_, backend)| backend.pool == ranked);
    let states = backends.map(|(id, _)| (BackendId(*id), BackendState::Fenced)).collect();
    tables.desired.overlay.states = states;
    assert_eq!(chosen(&tables, "192.0.2.7").len(), 0);
}
