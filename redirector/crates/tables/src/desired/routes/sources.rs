//! Keeps this host's source addresses stable when an interface gets a new address. The kernel lists a new IPv6 address
//! first, but backends accept tunnels only from the sources that they know.

use std::collections::BTreeMap;
use std::net::IpAddr;

use redirector_config::Config;
use redirector_types::net::interface::Interface;

use crate::address::ip;
use crate::desired::DesiredTables;

/// The source of each tunnel, by its interface and its far end.
pub type TunnelSources = BTreeMap<String, BTreeMap<IpAddr, IpAddr>>;

/// Returns the sources of the tunnels to backends, except those that vary by flow.
pub fn tunnel_sources(desired: &DesiredTables) -> TunnelSources {
    let mut sources = TunnelSources::new();
    for path in desired.paths.values().filter(|path| path.is_tunnel() && path.source_bits == 0) {
        let Some((_, interface)) = desired.registry.next_hop(path.neighbour) else { continue };
        let v6 = path.outer_v6 != 0;
        sources.entry(interface.to_owned()).or_default().insert(ip(&path.remote, v6), ip(&path.local, v6));
    }
    sources
}

/// Sorts the addresses of the configured interfaces. The first one of a family is the interface's default source.
///
/// The order of the tables `before` stays. Then come the sources of tunnels in the maps, which outlive the agent, and the
/// member's address. Of the others, the oldest comes first.
pub fn order_addresses(interfaces: &mut [Interface], config: &Config, before: &DesiredTables) {
    let member = config.members.iter().find(|member| member.id == config.node.id).map(|member| member.address);
    let is_source = |address: IpAddr| {
        let mut tunnels = before.registry.paths.values().filter(|path| path.is_tunnel());
        tunnels.any(|path| ip(&path.local, path.outer_v6 != 0) == address)
    };
    let is_used = |name: &String| {
        before.host_interfaces.contains_key(name) || config.interfaces.iter().any(|interface| interface.name == *name)
    };
    for interface in interfaces.iter_mut().filter(|interface| is_used(&interface.name)) {
        let known = before.host_interfaces.get(&interface.name).map_or(&[][..], |known| &known.addresses);
        // Put the oldest address first. The kernel lists IPv6 addresses in the reverse order.
        interface.addresses.sort_by_key(|(address, _)| address.is_ipv6());
        let first_v6 = interface.addresses.partition_point(|(address, _)| address.is_ipv4());
        interface.addresses[first_v6..].reverse();
        interface.addresses.sort_by_cached_key(|&(address, _)| match known.iter().position(|it| *it == address) {
            Some(position) => (position, false, false),
            None => (usize::MAX, !is_source(address), member != Some(address)),
        });
    }
}
