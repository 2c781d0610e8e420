//! `init --from`: the configuration of a backup, on a host that may have another name, address or interface.
//!
//! The other members stay listed. So a host that joins gets back its weight, its routers and its VIPs.

use std::net::IpAddr;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use redirector_config::{Config, EditAction, ObjectEdit, ObjectKind, text};
use redirector_policy::state::backup::Backup;
use toml_edit::{DocumentMut, Item};

use super::files::{NodeFiles, field, tables};
use crate::cli::agent::{ApplyOptions, NodeAgent};
use crate::cli::outcome::Outcome;

/// Name of the configuration in error messages.
const NAME: &str = "the backup";

/// This host, as it would be listed.
pub(super) struct Host<'a> {
    pub(super) name: &'a str,
    pub(super) interface: &'a str,
    pub(super) address: IpAddr,
}

pub(super) fn read(path: &Path) -> Result<Backup> {
    let bytes = redirector_config::named_file::read(path).with_context(|| format!("cannot read {}", path.display()))?;
    Backup::open(&bytes).with_context(|| path.display().to_string())
}

fn apply_all(edits: &[ObjectEdit], text: &str) -> Result<String> {
    Ok(edits.iter().try_fold(text.to_owned(), |text, edit| edit.apply(&text))?)
}

/// Adapts a backup's configuration to this host. The host becomes the member with its address, or else the member with
/// its name, or else a new member. If the backup names the interface differently, that name becomes its alias.
pub(super) fn with_host(text: &str, host: &Host<'_>, files: &mut NodeFiles) -> Result<String> {
    let document: DocumentMut = text.parse().context("the backup has no valid configuration")?;
    // A node that has served alone lists no members.
    let Some(first) = tables(&document, "member").next() else { return Ok(text.to_owned()) };
    let by_address = tables(&document, "member")
        .find(|member| field(member, "address").and_then(|it| it.parse().ok()) == Some(host.address));
    let own =
        by_address.or_else(|| tables(&document, "member").find(|member| field(member, "name") == Some(host.name)));

    let template = own.unwrap_or(first);
    let interface = field(template, "interface").unwrap_or(host.interface);
    if template.get("vlan").is_some() {
        // The address is on a VLAN interface, and the member names its parent.
        files.default_interfaces(&[interface.to_owned()]);
    } else if files.shared_name(host.interface) != interface {
        files.default_interfaces(&[host.interface.to_owned()]);
        files.set_alias(host.interface, interface);
    }

    let mut fields = vec![format!("address=\"{}\"", host.address)];
    let edit = |action| ObjectEdit { kind: ObjectKind::Member, name: host.name.to_owned(), action };
    match own {
        Some(_) if by_address.is_some() => Ok(text.to_owned()),
        Some(member) => {
            // A next hop that was the member's old address would no longer lead to it.
            if field(member, "next_hop") == field(member, "address") {
                fields.push("next_hop=".to_owned());
            }
            Ok(edit(EditAction::Set(fields)).apply(text)?)
        }
        None => {
            fields.push(format!("interface={interface:?}"));
            Ok(edit(EditAction::Add(fields)).apply(&with_vips_on(host.name, text)?)?)
        }
    }
}

/// Adds a new member to `nodes` of all VIPs. The listed nodes are lost, so no node would hold the VIPs otherwise.
fn with_vips_on(name: &str, text: &str) -> Result<String> {
    let document: DocumentMut = text.parse().context("the backup has no valid configuration")?;
    if tables(&document, "member").any(|member| field(member, "name") == Some(name)) {
        return Ok(text.to_owned());
    }
    apply_all(&edit_vip_nodes(text, |nodes| nodes.push(name.to_owned()))?, text)
}

/// Returns the edits that change `nodes` of each VIP that has this key. A list that becomes empty is removed.
pub(in crate::cli) fn edit_vip_nodes(text: &str, change: impl Fn(&mut Vec<String>)) -> Result<Vec<ObjectEdit>> {
    let document: DocumentMut = text.parse().context("the configuration is not TOML")?;
    Ok(tables(&document, "vip").filter_map(|vip| edit_nodes(vip, &change)).collect())
}

