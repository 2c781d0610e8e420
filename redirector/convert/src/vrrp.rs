//! Converts `vrrp_instance` and `vrrp_sync_group` to VIPs.

use std::cmp::Reverse;

use super::instances::{Address, ELECTION, Group, bits};
use super::site::{Probe, Role, Site, Vip};
use super::statement::Fate;
use super::tracking;

/// Adds the VIPs of all nodes. The site has its members and services already.
pub(super) fn add_vips(site: &mut Site, groups: &[Group<'_>]) {
    // Each element has the VRRP groups of several nodes that share an address.
    let mut routers: Vec<Vec<&Group<'_>>> = Vec::new();
    for group in groups {
        let shares = |peer: &&Group<'_>| group.addresses.iter().any(|own| peer.has(own.address));
        match routers.iter_mut().find(|peers| peers.iter().any(shares)) {
            Some(peers) => peers.push(group),
            None => routers.push(vec![group]),
        }
    }
    for peers in routers {
        add_router(site, &peers);
    }
}

/// Adds the addresses of one virtual router. The first one without a service leads the others.
fn add_router(site: &mut Site, peers: &[&Group<'_>]) {
    let mut leader = None;
    let mut has_services = false;
    for own in peers.iter().flat_map(|group| &group.addresses) {
        let Address { entry, address, interface, .. } = own;
        if !peers.iter().all(|peer| peer.has(*address)) {
            entry.mark(Fate::Changed, "another node's file lacks it, but all nodes share the VIPs");
        }
        if let Some(earlier) = site.vips.iter().find(|vip| vip.address == *address) {
            if earlier.interface != *interface {
                entry.mark(Fate::Lost, "another node has it on another interface: give them the same name");
            }
            continue;
        }
        let role = if site.members.contains(&Some(*address)) {
            entry.mark(Fate::Lost, "this is the address of a node: a VIP needs an address of its own");
            continue;
        } else if site.services.iter().any(|service| service.vip == *address) {
            has_services = true;
            Role::Balanced
        } else if is_gateway(site, own) {
            Role::Gateway
        } else if let Some(leader) = leader {
            Role::Follows(leader)
        } else {
            leader = Some(*address);
            floating(site, peers)
        };
        site.interfaces.extend(interface.clone().filter(|name| !site.interfaces.contains(name)));
        site.vips.push(Vip {
            address: *address,
            interface: interface.clone(),
            prefix_length: prefix_length(own, &role),
            role,
        });
    }
    for block in peers.iter().flat_map(|group| group.blocks()) {
        if leader.is_none() {
            block.all(ELECTION).iter().for_each(|line| line.mark(Fate::Unneeded, "all nodes serve a balanced VIP"));
            let reason = "a balanced VIP follows no probe; `redirector supervise` drains a node";
            block.all(tracking::LISTS).iter().for_each(|list| list.mark(Fate::Lost, reason));
        } else if has_services {
            block.mark(Fate::Changed, "its balanced VIPs do not move with its floating ones");
        }
    }
}

/// Returns whether an address is in the subnet of a NAT backend. Without a prefix length, the usual one is assumed.
fn is_gateway(site: &Site, candidate: &Address<'_>) -> bool {
    let (own, width) = bits(candidate.address);
    let host_bits = width - candidate.prefix_length.unwrap_or(if width == 32 { 24 } else { 64 });
    let backends = site.pools.iter().filter(|pool| pool.mode == "nat").flat_map(|pool| &pool.backends);
    let mut backends = backends.map(|backend| bits(backend.address));
    backends.any(|(other, other_width)| other_width == width && (own ^ other).checked_shr(host_bits).unwrap_or(0) == 0)
}

fn floating(site: &mut Site, peers: &[&Group<'_>]) -> Role {
    let mut ranked: Vec<_> = peers.iter().map(|group| ((group.priority(), group.is_master()), group)).collect();
    ranked.sort_by_key(|(rank, _)| Reverse(*rank));
    let ((_, is_master), preferred) = ranked[0];
    let preempt = preferred.preempts();
    let mut nodes: Vec<usize> = Vec::new();
    for (_, group) in ranked {
        if group.preempts() != preempt {
            let reason = format!("`preempt` is {preempt} for all nodes, as on the preferred one");
            group.instances[0].take("nopreempt|preempt").unwrap_or(group.instances[0]).mark(Fate::Changed, reason);
        }
        for delay in group.instances[0].all("preempt_delay") {
            match preempt {
                true => delay.mark(Fate::Changed, "the VIP returns without this delay"),
                false => delay.mark(Fate::Unneeded, "the VIP does not return"),
            }
        }
        nodes.extend(Some(group.id).filter(|id| !nodes.contains(id)));
    }
    // The master is among the nodes without a file, unless a file says that it is the master.
    let at = if is_master || !preempt { nodes.len() } else { 0 };
    nodes.splice(at..at, site.files + 1..=site.members.len());
    Role::Floating { nodes, preempt, probe: shared_probe(site, peers) }
}

/// Returns the probe of the first node that has one. All nodes run it.
fn shared_probe(site: &mut Site, peers: &[&Group<'_>]) -> Option<Probe> {
    let probes: Vec<Option<Probe>> = peers.iter().map(|group| tracking::probe(group, &mut site.check_user)).collect();
    let shared = probes.iter().flatten().next()?;
    for (group, own) in peers.iter().zip(&probes).filter(|(_, own)| own.as_ref() != Some(shared)) {
        let reason = "all nodes run one probe, which is that of another node's file";
        match own {
            Some(_) => group
                .blocks()
                .flat_map(|block| block.all(tracking::LISTS))
                .for_each(|list| list.mark(Fate::Lost, reason)),
            None => group.instances[0].mark(Fate::Changed, reason),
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
    own.entry.mark(Fate::Changed, "the VIP has no subnet: the node's own address must provide the route");
    None
}
