//! Checks that concern more than one table.

pub(crate) mod addresses;
mod canary;
pub(crate) mod detection_time;
mod floating;
pub(crate) mod foreign;
mod group;
mod nat;
mod snat;
pub(crate) mod warnings;

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::fmt;
use std::hash::Hash;
use std::sync::Arc;

use foldhash::fast::RandomState;

use super::parse::diagnostic::DiagnosticCollector;
use super::*;
use crate::model::local_names::LocalNames;

/// As [`check`], for a configuration that would replace `running`.
pub(super) fn check_against(config: &Config, running: &Config, notes: &DiagnosticCollector) {
    if !notes.has_mistakes() && foreign::has_only_unknown_members(config, running) {
        foreign::report_unknown_members(config, running, notes);
    } else {
        check(config, notes);
    }
}

/// Reports what is wrong with the configuration as a whole.
pub(super) fn check(config: &Config, notes: &DiagnosticCollector) {
    if !config.is_witness() {
        interfaces(config, notes);
    }
    unique(
        notes,
        config.hooks.iter().map(|hook| &hook.name),
        |i| format!("hook[{i}].name"),
        "give it a name of its own",
    );
    members(config, notes);
    let vips = config.vips.iter().map(|vip| vip.address);
    unique(notes, vips, |i| format!("vip[{i}].address"), "remove one of the two");
    addresses::check(config, notes);
    addresses::check_backends(config, notes);
    ingress(config, notes);
    floating::check(config, notes);
    services(config, notes);
    canary::check(config, notes);
    nat::check(config, notes);
    snat::check(config, notes);
    group::check(config, notes);
    let backups: HashMap<&str, bool> =
        config.pools.iter().map(|pool| (pool.name.as_str(), pool.backup.is_some())).collect();
    for (index, pool) in config.pools.iter().enumerate() {
        pool_is_sound(pool, &format!("pool[{index}]"), notes);
        let Some(backup) = &pool.backup else { continue };
        let (message, fix) = match backups.get(backup.as_str()) {
            _ if pool.one_active => (
                "a backup could serve beside the active backend".to_owned(),
                "remove `backup`, and list its backends last in this pool",
            ),
            None => (format!("there is no [[pool]] {backup:?}"), "write the name of a [[pool]]"),
            Some(true) => (format!("{backup:?} has a backup itself"), "write a pool without `backup`"),
            Some(false) => continue,
        };
        notes.report(&format!("pool[{index}].backup"), message, fix);
    }
    unique(
        notes,
        config.pools.iter().map(|pool| &pool.name),
        |i| format!("pool[{i}].name"),
        "give it a name of its own",
    );
    sizes(config, notes);
}

/// Reports values that occur twice, at their second place.
///
/// Formats the name of a field only if something is wrong: a large site has a hundred thousand fields.
fn unique<T: Eq + Hash + fmt::Display>(
    notes: &DiagnosticCollector,
    values: impl Iterator<Item = T>,
    field: impl Fn(usize) -> String,
    fix: &str,
) {
    let mut first = HashMap::with_hasher(RandomState::default());
    for (index, value) in values.enumerate() {
        if notes.has_mistakes() && notes.is_wrong(&field(index)) {
            continue;
        }
        match first.entry(value) {
            Entry::Vacant(entry) => drop(entry.insert(index)),
            Entry::Occupied(mut entry) => {
                let line = notes.line(&field(entry.insert(index)));
                notes.report(&field(index), format!("{} is already used in line {line}", entry.key()), fix);
            }
        }
    }
}

fn interfaces(config: &Config, notes: &DiagnosticCollector) {
    if config.interfaces.is_empty() {
        let fix = "add [[interface]] with name = \"eth0\"";
        notes.report("interface", "there is no [[interface]] to receive packets", fix);
        return;
    }
    let names = config.interfaces.iter().map(|interface| &interface.name);
    unique(notes, names, |i| format!("interface[{i}].name"), "list each interface once");
    if notes.has_mistakes() && (0..config.interfaces.len()).any(|i| notes.is_wrong(&format!("interface[{i}].name"))) {
        return;
    }
    let known: Vec<&str> = config.interfaces.iter().map(InterfaceConfig::shared_name).collect();
    unique(notes, known.iter(), |i| format!("interface[{i}].alias"), "give each interface an alias of its own");
    let local_names = LocalNames::of(config);
    let check = |field: fmt::Arguments<'_>, name: &InterfaceName| {
        if local_names.get(name).is_none() {
            let name = name.shared();
            let fix = format!("write one of {}, or give an [[interface]] this `name` or `alias`", known.join(", "));
            notes.report(&field.to_string(), format!("there is no [[interface]] {name:?}"), fix);
        }
    };
    for (i, member) in config.members.iter().enumerate() {
        check(format_args!("member[{i}].interface"), &member.interface);
        for (n, link) in member.links.iter().enumerate() {
            check(format_args!("member[{i}].link[{n}].interface"), &link.interface);
        }
    }
    for (p, pool) in config.pools.iter().enumerate() {
        for (b, backend) in pool.backends.iter().enumerate() {
            for (i, path) in backend.paths.iter().enumerate() {
                if let Some(interface) = &path.interface {
                    check(format_args!("pool[{p}].backend[{b}].path[{i}].interface"), interface);
                }
            }
        }
    }
    for (i, vip) in config.vips.iter().enumerate() {
        if let Some(interface) = &vip.interface {
            check(format_args!("vip[{i}].interface"), interface);
        }
    }
}

