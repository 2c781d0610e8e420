//! Insertion of replicated flows into a real flow table: which entries they replace.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};

use anyhow::{Result, ensure};
use fixtures::cluster::ForwardMode;
use fixtures::{cluster, node};
use redirector_base::clock::now;
use redirector_dataplane::flows::{FlowInsert, InsertResult};
use redirector_dataplane::maps::Maps;
use redirector_dataplane::program::load;
use redirector_ebpf::packet::protocol;
use redirector_ebpf::tables::flow::{FlowEntry, FlowRecord, FlowState, Serial};
use redirector_ebpf::tables::snat::Binding;

use super::kernel::pins;

const SECOND: u64 = 1_000_000_000;
/// One VIP of each address family.
const VIPS: [&str; 2] = ["198.51.100.1:443", "[2001:db8:100::1]:443"];

/// A node's maps, with the smallest flow tables.
struct SmallTable {
    maps: Maps,
    hash_key: [u64; 12],
    idle: [u32; 8],
    vip: SocketAddr,
    /// The time of all inserts.
    now: u64,
}

impl SmallTable {
    fn load(vip: &str) -> Result<Self> {
        let mut config = cluster::configuration(1, 2, ForwardMode::Mac);
        config.map_sizes.flows4 = 1_024;
        config.map_sizes.flows6 = 1_024;
        let (pins, directory) = pins();
        let vip = vip.parse()?;
        drop(load::open(load::OBJECT, &directory, &config)?);
        let node = node::desired(&config).node;
        let maps = Maps::open(&directory)?;
        std::fs::remove_dir_all(pins)?;
        Ok(Self { maps, hash_key: node.hash_key, idle: node.idle, vip, now: now() + SECOND })
    }

    fn client(&self, number: u32) -> SocketAddr {
        let address = Ipv4Addr::new(11, 0, 0, 0);
        let port = 10_000 + number as u16;
        if self.vip.is_ipv4() { (address, port).into() } else { (address.to_ipv6_mapped(), port).into() }
    }

    fn record(&self, number: u32, since: u64) -> FlowRecord {
        let src = self.client(number);
        let dst = self.vip;
        let tuple = node::tuple((src.ip(), src.port()), (dst.ip(), dst.port()), protocol::TCP);
        FlowRecord { tuple, service: 1, since, serial: Serial(1), binding: Binding::NONE }
    }

    /// Inserts a client's flow with this backend, last refreshed at `at`.
    /// `may_replace` says whether it may replace the flow's existing entry.
    fn insert(&self, number: u32, backend: u16, assured: bool, at: u64, may_replace: bool) -> InsertResult {
        let record = self.record(number, at);
        let copy = FlowInsert {
            record: &record,
            v6: self.vip.is_ipv6(),
            idle: &self.idle,
            now: self.now,
            backend_by_hash: &|_, _| None,
        };
        let state = FlowState::Established;
        let entry = |tag| FlowEntry::first(tag, backend, state, false, at).refreshed(state, assured, at);
        self.maps.flows.insert(&self.hash_key, &copy, entry, |_| may_replace)
    }

    fn on(&self, backend: u16) -> BTreeSet<SocketAddr> {
        let flows = self.maps.flows.iter(&self.hash_key).filter(|flow| flow.entry.backend() == backend);
        flows.map(|flow| flow.source()).collect()
    }
}

#[test]
#[ignore = "needs root"]
fn replicated_flow_replaces_expired_or_unassured_entry_only() -> Result<()> {
    VIPS.into_iter().try_for_each(|vip| check_replaced_entries(&SmallTable::load(vip)?))
}

fn check_replaced_entries(small: &SmallTable) -> Result<()> {
    // An entry of the last milliseconds is never replaced, since XDP may still write its record.
    let now = small.now - SECOND;
    // The first 300 flows are assured, the next 300 are not, the last 300 have expired.
    // Their timestamps must not wrap, even if this host has just booted.
    let long_ago = now + (8_192 - u64::from(small.idle[FlowState::Established as usize]) - 60) * SECOND;
    for number in 0..300 {
        ensure!(small.insert(number, 1, true, now, false) != InsertResult::Kept);
    }
    let assured = small.on(1);
    for number in 300..600 {
        small.insert(number, 2, false, now, false);
    }
    for number in 600..900 {
        small.insert(number, 3, true, long_ago, false);
    }
    let not_assured = small.on(2).len();
    let expired = small.on(3).len();
    ensure!(assured.len() > 280 && not_assured > 100 && expired > 200, "{} {not_assured} {expired}", assured.len());

    let mut full = 0;
    for number in 1_000..7_000 {
        full += u32::from(small.insert(number, 4, true, now, false) == InsertResult::Full);
    }
    let copies = small.on(4).len();
    ensure!(small.on(1) == assured, "replicated flows replaced assured flows");
    // A main bucket keeps its last two unassured entries, which may wait for their handshakes.
    let waiting = small.maps.flows.iter(&small.hash_key).filter(|flow| flow.entry.backend() == 2);
    let waiting: Vec<u32> = waiting.map(|flow| flow.place.0).collect();
    ensure!(
        waiting.chunk_by(u32::eq).all(|same_bucket| same_bucket.len() <= 2 && same_bucket[0] < 128),
        "more entries that are not assured were kept, in the buckets {waiting:?}"
    );
    // A main bucket that is full of assured entries keeps its expired ones until the next sweep.
    let left = small.on(3).len();
    ensure!(left < expired, "no expired entry was replaced");
    ensure!(
        copies + assured.len() + waiting.len() + left == 1_536 && copies as u32 + full == 6_000,
        "{copies} inserted, {full} found their bucket full"
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn known_flow_is_updated_in_place() -> Result<()> {
    for vip in VIPS {
        let small = SmallTable::load(vip)?;
        ensure!(small.insert(1, 1, true, now(), true) == InsertResult::Inserted);
        ensure!(small.insert(1, 2, true, now(), false) == InsertResult::Kept && small.on(1).len() == 1);
        ensure!(small.insert(1, 2, true, now(), true) == InsertResult::Updated);
        ensure!(small.on(1).is_empty() && small.on(2).len() == 1);
    }
    Ok(())
}

/// The diverted connections have sent only their handshakes, which ranks them below all others.
#[test]
#[ignore = "needs root"]
fn diverted_replicas_replace_redundant_connections_and_not_each_other() -> Result<()> {
    const BY_HASH: u16 = 1;
    const OTHER: u16 = 2;
    let small = SmallTable::load(VIPS[0])?;
    let insert = |number: u32, backend, state, idle_s: u64| {
        let at = small.now - idle_s * SECOND;
        let record = FlowRecord { service: 1 + number as u16 % 4, ..small.record(number, at) };
        let backend_by_hash = &|_: &FlowRecord, _| Some(BY_HASH);
        let copy = FlowInsert { record: &record, v6: false, idle: &small.idle, now: small.now, backend_by_hash };
        let entry = |tag| FlowEntry::first(tag, backend, state, false, at).refreshed(state, true, at);
        small.maps.flows.insert(&small.hash_key, &copy, entry, |_| false);
    };
    (0..2_000).for_each(|number| insert(number, BY_HASH, FlowState::Established, 5));
    (2_000..2_200).for_each(|number| insert(number, OTHER, FlowState::HANDSHAKE_ONLY, 5));
    (2_200..3_000).for_each(|number| insert(number, BY_HASH, FlowState::Established, 0));
    ensure!(small.on(OTHER).len() == 200, "{} diverted connections are left", small.on(OTHER).len());
    Ok(())
}