/// Returns `None` if the VIP has no `nodes`, or `change` leaves them as they are.
fn edit_nodes(vip: &Item, change: impl Fn(&mut Vec<String>)) -> Option<ObjectEdit> {
    let listed = vip.get("nodes")?;
    let before: Vec<String> = match listed.as_array() {
        Some(nodes) => nodes.iter().filter_map(|node| node.as_str()).map(str::to_owned).collect(),
        None => vec![listed.as_str()?.to_owned()],
    };
    let mut nodes = before.clone();
    change(&mut nodes);
    let value = if nodes.is_empty() { String::new() } else { format!("{nodes:?}") };
    let action = EditAction::Set(vec![format!("nodes={value}")]);
    (nodes != before).then_some(ObjectEdit { kind: ObjectKind::Vip, name: field(vip, "address")?.to_owned(), action })
}

/// Creates the cluster, with a version after that of the backup.
pub(super) fn create_cluster(agent: &NodeAgent, backup: Backup, outcome: &mut Outcome) -> Result<()> {
    let old = backup.version;
    let drained = backup.members.iter().any(|member| member.role == "drained");
    let done = agent.client().restore(&backup)?;
    outcome.changed = true;
    println!("created a cluster with {} from version {old} of the backup, as version {}", done.node, done.version);
    if drained {
        println!("the backup has drained nodes: they are not drained any more");
    }
    Ok(())
}

/// Applies a backup to a cluster that an earlier `init` has created, unless that would replace its services.
pub(super) fn apply_if_blank(
    agent: &NodeAgent,
    running: &Config,
    backup: &Backup,
    outcome: &mut Outcome,
) -> Result<()> {
    let text = text::without_members(&with_vips_on(&running.node.name, &backup.text)?);
    let compared = agent.diff(NAME, &text, outcome)?;
    if compared.changes.is_empty() {
        return Ok(());
    }
    ensure!(
        running.vips.iter().all(|vip| running.member_with_source(vip.address).is_some()),
        "nothing was changed: this host is in a cluster that has VIPs already. The backup would change:\n{}",
        compared.changes.join("\n")
    );
    agent.apply(NAME, &text, compared.version, ApplyOptions::default(), outcome)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = r#"
[[member]]
name = "lb1"
address = "192.0.2.1"
interface = "eth0"

[[member]]
name = "lb2"
address = "192.0.2.2"
interface = "eth0"
weight = 3

[[vip]]
address = "192.0.2.10"
advertise = "arp"
nodes = ["lb2"]
"#;

    #[test]
    fn host_becomes_the_member_with_its_address_or_name_or_a_new_one() {
        // The host, and then the members of the result, with the nodes of the VIP.
        for (name, last, interface, expected) in [
            ("other", 2, "eth0", "lb1 192.0.2.1, lb2 192.0.2.2: [\"lb2\"]"),
            ("lb2", 7, "ens3", "lb1 192.0.2.1, lb2 192.0.2.7: [\"lb2\"]"),
            ("new", 7, "ens3", "lb1 192.0.2.1, lb2 192.0.2.2, new 192.0.2.7: [\"lb2\", \"new\"]"),
        ] {
            let mut files = NodeFiles::read(Path::new("/nonexistent/node.toml")).unwrap();
            let host = Host { name, interface, address: [192, 0, 2, last].into() };
            let document: DocumentMut = with_host(TEXT, &host, &mut files).unwrap().parse().unwrap();
            let describe = |member| format!("{} {}", field(member, "name").unwrap(), field(member, "address").unwrap());
            let members: Vec<String> = tables(&document, "member").map(describe).collect();
            assert_eq!(format!("{}:{}", members.join(", "), document["vip"][0]["nodes"]), expected);
            assert_eq!(files.shared_name(interface), "eth0");
        }
    }

    #[test]
    fn vip_whose_nodes_are_all_removed_may_be_on_any_node() {
        assert_eq!(edit_vip_nodes(TEXT, |nodes| nodes.retain(|node| node != "lb1")).unwrap(), []);
        let text = apply_all(&edit_vip_nodes(TEXT, Vec::clear).unwrap(), TEXT).unwrap();
        assert_eq!(text, TEXT.replace("nodes = [\"lb2\"]\n", ""));
    }
}