fn members(config: &Config, notes: &DiagnosticCollector) {
    let members = &config.members;
    let fix = "give each node and each witness its own";
    let field = |i: usize, name: &str| match i.checked_sub(members.len()) {
        None => format!("member[{i}].{name}"),
        Some(i) => format!("witness[{i}].{name}"),
    };
    unique(notes, config.named_voters().map(|(_, name)| name), |i| field(i, "name"), fix);
    let count = config.voters().count();
    let unread = (0..count).any(|i| notes.is_wrong(&field(i, "name")) || notes.is_wrong(&field(i, "id")))
        || ["node.name", "node.id"].iter().any(|field| notes.is_wrong(field));
    if !unread {
        distinct_ids(config, |i| field(i, "name"), notes);
    }
    unique(notes, config.voters().map(|(_, address)| address), |i| field(i, "address"), fix);
    for (i, member) in members.iter().enumerate() {
        if let Some(other) =
            members.iter().find(|other| member.next_hop != member.address && other.address == member.next_hop)
        {
            let fix = "write the address of the router to it, or omit the field";
            let problem =
                format!("this is the address of node {}, which does not forward to node {}", other.name, member.name);
            notes.report(&format!("member[{i}].next_hop"), problem, fix);
        }
        let has_backend =
            |pool: &&Arc<PoolConfig>| pool.backends.iter().any(|backend| backend.address == member.next_hop);
        if member.next_hop != member.address
            && let Some(pool) = config.pools.iter().find(has_backend)
        {
            let problem = format!("this is the address of a backend of {}, which does not forward", pool.name);
            notes.report(&format!("member[{i}].next_hop"), problem, "write the address of the router to the node");
        }
        let interfaces = std::iter::once(&member.interface).chain(member.links.iter().map(|link| &link.interface));
        let field = |n: usize| match n.checked_sub(1) {
            None => format!("member[{i}].interface"),
            Some(n) => format!("member[{i}].link[{n}].interface"),
        };
        unique(
            notes,
            interfaces.map(InterfaceName::as_str),
            field,
            "use another interface, or remove the link: heartbeats know links by interface",
        );
    }
    let id = config.node.id;
    if count > 0 && !unread && config.voters().all(|(voter, _)| voter != id) {
        let name = &config.node.name;
        let fix =
            format!("add [[member]] with name = {name:?}, or set `name` in [node] to that of this host's [[member]]");
        notes.report("node.name", format!("there is no [[member]] for this host, {name}"), fix);
    }
    if let Some(own) = members.iter().position(|member| member.id == id).filter(|_| !unread) {
        one_family_across_routers(members, own, notes);
    }
    if config.cluster.path_heartbeat_key.is_some() && config.cluster.path_heartbeat_key == config.cluster.key {
        let fix = "make another key by `openssl rand -hex 16`: backends must not know the nodes' key";
        notes.report("cluster.path_heartbeat_key", "this is the key of the nodes", fix);
    }
    if let Some(first) = config.witnesses.first().filter(|_| members.is_empty()) {
        let fix = "add a [[member]] for each node, or remove the [[witness]]";
        notes.report("witness[0].name", format!("witness {} has no nodes to vote for", first.name), fix);
    }
    if count > 1 && config.cluster.identity.is_none() && !notes.is_wrong("cluster.certificate") {
        let fix = "run `redirector init`, or add `ca`, `certificate` and `private_key` to [cluster]; `redirector pki` creates them";
        notes.report("cluster.certificate", "the nodes of a cluster need certificates to trust each other", fix);
    }
    let needs_key = members.len() > 1 && !config.is_witness();
    if needs_key && config.cluster.key.is_none() && !notes.is_wrong("cluster.key_file") {
        let fix = "add [cluster] key = \"...\", the same on every node, made by `openssl rand -hex 16`";
        notes.report("cluster.key", "a cluster of several nodes needs a key", fix);
    }
}

