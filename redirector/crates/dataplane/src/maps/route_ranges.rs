//! Publishes ranges of client addresses that share a route, so that XDP looks up one route for all their NAT replies.
//!
//! The ranges only save time. XDP still asks the kernel for the next hop, and without a range it asks for each client.
//!
//! The agent lists the 16 widest ranges that no route or rule divides, and withdraws them at any change. There are none
//! in a subnet of the node, behind ECMP, on a host with over 4,096 routes, and while no agent runs.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::Ipv6Addr;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result};
use redirector_base::clock::TimeExt as _;
use redirector_base::netlink::route_prefixes::{self, NextChange, RoutedPrefix};
use redirector_base::worker;
use redirector_ebpf::packet::Address;
use redirector_ebpf::tables::{LocalNode, RouteRange, RouteRanges};
use redirector_tables::address::address;
use redirector_types::time::Time;

use super::{Globals, Table, Value};

/// A host with more routes gets no ranges. With BGP it may have a million.
const ROUTES_MAX: usize = 4096;

/// Interval of renewals, and least time between two reads of the routes.
const INTERVAL: Duration = Duration::from_secs(1);

/// How long ranges stay valid without a renewal.
const LIFETIME: Duration = Duration::from_secs(3);

/// Pause after the routes could not be read, or were too many.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// Handle of the thread that keeps `ROUTE_RANGES` current. Dropping it ends the thread.
pub struct RangeWatch {
    _alive: Arc<()>,
}

impl RangeWatch {
    /// Starts the thread for the data plane with these pins, in this thread's network namespace.
    pub fn start(directory: &Path) -> Result<Self> {
        let alive = Arc::new(());
        let globals = Globals::open(directory)?;
        let writer = Writer { node: globals.node(), ranges: globals.route_ranges(), handle: Arc::downgrade(&alive) };
        worker::spawn("route-ranges", move || writer.run()).context("cannot start the route monitor thread")?;
        Ok(Self { _alive: alive })
    }
}

struct Writer {
    node: Value<LocalNode>,
    ranges: Table<RouteRanges>,
    handle: Weak<()>,
}

impl Writer {
    fn run(self) {
        while self.handle.strong_count() > 0 {
            match self.publish_until_change() {
                Ok(()) => thread::sleep(INTERVAL),
                Err(error) => {
                    tracing::debug!("translated replies need a route lookup for each client: {error:#}");
                    thread::sleep(RETRY_INTERVAL);
                }
            }
        }
    }

    fn publish_until_change(&self) -> Result<()> {
        let node = self.node.get();
        if node.has_nat == 0 && node.snat_sources.is_empty() {
            return Ok(());
        }
        let change = NextChange::subscribe()?;
        let prefixes =
            route_prefixes::read(ROUTES_MAX)?.context("the routing table is too large, or changes too fast")?;
        let families = [false, true].map(|v6| widest_ranges(&prefixes, v6));

        // Write the new ranges as expired first, since a packet may read a half-written value.
        self.write(&families, 0);
        let mut timeout = Duration::ZERO;
        while !change.wait(timeout) && self.handle.strong_count() > 0 {
            self.write(&families, (Time::now() + LIFETIME).as_nanos());
            timeout = INTERVAL;
        }
        self.write(&families, 0);
        Ok(())
    }

    fn write(&self, families: &[RouteRanges; 2], until_ns: u64) {
        (0_u32..).zip(families).for_each(|(index, ranges)| self.ranges.set(index, RouteRanges { until_ns, ..*ranges }));
    }
}

/// Cuts the addresses of a family at both ends of each prefix, and returns the widest parts that have one next hop.
fn widest_ranges(prefixes: &[RoutedPrefix], v6: bool) -> RouteRanges {
    // The kernel forwards nothing to IPv6's loopback, link-local and multicast addresses, whatever its routes say.
    let (start, end) = if v6 { (1, 0xfe80 << 48) } else { (0, 224 << 56) };
    // At each cut: the change in the number of prefixes that rule out a range.
    let mut cuts: BTreeMap<u64, i32> = BTreeMap::from([(start, 0), (end, 0)]);
    for prefix in prefixes.iter().filter(|prefix| prefix.address.is_ipv6() == v6) {
        let host_bits = u64::MAX.unbounded_shr(prefix.length.into());
        let first = RouteRange::position(&address(prefix.address)) & !host_bits;
        let after = (first | host_bits).saturating_add(1);
        // A position has only 64 bits, so it cannot express a longer prefix.
        let exclusions = i32::from(prefix.has_many_next_hops || prefix.length > 64);
        *cuts.entry(first.clamp(start, end)).or_default() += exclusions;
        *cuts.entry(after.clamp(start, end)).or_default() -= exclusions;
    }

    let mut ranges = Vec::new();
    let mut exclusions = 0;
    for ((&first, change), &after) in cuts.iter().zip(cuts.keys().skip(1)) {
        exclusions += change;
        if exclusions == 0 {
            ranges.push(RouteRange { first, count: after - first, sample: address_at(first.midpoint(after), v6) });
        }
    }
    ranges.sort_by_key(|range| Reverse(range.count));
    RouteRanges { until_ns: 0, ranges: std::array::from_fn(|index| ranges.get(index).copied().unwrap_or_default()) }
}

/// Returns the first address of a [position](RouteRange::position).
pub fn address_at(position: u64, v6: bool) -> Address {
    let whole = address(Ipv6Addr::from_bits(u128::from(position) << 64).into());
    if v6 { whole } else { Address::v4(whole.words[0]) }
}
