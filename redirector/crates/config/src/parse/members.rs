//! Reads `[[member]]` and `[[witness]]`, and finds their ids.
//!
//! Operators know members by name. A member's id is the first of these that exists:
//!
//! 1. its `id`, which only tools write;
//! 2. the id that its name has in the running configuration, or in `[node]`;
//! 3. [`NodeId::of_name`].

use std::net::IpAddr;

use redirector_ebpf::tables::snat;
use redirector_types::node::NodeId;

use super::pools::weight;
use super::reader::Reader;
use super::values::{self, PLACEHOLDER_ADDRESS, VLANS};
use crate::{Config, Forward, InterfaceName, MemberConfig, MemberLinkConfig, WitnessConfig};

/// Gives a configuration its members and witnesses. A text without `[[member]]` keeps those of `running`, so that one
/// file of services fits a cluster whichever hosts have joined it.
pub(super) fn read(root: &mut Reader<'_>, config: &mut Config, running: Option<&Config>) {
    config.members = root.tables("member", member);
    config.witnesses = root.tables("witness", witness);
    if let Some(running) = running.filter(|_| !root.has("member")) {
        config.members.clone_from(&running.members);
        if !root.has("witness") {
            config.witnesses.clone_from(&running.witnesses);
        }
    }

    let own_name = config.node.name.clone();
    let own_id = config.node.id;
    assign_ids(config, |name, _| running?.id_of(name));
    assign_ids(config, |name, _| (name == own_name).then_some(own_id));
    // Two names can hash to the same id. Only `join` can give a host a different one, so without joins a collision
    // stays and is reported as an error.
    if config.cluster.ca_key.is_some() {
        assign_ids(config, |name, taken| NodeId::free_for(name, |id| taken.contains(&id)));
    }
    assign_ids(config, |name, _| Some(NodeId::of_name(name)));
}

/// Asks for an id for each member and witness that has none yet. `find` gets its name, and the ids of the others.
fn assign_ids(config: &mut Config, find: impl Fn(&str, &[NodeId]) -> Option<NodeId>) {
    let mut taken: Vec<NodeId> = config.voters().map(|(id, _)| id).collect();
    let members = config.members.iter_mut().map(|member| (&member.name, &mut member.id));
    let witnesses = config.witnesses.iter_mut().map(|witness| (&witness.name, &mut witness.id));
    for (name, id) in members.chain(witnesses).filter(|(_, id)| **id == NodeId::NONE) {
        *id = find(name, &taken).unwrap_or(NodeId::NONE);
        taken.push(*id);
    }
}

/// Reads the `id` of a table. 0 means none, and 255 is reserved for the wire format.
pub(super) fn id(r: &mut Reader<'_>) -> Option<NodeId> {
    r.number("id", 1..=254).map(NodeId)
}

fn member(r: &mut Reader<'_>) -> MemberConfig {
    let name = name(r);
    let address = address(r, "add the address at which its peers reach it");
    MemberConfig {
        name,
        address,
        interface: interface(r),
        id: id(r).unwrap_or(NodeId::NONE),
        next_hop: r.parsed("next_hop", values::address).unwrap_or(address),
        vlan: r.number("vlan", VLANS).unwrap_or(0),
        forward: r.choice("forward").unwrap_or(Forward::L2),
        weight: weight(r, "write 1 to 65535; `redirector drain` takes a node out of service"),
        sources: sources(r),
        links: r.tables("link", member_link),
    }
}

fn sources(r: &mut Reader<'_>) -> Vec<IpAddr> {
    let fix = "write an unused address, or a list as in source = [\"192.0.2.101\", \"2001:db8::101\"]";
    let sources = r.item("source").and_then(|item| item.list(fix, |source| source.parsed(values::address)));
    let mut sources = sources.unwrap_or_default();
    // The sort must be stable: a flow stores the position of its address within the family.
    sources.sort_by_key(IpAddr::is_ipv6);

    if sources.chunk_by(|one, next| one.is_ipv6() == next.is_ipv6()).any(|family| family.len() > snat::ADDRESSES) {
        let message = format!("the member has more than {} source addresses of one family", snat::ADDRESSES);
        r.report("source", message, "remove the last ones; more backends or nodes add ports too");
    } else if let Some((_, source)) = sources.iter().enumerate().find(|(at, source)| sources[..*at].contains(source)) {
        r.report("source", format!("{source} is listed twice"), "list each address once");
    }
    if sources.iter().any(|source| matches!(source, IpAddr::V6(v6) if v6.is_unicast_link_local())) {
        r.report("source", "a link-local address cannot be a source address", fix);
    }
    sources
}

fn witness(r: &mut Reader<'_>) -> WitnessConfig {
    WitnessConfig {
        name: name(r),
        address: address(r, "add the address at which the nodes' agents reach it"),
        id: id(r).unwrap_or(NodeId::NONE),
    }
}

fn member_link(r: &mut Reader<'_>) -> MemberLinkConfig {
    let address = address(r, "add the node's address on that interface's network");
    MemberLinkConfig {
        address,
        interface: interface(r),
        next_hop: r.parsed("next_hop", values::address).unwrap_or(address),
        vlan: r.number("vlan", VLANS).unwrap_or(0),
    }
}

fn name(r: &mut Reader<'_>) -> String {
    r.required("name", values::name, "add the name of that host, as in name = \"lb1\"").unwrap_or_default()
}

fn address(r: &mut Reader<'_>, fix: &str) -> IpAddr {
    r.required("address", values::address, fix).unwrap_or(PLACEHOLDER_ADDRESS)
}

fn interface(r: &mut Reader<'_>) -> InterfaceName {
    r.required("interface", values::interface, "add the interface that this node reaches it by")
        .unwrap_or_default()
        .into()
}
