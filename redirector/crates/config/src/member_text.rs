//! Members and witnesses in the text of a configuration.
//!
//! An operator's text may omit members, and has no ids. A committed text must be complete, because a joining host reads
//! it before it has any other state.

use std::net::IpAddr;

use redirector_types::node::NodeId;
use toml_edit::{DocumentMut, TomlError, Value};

use crate::text::{MEMBERS, Part, has_table, parts, tables};
use crate::{Config, EditAction, Forward, InterfaceName, MemberConfig, ObjectEdit, ObjectKind, WitnessConfig};

/// Completes the text of `config` with what the parser took from the running configuration: the members and witnesses,
/// and each id that differs from [`NodeId::of_name`].
pub fn with_members(text: &str, config: &Config) -> String {
    let mut complete = text.to_owned();
    if !config.members.is_empty() && !has_table(text, "member") {
        complete.extend(config.members.iter().map(member_table));
    }
    if !config.witnesses.is_empty() && !has_table(text, "witness") {
        complete.extend(config.witnesses.iter().map(witness_table));
    }

    for (id, name) in config.named_voters().filter(|(id, name)| *id != NodeId::of_name(name)) {
        let kind = if config.node_ids().contains(&id) { ObjectKind::Member } else { ObjectKind::Witness };
        let edit = ObjectEdit { kind, name: name.to_owned(), action: EditAction::Set(vec![format!("id={id}")]) };
        // The edit can fail only if `text` is not the text of `config`.
        complete = edit.apply(&complete).unwrap_or(complete);
    }
    complete
}

/// An operator's text, with the running members and witnesses that it did not list.
#[derive(Debug, PartialEq, Eq)]
pub struct CompletedText {
    /// The text, including the added tables.
    pub text: String,
    /// The names of the members and witnesses that were added.
    pub unlisted: Vec<String>,
}

/// Adds the running members and witnesses to a text that lists only some of them. Hosts join by command, so an
/// operator's file is easily out of date. Members keep their order, which is the default preference of floating VIPs.
///
/// These texts stay unchanged:
///
/// - A text without members. The parser keeps the running ones.
/// - A text with only unknown members. It is probably the file of another cluster.
/// - A text with an unusual layout, to which tables cannot be added safely.
pub fn keep_unlisted(text: &str, running: &Config) -> CompletedText {
    let parts = tables(text).and_then(|_| parts(text)).unwrap_or_default();
    let names: Vec<Option<String>> = parts.iter().map(member_name).collect();
    let listed_names: Vec<&String> = names.iter().flatten().collect();
    let (listed, unlisted): (Vec<_>, Vec<_>) =
        running.named_voters().map(|(_, name)| name.to_owned()).partition(|name| listed_names.contains(&name));
    if listed.is_empty() || unlisted.is_empty() {
        return CompletedText { text: text.to_owned(), unlisted: Vec::new() };
    }

    let mut text = String::new();
    let mut missing =
        running.members.iter().enumerate().filter(|(_, member)| unlisted.contains(&member.name)).peekable();
    for (part, name) in parts.iter().zip(&names) {
        let position = running.members.iter().position(|member| Some(&member.name) == name.as_ref());
        // Insert the missing members that precede this one in the running order.
        while let Some((_, member)) = missing.next_if(|(earlier, _)| Some(*earlier) < position) {
            text += member_table(member).trim_start();
            text += "\n";
        }
        text += part.text;
    }
    text.extend(missing.map(|(_, member)| member_table(member)));
    text.extend(running.witnesses.iter().filter(|witness| unlisted.contains(&witness.name)).map(witness_table));
    CompletedText { text, unlisted }
}

/// Returns the name in a `[[member]]` or `[[witness]]`. `None` for other tables.
fn member_name(part: &Part<'_>) -> Option<String> {
    if !MEMBERS.contains(&part.table) {
        return None;
    }
    let document: DocumentMut = part.text.parse().ok()?;
    Some(document.get(part.table)?.get(0)?.get("name")?.as_str()?.to_owned())
}

/// Removes the members and witnesses from a text, in any notation, and with their comments.
pub fn remove_members(text: &str) -> Result<String, TomlError> {
    let mut document: DocumentMut = text.parse()?;
    document.retain(|name, _| !MEMBERS.contains(&name));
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

fn witness_table(WitnessConfig { name, id: _, address }: &WitnessConfig) -> String {
    format!("\n[[witness]]\nname = \"{name}\"\naddress = \"{address}\"\n")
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
