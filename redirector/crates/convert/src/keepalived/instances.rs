//! Reads `vrrp_instance` and `vrrp_sync_group`: the addresses of a node that move together.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ptr;

use crate::statement::Statement;

/// The keywords that choose the master.
const ELECTION: &str = "state|priority|nopreempt|preempt|preempt_delay";

/// Instances of one node that move together.
pub(crate) struct Group<'a> {
    /// The node's id, and its file.
    pub(crate) id: usize,
    pub(crate) node: &'a Statement,
    sync_group: Option<&'a Statement>,
    /// There is at least one.
    pub(crate) instances: Vec<&'a Statement>,
    /// The interface of the first instance.
    pub(crate) interface: Option<String>,
    pub(crate) addresses: Vec<Address<'a>>,
    positions: BTreeMap<IpAddr, usize>,
}

/// An entry of `virtual_ipaddress`.
pub(crate) struct Address<'a> {
    pub(crate) entry: &'a Statement,
    pub(crate) address: IpAddr,
    pub(crate) prefix_length: Option<u32>,
    pub(crate) interface: Option<String>,
}

impl<'a> Group<'a> {
    /// Returns the sync group and the instances.
    pub(crate) fn blocks(&self) -> impl Iterator<Item = &'a Statement> {
        self.sync_group.into_iter().chain(self.instances.iter().copied())
    }

    pub(crate) fn priority(&self) -> u8 {
        self.instances[0]
            .value("priority")
            .unwrap_or_else(|| if self.has_master_state() == Some(true) { 255 } else { 100 })
    }

    pub(crate) fn is_master(&self) -> bool {
        self.has_master_state().unwrap_or_else(|| self.priority() == 255)
    }

    /// Returns `None` without a `state`. keepalived derives a missing state from the priority, and the reverse.
    fn has_master_state(&self) -> Option<bool> {
        let state = self.instances[0].take("state")?;
        if !["MASTER", "BACKUP"].contains(&state.word(1)) || state.words.len() > 2 {
            state.mark_lost("the value is not valid");
        }
        Some(state.word(1) == "MASTER")
    }

    pub(crate) fn preempts(&self) -> bool {
        match self.instances[0].take("nopreempt|preempt") {
            Some(line) if line.word(0) == "nopreempt" && self.is_master() => {
                line.mark_unneeded("keepalived ignores it with `state MASTER`, so `preempt` is true");
                true
            }
            Some(line) => line.word(0) == "preempt",
            None => true,
        }
    }

    /// Returns whether keepalived ignores the weights in one of its blocks, as it does in the instances of a sync group.
    pub(crate) fn ignores_weights_in(&self, block: &Statement) -> bool {
        let forbids = |group: &Statement| group.take("sync_group_tracking_weight|global_tracking").is_none();
        block.word(0) == "vrrp_instance" && self.sync_group.is_some_and(forbids)
    }

    /// Returns the line (`no_accept` or strict mode) that makes the master drop packets to the addresses.
    pub(crate) fn no_accept_line(&self) -> Option<&'a Statement> {
        let instance = self.instances[0];
        // The address owner always accepts packets (RFC 9568, section 6.1).
        if self.priority() == 255 {
            return None;
        }
        if let Some(line) = instance.all("accept|no_accept").pop() {
            return (line.word(0) == "no_accept").then_some(line);
        }
        let global = self.node.all("global_defs").into_iter().flat_map(|globals| globals.all("vrrp_strict"));
        global.chain(instance.all("strict_mode")).next_back().filter(|line| line.is_on())
    }

    pub(crate) fn address(&self, address: IpAddr) -> Option<&Address<'a>> {
        self.positions.get(&address).map(|position| &self.addresses[*position])
    }

    fn add_instance(&mut self, instance: &'a Statement, addresses: Vec<Address<'a>>) {
        self.instances.push(instance);
        self.positions.extend(addresses.iter().map(|own| own.address).zip(self.addresses.len()..));
        self.addresses.extend(addresses);
    }
}

