//! The flow hash: its values are spread evenly, and the parts taken from it are independent.

use fixtures::node::tuple;
use fixtures::random::Random;
use proptest::prelude::*;
use redirector_ebpf::flow_hash::{FlowHash, HashKey, hash_by};

/// A fixed key: the first digits of pi's fraction.
const KEY: HashKey = [
    0x243f_6a88_85a3_08d3,
    0x1319_8a2e_0370_7344,
    0xa409_3822_299f_31d0,
    0x082e_fa98_ec4e_6c89,
    0x4528_21e6_38d0_1377,
    0xbe54_66cf_34e9_0c6c,
    0xc0ac_29b7_c97c_50dd,
    0x3f84_d5b5_b547_0917,
    0x9216_d5d9_8979_fb1b,
    0xd131_0ba6_98df_b5ac,
    0x2ffd_72db_d01a_dfb7,
    0xb8e1_afed_6a26_7e96,
];

proptest! {
    #[test]
    fn changed_address_or_port_changes_hash(client: u32, port: u16, bit in 0usize..32 + 16) {
        let hash = |client: u32, port: u16| {
            let client = std::net::Ipv4Addr::from(client).into();
            FlowHash::of(&KEY, &tuple((client, port), ("198.51.100.1".parse().unwrap(), 80), 6), false)
        };
        let other = if bit < 32 { hash(client ^ 1 << bit, port) } else { hash(client, port ^ 1 << (bit - 32)) };
        prop_assert_ne!(hash(client, port), other);
    }
}

#[test]
fn flows_are_equal_in_the_parts_that_a_service_selects() {
    let hash = |client: &str, port: u16, by: u8| {
        let client: std::net::SocketAddr = client.parse().unwrap();
        let vip = if client.is_ipv6() { "2001:db8:100::1" } else { "198.51.100.1" };
        let tuple = tuple((client.ip(), client.port()), (vip.parse().unwrap(), port), 17);
        FlowHash::of_parts(&KEY, &tuple, client.is_ipv6(), by)
    };
    for (by, one, other, is_same) in [
        (64, ("192.0.2.7:500", 500), ("192.0.2.7:4500", 4500), true),
        (64, ("192.0.2.7:500", 500), ("192.0.2.8:500", 500), false),
        (1, ("192.0.2.7:500", 500), ("192.0.2.8:500", 500), false),
        (64, ("[2001:db8:0:1::7]:500", 500), ("[2001:db8:0:1:9::8]:4500", 4500), true),
        (64, ("[2001:db8:0:1::7]:500", 500), ("[2001:db8:0:2::7]:500", 500), false),
        (56, ("[2001:db8:0:1::7]:500", 500), ("[2001:db8:0:2::7]:500", 500), true),
        (56, ("[2001:db8:0:1::7]:500", 500), ("[2001:db8:0:101::7]:500", 500), false),
        (hash_by::CLIENT_PORT, ("192.0.2.7:500", 500), ("192.0.2.7:500", 4500), true),
        (hash_by::CLIENT_PORT, ("192.0.2.7:500", 500), ("192.0.2.7:501", 500), false),
        (hash_by::SERVICE_PORT, ("192.0.2.7:500", 500), ("192.0.2.8:501", 500), true),
        (hash_by::SERVICE_PORT, ("192.0.2.7:500", 500), ("192.0.2.7:500", 501), false),
    ] {
        assert_eq!(hash(one.0, one.1, by) == hash(other.0, other.1, by), is_same, "{by}: {one:?} and {other:?}");
    }
}

