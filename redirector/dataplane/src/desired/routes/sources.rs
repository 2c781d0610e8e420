//! Keeps the source addresses of this host's packets. Backends accept tunnels only from the sources that they know, and
//! the kernel lists a new IPv6 address first.

use std::net::IpAddr;

use redirector_base::netlink::Interface;
use redirector_config::Config;

use crate::desired::DesiredTables;
use crate::maps::address::ip;

/// Sorts the addresses of the configured interfaces. The first one of a family is the interface's default source.
///
/// The order of the tables `before` stays. Then come the sources of tunnels in the maps, which outlive the agent, and the
/// member's address.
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
        interface.addresses.sort_by_cached_key(|&(address, _)| match known.iter().position(|it| *it == address) {
            Some(position) => (position, false, false),
            None => (usize::MAX, !is_source(address), member != Some(address)),
        });
    }
}
