//! Source NAT against a reference that we did not write: masquerading with nftables.
//!
//! Generated [events] make clients and a backend send packets. Each packet goes through Redirector's pipeline and
//! through Linux. A packet of the backend is written for one flow, and goes to the source that each system has chosen
//! for that flow. The endpoints react to what Redirector delivers, so both systems see one conversation.
//!
//! | fault | meaning |
//! |---|---|
//! | [`Fault::Leak`] | Redirector has delivered a packet to another client than the one it was written for |
//! | [`Fault::LinuxDrops`] | Redirector has delivered a packet to its client, and Linux has not |
//! | [`Fault::Broken`] | Linux has delivered a packet of an open TCP connection, and Redirector has not |
//!
//! Limits of the comparison:
//! - Linux checks TCP windows, and Redirector leaves that to the client. So two kinds of segments may reach their own
//!   client although Linux drops them: those with deliberately wrong numbers, and those of a connection whose client
//!   has sent another connection's SYN from the same port, or its own SYN again after a FIN or RST.
//! - A connection may break after wrong numbers from the backend's side, unless they are in a RST or an old FIN.
//! - Time is virtual, and conntrack's timeouts are longer than the test. So Linux forgets no flow by age.
//! - Floods use up only Redirector's ports. A flood's packet goes to Linux too if it gets the port of an earlier flow.

mod backend;
mod events;
mod flow;
mod fragments;
mod masquerade;
mod network;
mod redirector;
mod transcript;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use fixtures::random::Random;
use masquerade::Masquerade;
use network::{Fault, Network};
use redirector::Redirector;
use transcript::Transcript;

use super::{NOT_ROOT, SEED_ENV, chosen_seeds};

const SEEDS: u64 = 2;

/// The addresses in `fixtures/snat.toml`.
const VIP: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(198, 51, 100, 1)), 80);
const BACKEND: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 0, 0, 11)), 8080);
const SOURCE: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 101));
const VIP6: SocketAddr = SocketAddr::new(IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0x100, 0, 0, 0, 0, 1)), 80);
const BACKEND6: SocketAddr = SocketAddr::new(IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 0x11)), 8080);
const SOURCE6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 0x101);

/// Sizes of the flow table, by turns. A flood fits into the first, and evicts all that it can from the second.
const TABLE_SIZES: [u32; 2] = [1 << 19, 1 << 12];

/// The least number of backend packets for each seed and protocol that must reach their clients. A system that drops
/// everything would leak nothing.
const DELIVERED_MIN: usize = 200;

/// Runs the events of one seed, and returns a line for each kind of failure.
fn run(seed: u64) -> Vec<String> {
    let redirector = Redirector::new(TABLE_SIZES[seed as usize % TABLE_SIZES.len()]);
    let mut network = Network::new(redirector, Masquerade::new(), Random::new(!seed), Transcript::create(seed));
    for event in events::generate(seed) {
        network.handle(event);
    }
    println!("seed {seed}: {:?}", network.counts);

    let mut kinds: BTreeMap<(Fault, &str), Vec<&str>> = BTreeMap::new();
    for finding in &network.findings {
        kinds.entry((finding.fault, finding.flow_kind)).or_default().push(&finding.details);
    }
    let mut failures = Vec::new();
    for ((fault, flow_kind), cases) in kinds {
        failures.push(format!("seed {seed}: {fault:?}, {flow_kind}: {} packets. One {}", cases.len(), cases[0]));
    }
    if network.counts.delivered_tcp.min(network.counts.delivered_udp) < DELIVERED_MIN {
        failures.push(format!("seed {seed}: too few packets were delivered: {:?}", network.counts));
    }
    if failures.is_empty() {
        network.transcript.delete();
    }
    failures
}

/// Fails if `run` returns a failure for any seed.
fn check_seeds(run: impl Fn(u64) -> Vec<String>) {
    assert!(redirector_base::process::is_root(), "{NOT_ROOT}");
    let failures: Vec<_> = chosen_seeds().unwrap_or(0..SEEDS).flat_map(run).collect();
    assert!(failures.is_empty(), "{}\n{SEED_ENV}=N repeats one seed", failures.join("\n"));
}

#[test]
#[ignore = "needs root"]
fn snat_delivers_only_what_linux_masquerading_delivers() {
    check_seeds(run);
}
