//! Members and witnesses in the text of a configuration.
//!
//! An operator's text may leave them out, and has no ids. A committed text must say all: a host that joins reads it
//! before it has any other state.

use std::net::IpAddr;

use redirector_base::node::NodeId;
use toml_edit::{DocumentMut, TomlError, Value};

use crate::text::has_table;
use crate::{Config, EditAction, Forward, InterfaceName, MemberConfig, ObjectEdit, ObjectKind};

/// Adds to the text of a configuration what it has taken from the running one: the members and witnesses, and each id
/// that is not that of its name.
pub fn with_members(text: &str, config: &Config) -> String {
    let mut complete = text.to_owned();
    if !config.members.is_empty() && !has_table(text, "member") {
        complete.extend(config.members.iter().map(member_table));
    }
    if !config.witnesses.is_empty() && !has_table(text, "witness") {
        for witness in &config.witnesses {
            complete += &format!("\n[[witness]]\nname = \"{}\"\naddress = \"{}\"\n", witness.name, witness.address);
        }
    }

    for (id, name) in config.named_voters().filter(|(id, name)| *id != NodeId::of_name(name)) {
        let kind = if config.node_ids().contains(&id) { ObjectKind::Member } else { ObjectKind::Witness };
        let edit = ObjectEdit { kind, name: name.to_owned(), action: EditAction::Set(vec![format!("id={id}")]) };
        // It fails only for the text of another configuration.
        complete = edit.apply(&complete).unwrap_or(complete);
    }
    complete
}

/// Removes the members and witnesses from a text, in any notation, and with their comments.
///
/// # Errors
/// The text is not TOML.
pub fn remove_members(text: &str) -> Result<String, TomlError> {
    let mut document: DocumentMut = text.parse()?;
    document.retain(|name, _| !["member", "witness"].contains(&name));
    Ok(document.to_string())
}

/// Returns the field of an [`ObjectEdit`] that gives a member these source addresses, if there are any.
pub fn source_field(sources: &[IpAddr]) -> Option<String> {
    (!sources.is_empty()).then(|| format!("source={}", Value::from_iter(sources.iter().map(IpAddr::to_string))))
}

/// Returns the table of a member, without the fields that have their default.
fn member_table(member: &MemberConfig) -> String {
    let MemberConfig { name, id: _, address, interface, next_hop, vlan, forward, weight, sources, links } = member;
    let mut table = format!("\n[[member]]\nname = \"{name}\"\n{}", link_fields(*address, interface, *next_hop, *vlan));
    if *forward == Forward::Udp {
        table += "forward = \"udp\"\n";
    }
    if *weight != 1 {
        table += &format!("weight = {weight}\n");
    }
    if !sources.is_empty() {
        table += &format!("source = {}\n", Value::from_iter(sources.iter().map(IpAddr::to_string)));
    }
    for link in links {
        table += "\n[[member.link]]\n";
        table += &link_fields(link.address, &link.interface, link.next_hop, link.vlan);
    }
    table
}

fn link_fields(address: IpAddr, interface: &InterfaceName, next_hop: IpAddr, vlan: u16) -> String {
    let mut fields = format!("address = \"{address}\"\ninterface = {}\n", Value::from(interface.shared()));
    if next_hop != address {
        fields += &format!("next_hop = \"{next_hop}\"\n");
    }
    if vlan != 0 {
        fields += &format!("vlan = {vlan}\n");
    }
    fields
}
