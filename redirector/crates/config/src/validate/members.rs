//! Checks of members and witnesses: their names, ids and addresses, and the keys that a cluster needs.

use std::collections::HashMap;

use super::check_unique;
use crate::parse::diagnostic::DiagnosticCollector;
use crate::{Config, Forward, InterfaceName, MemberConfig};

pub(super) fn check(config: &Config, errors: &DiagnosticCollector) {
    let members = &config.members;
    let fix = "give each node and each witness its own";
    check_unique(errors, config.named_voters().map(|(_, name)| name), |i| voter_field(config, i, "name"), fix);
    let count = config.voters().count();
    // An invalid name or id has a placeholder value, which would cause misleading errors below.
    let is_invalid = |index: usize, name: &str| errors.has_error_at(&voter_field(config, index, name));
    let has_invalid_voter = (0..count).any(|index| is_invalid(index, "name") || is_invalid(index, "id"));
    let has_invalid_id = has_invalid_voter || errors.has_error_at("node.name") || errors.has_error_at("node.id");
    if !has_invalid_id {
        check_distinct_ids(config, errors);
    }
    check_unique(errors, config.voters().map(|(_, address)| address), |i| voter_field(config, i, "address"), fix);
    for (index, member) in members.iter().enumerate() {
        check_next_hop(config, index, member, errors);
        check_links(index, member, errors);
    }

    let id = config.node.id;
    if count > 0 && !has_invalid_id && config.voters().all(|(voter, _)| voter != id) {
        let name = &config.node.name;
        let fix =
            format!("add [[member]] with name = {name:?}, or set `name` in [node] to that of this host's [[member]]");
        errors.report("node.name", format!("there is no [[member]] for this host, {name}"), fix);
    }
    if let Some(own) = members.iter().position(|member| member.id == id).filter(|_| !has_invalid_id) {
        check_family_across_routers(members, own, errors);
    }
    if let Some(first) = config.witnesses.first().filter(|_| members.is_empty()) {
        let fix = "add a [[member]] for each node, or remove the [[witness]]";
        errors.report("witness[0].name", format!("witness {} has no nodes to vote for", first.name), fix);
    }
    check_credentials(config, errors);
}

/// Returns the path of a field of the voter with this index. Members are counted first, then witnesses.
fn voter_field(config: &Config, index: usize, name: &str) -> String {
    match index.checked_sub(config.members.len()) {
        None => format!("member[{index}].{name}"),
        Some(witness) => format!("witness[{witness}].{name}"),
    }
}

/// Reports a next hop that is a node or a backend instead of a router.
fn check_next_hop(config: &Config, index: usize, member: &MemberConfig, errors: &DiagnosticCollector) {
    if member.next_hop == member.address {
        return;
    }
    let field = format!("member[{index}].next_hop");
    if let Some(other) = config.members.iter().find(|other| other.address == member.next_hop) {
        let problem =
            format!("this is the address of node {}, which does not forward to node {}", other.name, member.name);
        errors.report(&field, problem, "write the address of the router to it, or omit the field");
    }
    let pool = config.pools.iter().find(|pool| pool.backends.iter().any(|backend| backend.address == member.next_hop));
    if let Some(pool) = pool {
        let problem = format!("this is the address of a backend of {}, which does not forward", pool.name);
        errors.report(&field, problem, "write the address of the router to the node");
    }
}

/// Reports two links of a member on the same interface.
fn check_links(index: usize, member: &MemberConfig, errors: &DiagnosticCollector) {
    let interfaces = std::iter::once(&member.interface).chain(member.links.iter().map(|link| &link.interface));
    check_unique(
        errors,
        interfaces.map(InterfaceName::as_str),
        |position| match position.checked_sub(1) {
            None => format!("member[{index}].interface"),
            Some(link) => format!("member[{index}].link[{link}].interface"),
        },
        "use another interface, or remove the link: heartbeats know links by interface",
    );
}

/// Reports missing certificates and keys, and a key that is used for two purposes.
fn check_credentials(config: &Config, errors: &DiagnosticCollector) {
    if config.cluster.path_heartbeat_key.is_some() && config.cluster.path_heartbeat_key == config.cluster.key {
        let fix = "make another key by `openssl rand -hex 16`: backends must not know the nodes' key";
        errors.report("cluster.path_heartbeat_key", "this is the key of the nodes", fix);
    }
    if config.voters().count() > 1 && config.cluster.identity.is_none() {
        let fix = "run `redirector init`, or add `ca`, `certificate` and `private_key` to [cluster]; `redirector pki` creates them";
        errors.report("cluster.certificate", "the nodes of a cluster need certificates to trust each other", fix);
    }
    let needs_key = config.members.len() > 1 && !config.is_witness();
    if needs_key && config.cluster.key.is_none() && !errors.has_error_at("cluster.key_file") {
        let fix = "add [cluster] key = \"...\", the same on every node, made by `openssl rand -hex 16`";
        errors.report("cluster.key", "a cluster of several nodes needs a key", fix);
    }
}

/// Reports members and witnesses that packets and certificates could not tell apart.
fn check_distinct_ids(config: &Config, errors: &DiagnosticCollector) {
    let mut first = HashMap::new();
    for (index, (id, name)) in config.named_voters().enumerate() {
        if let Some(other) = first.insert(id, name) {
            let message = format!("{name} would have the same id in packets as {other}");
            let fix = "choose another name for the newer one: names that differ only in a number always work";
            errors.report(&voter_field(config, index, "name"), message, fix);
        }
    }
}

/// Reports members across routers whose address has another family than this node's.
fn check_family_across_routers(members: &[MemberConfig], own: usize, errors: &DiagnosticCollector) {
    let address = members[own].address;
    for (index, member) in members.iter().enumerate().filter(|(_, member)| member.forward == Forward::Udp) {
        let field = format!("member[{index}].address");
        if member.address.is_ipv4() == address.is_ipv4() || errors.has_error_at(&format!("member[{own}].address")) {
            continue;
        }
        let name = &member.name;
        let theirs = member.address;
        let family = if address.is_ipv4() { "IPv4" } else { "IPv6" };
        let message = format!(
            "different address families: forward = \"udp\" from this node at {address} to node {name} at {theirs}"
        );
        let fix = format!("write an {family} address of node {name}, or give this node one of the other family");
        errors.report(&field, message, fix);
    }
}
