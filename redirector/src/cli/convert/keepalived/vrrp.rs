//! Converts `vrrp_instance` and `vrrp_sync_group` to VIPs.

use std::cmp::Reverse;
use std::net::IpAddr;

use super::site::{Probe, Role, Site, Vip};
use super::statement::{Fate, Statement};
use super::tracking;

/// The keywords that choose the master.
const ELECTION: &str = "state|priority|nopreempt|preempt|preempt_delay";

/// Instances of one node that move together.
pub(super) struct Group<'a> {
    /// The node's id, and its file.
    pub(super) id: usize,
    pub(super) node: &'a Statement,
    sync_group: Option<&'a Statement>,
    /// There is at least one.
    pub(super) instances: Vec<&'a Statement>,
    /// That of the first instance.
    pub(super) interface: Option<String>,
    pub(super) addresses: Vec<Address<'a>>,
}

/// An entry of `virtual_ipaddress`.
pub(super) struct Address<'a> {
    entry: &'a Statement,
    pub(super) address: IpAddr,
    prefix_length: Option<u32>,
    pub(super) interface: Option<String>,
}

impl<'a> Group<'a> {
    /// Returns the sync group and the instances.
    pub(super) fn blocks(&self) -> impl Iterator<Item = &'a Statement> {
        self.sync_group.into_iter().chain(self.instances.iter().copied())
    }

    pub(super) fn priority(&self) -> u8 {
        self.instances[0].value("priority").unwrap_or(100)
    }

    fn is_master(&self) -> bool {
        let Some(state) = self.instances[0].take("state") else { return false };
        if !["MASTER", "BACKUP"].contains(&state.word(1)) || state.words.len() > 2 {
            state.mark(Fate::Lost, "the value is not valid");
        }
        state.word(1) == "MASTER"
    }

    fn preempts(&self) -> bool {
        match self.instances[0].take("nopreempt|preempt") {
            Some(line) if line.word(0) == "nopreempt" && self.is_master() => {
                line.mark(Fate::Unneeded, "keepalived ignores it with `state MASTER`, so `preempt` is true");
                true
            }
            Some(line) => line.word(0) == "preempt",
            None => true,
        }
    }

    fn has(&self, address: IpAddr) -> bool {
        self.addresses.iter().any(|own| own.address == address)
    }
}

/// Returns the groups of a node that have an address.
pub(super) fn groups(id: usize, node: &Statement) -> Vec<Group<'_>> {
    let (sync_groups, mut groups) = (node.all("vrrp_sync_group"), Vec::<Group<'_>>::new());
    let entries = sync_groups.iter().flat_map(|group| group.entries("group").into_iter().map(|entry| (*group, entry)));
    let entries: Vec<(&Statement, &Statement)> = entries.collect();
    for instance in node.all("vrrp_instance") {
        let interface = instance.take("interface").and_then(|line| interface_name(line, &line.argument::<String>()?));
        let addresses = addresses(instance, interface.as_ref(), &groups);
        if addresses.is_empty() {
            continue;
        }
        instance.mark_used();
        let listed = entries.iter().find(|(_, entry)| entry.words.iter().any(|name| name == instance.word(1)));
        let sync_group = listed.map(|&(group, entry)| {
            group.mark_used();
            entry.mark_used();
            group
        });
        let is_same =
            |group: &&mut Group<'_>| group.sync_group.zip(sync_group).is_some_and(|(a, b)| std::ptr::eq(a, b));
        match groups.iter_mut().find(is_same) {
            Some(group) => {
                instance
                    .all(ELECTION)
                    .iter()
                    .for_each(|line| line.mark(Fate::Unneeded, "its group's first instance decides"));
                group.instances.push(instance);
                group.addresses.extend(addresses);
            }
            None => groups.push(Group { id, node, sync_group, instances: vec![instance], interface, addresses }),
        }
    }
    let blocks = sync_groups.iter().copied().chain(entries.iter().map(|(_, entry)| *entry));
    for unused in blocks.filter(|block| block.verdict().is_none()) {
        unused.mark(Fate::Lost, "it names no vrrp_instance that is carried over");
    }
    groups
}

/// Returns the addresses of an instance that no earlier one has. Marks an instance without any as lost.
fn addresses<'a>(instance: &'a Statement, interface: Option<&String>, earlier: &[Group<'_>]) -> Vec<Address<'a>> {
    let mut addresses: Vec<Address<'a>> = Vec::new();
    let entries = instance.entries("virtual_ipaddress|virtual_ipaddress_excluded");
    for new in entries.iter().filter_map(|entry| address(entry, interface)) {
        if addresses.iter().any(|old| old.address == new.address) || earlier.iter().any(|old| old.has(new.address)) {
            new.entry.mark(Fate::Lost, "an earlier line has this address");
        } else {
            addresses.push(new);
        }
    }
    if addresses.is_empty() {
        let cause = entries.first().and_then(|entry| entry.verdict()).map(|(_, reason)| format!(": {reason}"));
        instance.mark(Fate::Lost, format!("it has no address{}", cause.unwrap_or_default()));
    }
    addresses
}

fn address<'a>(entry: &'a Statement, default_interface: Option<&String>) -> Option<Address<'a>> {
    let (address, length) = entry.word(0).split_once('/').unwrap_or((entry.word(0), ""));
    let address = entry.address(address)?;
    let prefix_length = length.parse().ok().filter(|length| *length < bits(address).1);
    let device = entry.option("dev").and_then(|name| interface_name(entry, name));
    let mut options = entry.words[1..].chunks(2).map(|pair| pair[0].as_str());
    if options.any(|option| !["dev", "label", "brd", "broadcast", "scope"].contains(&option)) {
        entry.mark(Fate::Changed, "only the address and its `dev` are carried over");
    } else if prefix_length.is_some() || entry.words.len() > 1 + 2 * usize::from(device.is_some()) {
        entry.mark(Fate::Changed, "the VIP has no label and no subnet: the node's own address must provide the route");
    }
    entry.mark_used();
    Some(Address { entry, address, prefix_length, interface: device.or_else(|| default_interface.cloned()) })
}

/// Checks the name of an interface.
pub(super) fn interface_name(statement: &Statement, name: &str) -> Option<String> {
    let fits = name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.@".contains(c));
    match fits && name.len() <= 15 && name.starts_with(|c: char| c.is_ascii_alphanumeric()) {
        true => Some(name.to_owned()),
        false => statement.lose(format!("{name:?} is not the name of an interface")),
    }
}

/// Returns the bits of an address, and their number.
pub(super) fn bits(address: IpAddr) -> (u128, u32) {
    match address {
        IpAddr::V4(address) => (address.to_bits().into(), 32),
        IpAddr::V6(address) => (address.to_bits(), 128),
    }
}

/// Adds the VIPs of all nodes. The site has its members and services already.
pub(super) fn add_vips(site: &mut Site, groups: &[Group<'_>]) {
    // Each element has the groups of several nodes that share an address.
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
    let (mut leader, mut has_services) = (None, false);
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
        site.vips.push(Vip { address: *address, interface: interface.clone(), role });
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