/// Reports members and witnesses that packets and certificates could not tell apart.
fn distinct_ids(config: &Config, field: impl Fn(usize) -> String, notes: &DiagnosticCollector) {
    let mut first = HashMap::new();
    for (index, (id, name)) in config.named_voters().enumerate() {
        if let Some(other) = first.insert(id, name) {
            let fix = "choose another name for the newer one: names that differ only in a number always work";
            notes.report(&field(index), format!("{name} would have the same id in packets as {other}"), fix);
        }
    }
}

/// Reports members across routers whose address has another family than this node's.
fn one_family_across_routers(members: &[MemberConfig], own: usize, notes: &DiagnosticCollector) {
    let field = |index: usize| format!("member[{index}].address");
    let address = members[own].address;
    let wrong = |member: &MemberConfig| member.forward == Forward::Udp && member.address.is_ipv4() != address.is_ipv4();
    for (index, member) in members.iter().enumerate().filter(|(_, member)| wrong(member)) {
        if notes.is_wrong(&field(own)) || notes.is_wrong(&field(index)) {
            continue;
        }
        let name = &member.name;
        let theirs = member.address;
        let family = if address.is_ipv4() { "IPv4" } else { "IPv6" };
        let message = format!(
            "different address families: forward = \"udp\" from this node at {address} to node {name} at {theirs}"
        );
        let fix = format!("write an {family} address of node {name}, or give this node one of the other family");
        notes.report(&field(index), message, fix);
    }
}

/// Reports VIPs that no node can hold, and interfaces of VIPs that are not held.
fn ingress(config: &Config, notes: &DiagnosticCollector) {
    for (index, vip) in config.vips.iter().enumerate() {
        if vip.has_holder() && !vip.address.is_single() {
            let message = format!("a VIP that one node holds needs a single address, and {} is a prefix", vip.address);
            let fix = "write advertise = \"route\", or each address as a [[vip]] of its own";
            notes.report(&format!("vip[{index}].advertise"), message, fix);
        }
        if !vip.has_holder() && vip.interface.is_some() {
            let fix = "add advertise = \"arp\", or remove it";
            notes.report(
                &format!("vip[{index}].interface"),
                "an interface is possible for advertise = \"arp\" or \"floating\" only",
                fix,
            );
        }
    }
}

fn services(config: &Config, notes: &DiagnosticCollector) {
    let services = &config.services;
    unique(notes, services.iter().map(|s| &s.name), |i| format!("service[{i}].name"), "give it a name of its own");

    let vips: HashSet<_> = config.vips.iter().map(|vip| vip.address).collect();
    let vips_unread =
        notes.has_mistakes() && (0..config.vips.len()).any(|i| notes.is_wrong(&format!("vip[{i}].address")));
    let pools: HashSet<_> = config.pools.iter().map(|pool| pool.name.as_str()).collect();
    let pools_unread =
        notes.has_mistakes() && (0..config.pools.len()).any(|i| notes.is_wrong(&format!("pool[{i}].name")));
    for (index, service) in services.iter().enumerate() {
        if !vips_unread && !vips.contains(&service.vip) {
            let fix =
                format!("add [[vip]] with address = \"{}\", correct the address, or remove the service", service.vip);
            notes.report(&format!("service[{index}].vip"), format!("there is no [[vip]] {}", service.vip), fix);
        }
        let is_v4 = service.vip.address().is_ipv4();
        if let Some(other) = service.clients.iter().find(|prefix| prefix.address().is_ipv4() != is_v4)
            && !notes.is_wrong(&format!("service[{index}].vip"))
        {
            let message = format!("{other} and the VIP {} are of different families", service.vip);
            notes.report(&format!("service[{index}].clients"), message, "list it in a service of the other family");
        }
        if !pools_unread && !pools.contains(service.pool.as_str()) {
            let message = format!("there is no pool {:?}", service.pool);
            notes.report(
                &format!("service[{index}].pool"),
                message,
                "add the [[pool]], correct the name, or remove the service",
            );
        }
    }
    overlaps(services, notes);
}