/// Typical sets of flows: one client with many ports, or many clients with one port.
fn populations() -> Vec<(&'static str, Vec<FlowHash>)> {
    const FLOWS: usize = 1 << 16;
    let vip = "198.51.100.1".parse().unwrap();
    let vip6 = "2001:db8:100::1".parse().unwrap();
    let v4 = |client: u32, port: u16| {
        FlowHash::of(&KEY, &tuple((std::net::Ipv4Addr::from(client).into(), port), (vip, 443), 6), false)
    };
    let v6 = |client: u128, port: u16| {
        FlowHash::of(&KEY, &tuple((std::net::Ipv6Addr::from(client).into(), port), (vip6, 443), 6), true)
    };
    let mut random = Random::new(1);
    vec![
        ("one client, all ports", (0..FLOWS).map(|port| v4(0xc000_0207, port as u16)).collect()),
        ("consecutive clients", (0..FLOWS).map(|client| v4(0x0a00_0000 + client as u32, 40_000)).collect()),
        ("clients a /24 apart", (0..FLOWS).map(|client| v4((client as u32) << 8, 40_000)).collect()),
        ("random flows", (0..FLOWS).map(|_| v4(random.number() as u32, random.number() as u16)).collect()),
        ("one IPv6 client, all ports", (0..FLOWS).map(|port| v6(0x2001_0db8 << 96 | 7, port as u16)).collect()),
        ("consecutive /64", (0..FLOWS).map(|client| v6(0x2001_0db8 << 96 | (client as u128) << 64, 1)).collect()),
    ]
}

type Part = (&'static str, fn(&FlowHash) -> usize);

/// Parts of the hash, each reduced to 16 values.
const PARTS: [Part; 8] = [
    ("slot, low bits", |hash| hash.slot(0xf) as usize),
    ("slot, high bits", |hash| hash.slot(0xffff) as usize >> 12),
    ("Maglev entry", |hash| hash.maglev_index(16) as usize),
    ("Maglev entry, large table", |hash| hash.maglev_index(1 << 19) as usize & 15),
    ("entropy", |hash| usize::from(hash.entropy() & 15)),
    ("entropy, high bits", |hash| usize::from(hash.entropy() >> 12)),
    ("bucket", |hash| hash.flow_bits() as usize & 15),
    ("tag", |hash| hash.tag() as usize & 15),
];

/// Pearson's chi-squared statistic against an even spread.
fn chi_squared(counts: &[usize]) -> f64 {
    let expected = counts.iter().sum::<usize>() as f64 / counts.len() as f64;
    counts.iter().map(|&count| (count as f64 - expected).powi(2) / expected).sum()
}

/// The limit for chi-squared. An even spread exceeds it less than once in a million (normal approximation).
fn bound(classes: usize) -> f64 {
    let freedom = (classes - 1) as f64;
    freedom + 5.5 * (2.0 * freedom).sqrt() + 15.0
}

#[test]
fn hash_parts_are_spread_evenly() {
    for (population, hashes) in populations() {
        for (part, of) in PARTS {
            let mut counts = [0; 16];
            hashes.iter().for_each(|hash| counts[of(hash)] += 1);
            let chi = chi_squared(&counts);
            assert!(chi < bound(16), "{population}: {part}: {chi:.0}, {counts:?}");
        }
        let mut slots = vec![0; 4_096];
        hashes.iter().for_each(|hash| slots[hash.slot(0xfff) as usize] += 1);
        assert!(chi_squared(&slots) < bound(4_096), "{population}: slots");
        let mut maglev_entries = vec![0; 1_000];
        hashes.iter().for_each(|hash| maglev_entries[hash.maglev_index(1_000) as usize] += 1);
        assert!(chi_squared(&maglev_entries) < bound(1_000), "{population}: Maglev entries");
        let mut buckets = vec![0; 4_096];
        hashes.iter().for_each(|hash| buckets[hash.flow_bits() as usize & 0xfff] += 1);
        assert!(chi_squared(&buckets) < bound(4_096), "{population}: buckets");
    }
}

#[test]
fn hash_parts_are_independent() {
    for (population, hashes) in populations() {
        for (at, (one, of_one)) in PARTS.iter().enumerate() {
            for (other, of_other) in &PARTS[at + 1..] {
                let mut counts = [0; 256];
                hashes.iter().for_each(|hash| counts[of_one(hash) * 16 + of_other(hash)] += 1);
                let chi = chi_squared(&counts);
                assert!(chi < bound(256), "{population}: {one} and {other}: {chi:.0}");
            }
        }
    }
}

#[test]
fn doubled_table_splits_each_maglev_entry() {
    let mut random = Random::new(2);
    for _ in 0..10_000 {
        let flow =
            tuple((std::net::Ipv4Addr::from(random.number() as u32).into(), 7), ("192.0.2.1".parse().unwrap(), 80), 6);
        let hash = FlowHash::of(&KEY, &flow, false);
        assert_eq!(hash.maglev_index(2_048) / 2, hash.maglev_index(1_024));
    }
}
