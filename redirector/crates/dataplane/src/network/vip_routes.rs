//! Routes to VIPs, for BIRD or FRR to advertise. They exist only while this node is ready.
//!
//! The routes are in their own kernel table, which no routing rule uses, and they discard packets. So they do not
//! affect the packets that XDP passes to the kernel. They need no device, and no VIP becomes a local address. The
//! routing daemon must import the table. BIRD, for IPv4 (and in the same way for `ipv6`):
//!
//! ```text
//! protocol kernel vips4 { kernel table 201; learn; ipv4 { import where krt_source = 201; export none; }; }
//! ```
//!
//! FRR: `ip import-table 201`, and `redistribute table 201`.
//!
//! If the agent is killed, or stops while no peer serves, the routes stay, because XDP still forwards. The next agent
//! corrects them.

use std::collections::BTreeSet;

use redirector_base::netlink;
use redirector_config::{Advertise, Config, Prefix};

/// Number of the kernel's routing table.
pub const TABLE: u8 = 201;

/// Protocol number that marks routes as created by this program.
const PROTOCOL: u8 = 201;

/// Returns the VIPs and prefixes that a configuration advertises by routes.
pub fn announced(config: &Config) -> BTreeSet<Prefix> {
    config.vips.iter().filter(|vip| vip.advertise == Advertise::Route).map(|vip| vip.address).collect()
}

/// Returns the VIPs with `withdraw_when_down` whose services are all among `down_services`.
pub fn withdrawn(config: &Config, down_services: &BTreeSet<String>) -> BTreeSet<Prefix> {
    let mut vips: BTreeSet<Prefix> = BTreeSet::new();
    if !down_services.is_empty() {
        vips.extend(config.vips.iter().filter(|vip| vip.withdraw_when_down).map(|vip| vip.address));
    }
    if vips.is_empty() {
        return vips;
    }
    let services = config.services.iter().filter(|service| vips.contains(&service.vip));
    let (down, up): (Vec<_>, Vec<_>) = services.partition(|service| down_services.contains(&service.name));
    let served: BTreeSet<Prefix> = up.iter().map(|service| service.vip).collect();
    down.iter().map(|service| service.vip).filter(|vip| !served.contains(vip)).collect()
}

/// Removes this program's routes from the table.
pub async fn withdraw_all() -> Result<(), netlink::Error> {
    replace_all(&BTreeSet::new()).await.map(drop)
}

/// Replaces this program's routes in the table. Returns how many were added and removed. If one change fails, the
/// others still happen.
pub async fn replace_all(wanted: &BTreeSet<Prefix>) -> Result<(usize, usize), netlink::Error> {
    let present: BTreeSet<Prefix> = netlink::owned_routes(TABLE, PROTOCOL)
        .await?
        .into_iter()
        .map(|(address, length)| Prefix::around(address, length))
        .collect();
    let mut added = 0;
    let mut removed = 0;
    let mut result = Ok(());
    for prefix in present.difference(wanted) {
        match netlink::delete_blackhole((prefix.address(), prefix.length()), TABLE, PROTOCOL).await {
            Ok(()) => removed += 1,
            error => result = result.and(error),
        }
    }
    for prefix in wanted.difference(&present) {
        match netlink::add_blackhole((prefix.address(), prefix.length()), TABLE, PROTOCOL).await {
            Ok(()) => added += 1,
            error => result = result.and(error),
        }
    }
    result.map(|()| (added, removed))
}
