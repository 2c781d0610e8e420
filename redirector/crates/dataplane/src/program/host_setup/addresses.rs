//! The addresses, local routes and multicast groups by which the kernel accepts packets to VIPs.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr};
use std::path::Path;

use redirector_base::netlink;
use redirector_base::netlink::loopback::{self, LocalPrefix};
use redirector_base::netlink::subnet::{self, SubnetAddress};
use redirector_config::Prefix;

use super::HostSetupError;
use super::sysctl::ACCEPT_LOCAL;
use super::undo_log::{CHANGING, apply_sysctls, has_undo_log, mark_changed, record_repair};

/// Protocol number of VIPs for backends on this node.
const PROTOCOL_LOCAL: u8 = 202;

/// Protocol number of floating VIPs that this node holds.
const PROTOCOL_FLOATING: u8 = 203;

/// Protocol number of VIPs of `prepare-backend`. They outlive `unload`.
pub(super) const PROTOCOL_BACKEND: u8 = 204;

/// Lets the kernel accept exactly these VIPs for backends on this node. `directory` has the pins.
pub fn keep_local_vips(directory: &Path, vips: &BTreeSet<Prefix>) -> Result<(), HostSetupError> {
    if vips.is_empty() && !has_undo_log(directory) {
        return Ok(());
    }
    let _changing = CHANGING.lock();
    apply_sysctls(directory, if has_ipv4(vips) { &[ACCEPT_LOCAL] } else { &[] })?;
    sync_prefixes(PROTOCOL_LOCAL, vips)
}

/// Keeps local routes for the floating VIPs that this node holds, and for no others. `all` are the configured ones.
pub fn keep_floating_vips(
    directory: &Path,
    all: &BTreeSet<Prefix>,
    held: &BTreeSet<Prefix>,
) -> Result<(), HostSetupError> {
    if all.is_empty() && !has_undo_log(directory) {
        return Ok(());
    }
    let _changing = CHANGING.lock();
    mark_changed(directory)?;
    // The same link-local address may belong to other hosts on other links.
    let is_link_local = |vip: &Prefix| matches!(vip.address(), IpAddr::V6(address) if address.is_unicast_link_local());
    sync_prefixes(PROTOCOL_FLOATING, &held.iter().copied().filter(|vip| !is_link_local(vip)).collect())
}

/// Keeps exactly these floating VIPs on their interfaces: as host addresses, unless their subnet has no other address.
pub fn sync_subnets(directory: &Path, held: &[SubnetAddress]) -> Result<(), HostSetupError> {
    if !has_undo_log(directory) {
        return Ok(());
    }
    let present = subnet::addresses()?;

    // An address of the operator stays as it is.
    let is_free =
        |vip: &&SubnetAddress| present.others.iter().all(|own| (own.index, own.address) != (vip.index, vip.address));
    let wanted: Vec<SubnetAddress> =
        held.iter().filter(is_free).map(|vip| with_needed_length(vip, &present.others)).collect();

    let mut has_removed = false;
    for vip in present.vips.iter().filter(|vip| !wanted.contains(vip)) {
        vip.remove()?;
        has_removed = true;
    }
    // Removing a primary IPv4 address may remove its secondaries too, so add all VIPs again after a removal.
    let mut missing = wanted.iter().filter(|vip| has_removed || !present.vips.contains(vip));
    Ok(missing.try_for_each(SubnetAddress::add)?)
}

/// Removes these floating VIPs from the host. Returns the number of addresses and routes that the other ones have.
pub fn remove_floating_vips(directory: &Path, vips: &BTreeSet<IpAddr>) -> Result<usize, HostSetupError> {
    let mut addresses = subnet::addresses()?.vips;
    addresses.retain(|address| !vips.contains(&address.address));
    sync_subnets(directory, &addresses)?;

    let mut routes = loopback::routes()?;
    routes.retain(|route| route.protocol == PROTOCOL_FLOATING);
    for route in routes.extract_if(.., |route| vips.contains(&route.address)) {
        route.remove()?;
    }
    Ok(addresses.len() + routes.len())
}

/// Makes a VIP a host address if another address of its interface already provides the route to its subnet.
fn with_needed_length(vip: &SubnetAddress, others: &[SubnetAddress]) -> SubnetAddress {
    let has_route = others
        .iter()
        .any(|own| own.index == vip.index && Prefix::around(own.address, own.length).contains(vip.address));
    if has_route { SubnetAddress { length: Prefix::from(vip.address).length(), ..*vip } } else { *vip }
}

/// Keeps interfaces, by their indices, in the multicast groups of exactly these VIPs, also without an agent.
pub fn keep_multicast_groups(directory: &Path, vips: &BTreeSet<(u32, Ipv6Addr)>) -> Result<(), HostSetupError> {
    if vips.is_empty() && !has_undo_log(directory) {
        return Ok(());
    }
    let _changing = CHANGING.lock();
    mark_changed(directory)?;
    Ok(netlink::multicast::sync_memberships(vips)?)
}

/// Adds and removes addresses and routes, until those with this protocol number are exactly the wanted ones.
pub(super) fn sync_prefixes(protocol: u8, wanted: &BTreeSet<Prefix>) -> Result<(), HostSetupError> {
    let mut kept = BTreeSet::new();
    for entry in local_prefixes()? {
        let prefix = prefix_of(&entry);
        let is_unwanted = if wanted.contains(&prefix) {
            // Linux 6.1 cannot change the protocol of an address.
            is_managed_by_agent(&entry) && entry.protocol != protocol
        } else {
            entry.protocol == protocol
        };
        if is_unwanted {
            entry.remove()?;
        } else {
            kept.insert((prefix, entry.is_route));
        }
    }
    for vip in wanted {
        let route = LocalPrefix { address: vip.address(), length: vip.length(), protocol, is_route: true };
        // If a network manager removes the address, the route serves clients until the agent has added it again.
        if (is_managed_by_agent(&route) || !vip.is_single()) && !kept.contains(&(*vip, true)) {
            route.add()?;
            record_repair();
        }
        if vip.is_single() && protocol != PROTOCOL_FLOATING && !kept.contains(&(*vip, false)) {
            LocalPrefix { is_route: false, ..route }.add_shared()?;
        }
    }
    Ok(())
}

/// Returns the addresses on `lo`, and the local routes.
pub(super) fn local_prefixes() -> Result<Vec<LocalPrefix>, HostSetupError> {
    Ok([loopback::addresses()?, loopback::routes()?].concat())
}

pub(super) fn prefix_of(entry: &LocalPrefix) -> Prefix {
    Prefix::around(entry.address, entry.length)
}

pub(super) fn is_managed_by_agent(prefix: &LocalPrefix) -> bool {
    [PROTOCOL_LOCAL, PROTOCOL_FLOATING].contains(&prefix.protocol)
}

pub(super) fn has_ipv4(vips: &BTreeSet<Prefix>) -> bool {
    vips.iter().any(|vip| vip.address().is_ipv4())
}
