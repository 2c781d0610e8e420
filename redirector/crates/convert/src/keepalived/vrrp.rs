//! Converts `vrrp_instance` and `vrrp_sync_group` to VIPs.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::election::Election;
use super::instances::{Address, Group, bits};
use super::tracking;
use crate::site::{LocalCheck, Role, Site, Vip};

/// Adds the VIPs of all nodes. The site has its members and services already.
pub(crate) fn add_vips(site: &mut Site, groups: &[Group<'_>]) {
    // Each element has the VRRP groups of several nodes that share an address.
    let mut routers: Vec<Vec<&Group<'_>>> = Vec::new();
    let mut router_of = BTreeMap::new();
    for group in groups {
        let known = group.addresses.iter().filter_map(|own| router_of.get(&own.address).copied()).min();
        let router = known.unwrap_or(routers.len());
        if known.is_none() {
            routers.push(Vec::new());
        }
        routers[router].push(group);
        router_of.extend(group.addresses.iter().map(|own| (own.address, router)));
    }
    // All names must be known before a node adds an interface that only its own file has.
    routers.iter().for_each(|peers| match_interfaces(site, peers));
    for peers in routers {
        add_router(site, &peers);
    }
}

/// Adds aliases for interfaces that carry the same virtual router as one of the first node, perhaps under another name.
fn match_interfaces(site: &mut Site, peers: &[&Group<'_>]) {
    let first = peers[0];
    for group in peers.iter().filter(|group| first.id == 1 && group.id != 1) {
        let of_addresses = group.addresses.iter().filter_map(|own| {
            let same = first.address(own.address)?;
            Some((&own.interface, &same.interface))
        });
        for names in [(&group.interface, &first.interface)].into_iter().chain(of_addresses) {
            let (Some(local), Some(shared)) = names else { continue };
            site.add_alias(group.id, local, shared);
        }
    }
}

/// Adds the VIPs of one virtual router. The first floating one is the `leader`, and the other floating ones follow it.
fn add_router(site: &mut Site, peers: &[&Group<'_>]) {
    let mut leader = None;
    let mut has_balanced = false;
    let election = Election::of(site, peers);
    for (group, own) in peers.iter().flat_map(|group| group.addresses.iter().map(move |own| (group, own))) {
        let Address { entry, address, .. } = own;
        let interface = own.interface.as_ref().map(|name| site.shared_name(group.id, name).to_owned());
        if !peers.iter().all(|peer| peer.address(*address).is_some()) {
            entry.mark_changed("another node's file lacks it, but all nodes share the VIPs");
        }
        if let Some(earlier) = site.vip(*address) {
            if earlier.interface != interface {
                entry.mark_lost("another node has it on another interface: check `name` and `alias` of each");
            }
            continue;
        }
        let has_service = site.service_vips.contains_key(address);
        let role = if site.members.contains(&Some(*address)) {
            entry.mark_lost("this is the address of a node: a VIP needs an address of its own");
            continue;
        } else if has_service || is_gateway(site, own) {
            has_balanced = true;
            let has_other_ports = has_other_ports(site, peers, own);
            Role::Balanced { nodes: election.nodes.clone(), has_other_ports, is_gateway: !has_service }
        } else if let Some(leader) = leader {
            Role::Follows(leader)
        } else {
            leader = Some(*address);
            floating(site, peers, &election)
        };
        site.interfaces.extend(interface.clone());
        site.add_vip(Vip { address: *address, interface, prefix_length: prefix_length(own, &role), role });
    }

    if has_balanced && !election.preempt {
        let reason = "a balanced VIP returns to the first of its `nodes`; only connections to its other ports break";
        election.line().mark_changed(reason);
    }
    for (group, block) in peers.iter().flat_map(|group| group.blocks().map(move |block| (group, block))) {
        if leader.is_none() {
            tracking::mark_without_probe(site, group.node, block);
        } else if has_balanced {
            block.mark_changed("its balanced VIPs and gateways do not move with its floating ones");
        }
    }
}

/// Returns whether the holder's own programs get the ports of an address that have no service.
fn has_other_ports(site: &Site, peers: &[&Group<'_>], own: &Address<'_>) -> bool {
    let no_accept_lines: Vec<_> = peers.iter().filter_map(|group| group.no_accept_line()).collect();
    for line in &no_accept_lines {
        if no_accept_lines.len() == peers.len() {
            line.mark_used()
        } else {
            line.mark_changed("all nodes drop the ports without a virtual_server")
        }
    }
    if !no_accept_lines.is_empty() {
        return false;
    }
    let has_nat = site.service_vips.get(&own.address) == Some(&true);
    if has_nat {
        own.entry.mark_changed(
            "with mode \"nat\", ports without a virtual_server are dropped: programs on the nodes need a floating VIP",
        );
    }
    !has_nat
}

/// Returns whether an address is in the subnet of a NAT backend. Without a prefix length, the usual one is assumed.
fn is_gateway(site: &Site, candidate: &Address<'_>) -> bool {
    let (own, width) = bits(candidate.address);
    let host_bits = width - candidate.prefix_length.unwrap_or(if width == 32 { 24 } else { 64 });
    let hosts = u128::MAX.checked_shr(128 - host_bits).unwrap_or(0);
    let address = |bits: u128| match candidate.address {
        IpAddr::V4(_) => IpAddr::from(Ipv4Addr::from_bits(bits as u32)),
        IpAddr::V6(_) => Ipv6Addr::from_bits(bits).into(),
    };
    site.nat_backends.range(address(own & !hosts)..=address(own | hosts)).next().is_some()
}

fn floating(site: &mut Site, peers: &[&Group<'_>], election: &Election<'_>) -> Role {
    for line in peers.iter().filter_map(|group| group.no_accept_line()) {
        line.mark_lost("keepalived drops packets to the address, but the holder of a floating VIP accepts them");
    }
    let check = shared_check(site, peers, election);
    if check.is_some() && election.preempt && election.nodes.len() > 2 {
        election.line().mark_changed("while this node is alive and its probe fails, no other node preempts");
    }
    Role::Floating { nodes: election.nodes.clone(), preempt: election.preempt, check }
}

/// Returns the check of the first node that has one. All nodes run it.
fn shared_check(site: &mut Site, peers: &[&Group<'_>], election: &Election<'_>) -> Option<LocalCheck> {
    let probes: Vec<_> = peers.iter().map(|group| tracking::check(group, election, &mut site.check_user)).collect();
    let shared = probes.iter().flatten().next()?;
    for (group, own) in peers.iter().zip(&probes).filter(|(_, own)| own.as_ref() != Some(shared)) {
        let reason = "all nodes run one probe, which is that of another node's file";
        match own {
            Some(_) => {
                group.blocks().flat_map(|block| block.all(tracking::LISTS)).for_each(|list| list.mark_lost(reason))
            }
            None => group.instances[0].mark_changed(reason),
        }
    }
    Some(shared.clone())
}

/// Returns the prefix length of an address, if a VIP in this role can have one.
fn prefix_length(own: &Address<'_>, role: &Role) -> Option<u32> {
    let length = own.prefix_length?;
    if length > 0 && matches!(role, Role::Floating { .. } | Role::Follows(_)) {
        return Some(length);
    }
    own.entry.mark_changed("the VIP has no subnet: the node's own address must provide the route");
    None
}