/// Returns the VRRP groups of a node that have an address.
pub(crate) fn groups(id: usize, node: &Statement) -> Vec<Group<'_>> {
    let sync_groups = node.all("vrrp_sync_group");
    let mut groups = Vec::<Group<'_>>::new();
    let entries = sync_groups.iter().flat_map(|group| group.entries("group").into_iter().map(|entry| (*group, entry)));
    let entries: Vec<(&Statement, &Statement)> = entries.collect();
    let mut listings = BTreeMap::new();
    for &(group, entry) in &entries {
        for name in &entry.words {
            listings.entry(name.as_str()).or_insert((group, entry));
        }
    }

    let mut taken = BTreeSet::new();
    let mut position_of_sync_group = BTreeMap::new();
    for instance in node.all("vrrp_instance") {
        let interface = instance.take("interface").and_then(|line| interface_name(line, &line.argument::<String>()?));
        let addresses = addresses(instance, interface.as_ref(), &mut taken);
        if addresses.is_empty() {
            continue;
        }
        instance.mark_used();
        let sync_group = listings.get(instance.word(1)).map(|&(group, entry)| {
            group.mark_used();
            entry.mark_used();
            group
        });
        let next = groups.len();
        let position =
            sync_group.map_or(next, |group| *position_of_sync_group.entry(ptr::from_ref(group)).or_insert(next));
        if position == next {
            groups.push(Group {
                id,
                node,
                sync_group,
                instances: Vec::new(),
                interface,
                addresses: Vec::new(),
                positions: BTreeMap::new(),
            });
        } else {
            instance.all(ELECTION).iter().for_each(|line| line.mark_unneeded("its group's first instance decides"));
        }
        groups[position].add_instance(instance, addresses);
    }

    let blocks = sync_groups.iter().copied().chain(entries.iter().map(|(_, entry)| *entry));
    for unused in blocks.filter(|block| block.outcome().is_none()) {
        unused.mark_lost("it names no vrrp_instance that is carried over");
    }
    groups
}

/// Returns the addresses of an instance that no earlier one has. Marks an instance without any as lost.
fn addresses<'a>(
    instance: &'a Statement,
    interface: Option<&String>,
    taken: &mut BTreeSet<IpAddr>,
) -> Vec<Address<'a>> {
    let mut addresses: Vec<Address<'a>> = Vec::new();
    let entries = instance.entries("virtual_ipaddress|virtual_ipaddress_excluded");
    for new in entries.iter().filter_map(|entry| address(entry, interface)) {
        if taken.insert(new.address) {
            addresses.push(new);
        } else {
            new.entry.mark_lost("an earlier line has this address");
        }
    }
    if addresses.is_empty() {
        let cause = entries.first().and_then(|entry| entry.outcome()).map(|(_, reason)| format!(": {reason}"));
        instance.mark_lost(format!("it has no address{}", cause.unwrap_or_default()));
    }
    addresses
}

fn address<'a>(entry: &'a Statement, default_interface: Option<&String>) -> Option<Address<'a>> {
    let (address, length) = entry.word(0).split_once('/').unwrap_or((entry.word(0), ""));
    let address = entry.address(address)?;
    let prefix_length = length.parse().ok().filter(|length| *length < bits(address).1);
    let device = entry.option("dev").and_then(|name| interface_name(entry, name));
    // The address, and perhaps `dev NAME`.
    let carried_words = if device.is_some() { 3 } else { 1 };
    let mut options = entry.words[1..].chunks(2).map(|pair| pair[0].as_str());
    if options.any(|option| !["dev", "label", "brd", "broadcast", "scope"].contains(&option)) {
        entry.mark_changed("only the address and its `dev` are carried over");
    } else if entry.words.len() > carried_words {
        entry.mark_changed("the VIP has no label, scope or broadcast address");
    }
    entry.mark_used();
    Some(Address { entry, address, prefix_length, interface: device.or_else(|| default_interface.cloned()) })
}

/// Checks the name of an interface.
pub(crate) fn interface_name(statement: &Statement, name: &str) -> Option<String> {
    let fits = name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.@".contains(c));
    if fits && name.len() <= 15 && name.starts_with(|c: char| c.is_ascii_alphanumeric()) {
        Some(name.to_owned())
    } else {
        statement.lose(format!("{name:?} is not the name of an interface"))
    }
}

/// Returns an address as a number, and its width in bits.
pub(crate) fn bits(address: IpAddr) -> (u128, u32) {
    match address {
        IpAddr::V4(address) => (address.to_bits().into(), 32),
        IpAddr::V6(address) => (address.to_bits(), 128),
    }
}