/// Reports services that claim the same packets. Sorts the port ranges first: comparing all pairs would be too slow for
/// thousands of services at one VIP.
fn overlaps(services: &[ServiceConfig], notes: &DiagnosticCollector) {
    let unread = |index: usize| {
        notes.has_mistakes()
            && ["vip", "protocol", "ports"].iter().any(|name| notes.is_wrong(&format!("service[{index}].{name}")))
    };
    let mut groups: HashMap<_, Vec<(PortRange, usize)>> = HashMap::new();
    for (index, service) in services.iter().enumerate().filter(|(index, _)| !unread(*index)) {
        let group = groups.entry((service.vip, service.protocol)).or_default();
        group.extend(service.ports.iter().map(|&ports| (ports, index)));
    }
    for mut group in groups.into_values() {
        group.sort();
        // A service has no ports if all elements of its list are wrong.
        let Some(mut farthest) = group.first().copied() else { continue };
        for &(ports, index) in &group[1..] {
            if ports.first <= farthest.0.last && index != farthest.1 {
                let earlier = index.min(farthest.1);
                let later = index.max(farthest.1);
                // An ICMP service has no ports: the error then points to its header.
                let field = format!("service[{later}].ports");
                let protocol = services[later].protocol;
                let vip = services[later].vip;
                let message = match protocol {
                    Protocol::Icmp => format!("ICMP of {vip} is already served by {:?}", services[earlier].name),
                    _ => format!(
                        "ports {ports} and {} of {vip} are also served by {:?}",
                        farthest.0, services[earlier].name
                    ),
                };
                notes.report(&field, message, "assign each port of a VIP to one service");
            }
            if ports.last > farthest.0.last {
                farthest = (ports, index);
            }
        }
    }
}

fn pool_is_sound(pool: &PoolConfig, field: &str, notes: &DiagnosticCollector) {
    let names = pool.backends.iter().map(|backend| &backend.name);
    unique(notes, names, |i| format!("{field}.backend[{i}].name"), "give it a name of its own");
    let has_dns = || pool.dns.is_some() || notes.is_wrong(&format!("{field}.dns"));
    // A pool may be empty, since `add pool` comes before `add backend`.
    let is_drained = pool.backends.iter().all(|backend| backend.state != BackendState::Active);
    if is_drained && !pool.backends.is_empty() && !has_dns() {
        let fix = "add another backend first, or remove the backends";
        notes.report(&format!("{field}.backend"), "the pool has no active backend", fix);
    }
    for (index, backend) in pool.backends.iter().enumerate() {
        paths_are_sound(pool.mode, backend, |path| format!("{field}.backend[{index}].path[{path}]"), notes);
    }
}

fn paths_are_sound(mode: Mode, backend: &BackendConfig, field: impl Fn(usize) -> String, notes: &DiagnosticCollector) {
    if backend.paths.len() > 3 {
        let message = format!("the backend has {} paths, but at most 3 are possible", backend.paths.len());
        notes.report(&field(3), message, "keep the best three");
    }
    for (index, path) in backend.paths.iter().enumerate() {
        if backend.paths[..index].contains(path) {
            notes.report(&field(index), "the path is listed twice", "remove one of the two");
        }
        let Some(source) = path.source.filter(|_| mode.is_tunnel()) else { continue };
        let source_field = format!("{}.source", field(index));
        if !path.remote.is_unspecified() && source.address().is_ipv4() != path.remote.is_ipv4() {
            let message = format!("source {source} and far end {} are of different families", path.remote);
            notes.report(
                &source_field,
                message,
                "write both in one family; packets inside the tunnel may have the other",
            );
        }
        if mode == Mode::Gue && !source.is_single() {
            let fix = "write one address: GUE varies the UDP source port instead";
            notes.report(&source_field, "a prefix as source is for mode \"ipip\" only", fix);
        }
    }
}

/// Reports lists that do not fit into the maps.
fn sizes(config: &Config, notes: &DiagnosticCollector) {
    let Config { map_sizes, pools, vips, services, .. } = config;
    let backends = pools.iter().map(|pool| pool.backends.len()).sum();
    let all = [
        ("map_sizes.backends", "backends", backends, map_sizes.backends),
        ("map_sizes.pools", "pools", pools.len(), map_sizes.pools),
        ("map_sizes.vips", "vips", vips.len(), map_sizes.vips),
        ("map_sizes.services", "services", services.len(), map_sizes.services),
    ];
    for (field, name, count, size) in all.into_iter().filter(|&(.., count, size)| count > size as usize) {
        let fix =
            format!("set {name} = {count} or more in [map_sizes], and remove existing maps by `redirector unload`");
        notes.report(field, format!("{count} {name} do not fit into a map of {size}"), fix);
    }
}
