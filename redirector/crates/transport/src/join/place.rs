//! Maps a joining host to a member of the configuration: an existing one, or a new one.
//!
//! The address identifies the host. So a retried join gets the same member, and so does a host whose `[[member]]` the
//! operator wrote in advance. A known name at a new address moves that member, if the admitting node allows it.

use std::collections::BTreeSet;
use std::net::IpAddr;

use redirector_config::{Config, EditAction, Forward, ObjectEdit, ObjectKind, source_field};
use redirector_types::node::NodeId;

use super::JoinRequest;
use crate::pki::MemberRole;

/// The member that a host becomes.
#[derive(Debug)]
pub struct Place {
    pub id: NodeId,
    pub name: String,
    /// Adds the member, or changes its address. `None` if the configuration has it.
    pub edit: Option<ObjectEdit>,
}

/// Why a host with a valid join token cannot join.
#[derive(Debug, thiserror::Error)]
pub enum PlaceError {
    #[error("{0} is the address of this node: run the command on the new host")]
    OwnAddress(IpAddr),
    #[error("{address} is the address of {role} {name}: run `redirector remove member {name}` on a node first")]
    OtherRole { address: IpAddr, role: MemberRole, name: String },
    #[error(
        "the member at {address} is called {name} already: give this host another host name, or another `name` in [node]"
    )]
    NameTaken { name: String, address: IpAddr },
    #[error(
        "it is the member {name}, which has another address: run `redirector set member {name} address={address}` on a node"
    )]
    Moved { name: String, address: IpAddr },
    #[error("it has the data of a member that has left: stop its agent, and run `redirector unload --forget`")]
    FormerMember,
    #[error("its address is on {0}, which is no [[interface]] of its node file: add it there")]
    UnlistedInterface(String),
    #[error(
        "routers or VLANs between nodes need a [[member]] first: run `redirector add member {name} address={address} \
         interface=NAME next_hop=ROUTER forward=udp` on a node, or the same with `vlan=ID`, and join again"
    )]
    NeedsMember { name: String, address: IpAddr },
    #[error(
        "service {service} has a pool in mode `snat`: add `--source ADDRESS` with an unused {family} address, in the subnet of \
         the other members' `source`"
    )]
    NeedsSource { service: String, family: &'static str },
    #[error("the member {0} exists, and keeps its `source`: join without `--source`, and use `redirector set member`")]
    OtherSource(String),
    #[error("the cluster has the greatest possible number of members")]
    NoId,
}

/// Returns the place of the host at `address`. A new member gets none of the ids `in_use`.
pub fn find(
    config: &Config,
    in_use: &BTreeSet<NodeId>,
    address: IpAddr,
    request: &JoinRequest,
) -> Result<Place, PlaceError> {
    let listed = config.voters().find(|(_, known)| *known == address).map(|(id, _)| id);
    if let Some(id) = request.id.filter(|id| Some(*id) != listed) {
        let name = request.name.clone();
        let has_moved = config.id_of(&name) == Some(id);
        return Err(if has_moved { PlaceError::Moved { name, address } } else { PlaceError::FormerMember });
    }
    let Some(id) = listed else { return find_by_name(config, in_use, address, request) };

    let name = config.name_of(id).unwrap_or(&request.name).to_owned();
    let role = role_of(config, id);
    if id == config.node.id {
        return Err(PlaceError::OwnAddress(address));
    }
    if role != request.role {
        return Err(PlaceError::OtherRole { address, role, name });
    }
    check_same_sources(config, id, request)?;
    Ok(Place { id, name, edit: None })
}

/// Returns the place of a host at an unlisted address: the member with its name, or else a new member.
fn find_by_name(
    config: &Config,
    in_use: &BTreeSet<NodeId>,
    address: IpAddr,
    request: &JoinRequest,
) -> Result<Place, PlaceError> {
    let name = request.name.clone();
    if let Some((id, old)) = config.voters().find(|(id, _)| config.name_of(*id) == Some(&name)) {
        if id == config.node.id || role_of(config, id) != request.role {
            return Err(PlaceError::NameTaken { name, address: old });
        }
        check_same_sources(config, id, request)?;
        return Ok(Place { id, edit: Some(relocation(config, id, &name, address)), name });
    }
    let is_taken = |id| in_use.contains(&id) || config.name_of(id).is_some();
    let id = NodeId::free_for(&name, is_taken).ok_or(PlaceError::NoId)?;
    Ok(Place { id, name, edit: Some(addition(config, id, address, request)?) })
}

/// Rejects another source address for a listed member, since open connections use the present one.
fn check_same_sources(config: &Config, id: NodeId, request: &JoinRequest) -> Result<(), PlaceError> {
    match config.members.iter().find(|member| member.id == id) {
        Some(member) if request.sources.iter().any(|source| !member.sources.contains(source)) => {
            Err(PlaceError::OtherSource(member.name.clone()))
        }
        _ => Ok(()),
    }
}

fn role_of(config: &Config, id: NodeId) -> MemberRole {
    if config.node_ids().contains(&id) { MemberRole::Node } else { MemberRole::Witness }
}

/// Returns the change that gives a member another address.
fn relocation(config: &Config, id: NodeId, name: &str, address: IpAddr) -> ObjectEdit {
    let member = config.members.iter().find(|member| member.id == id);
    let mut fields = vec![format!("address=\"{address}\"")];
    if member.is_some_and(|member| member.next_hop == member.address) {
        fields.push("next_hop=".to_owned());
    }
    let kind = if member.is_some() { ObjectKind::Member } else { ObjectKind::Witness };
    ObjectEdit { kind, name: name.to_owned(), action: EditAction::Set(fields) }
}

/// Returns the name that the host's interface has in the shared tables, if that is another one.
pub fn alias(config: &Config, request: &JoinRequest) -> Option<String> {
    // A member with a VLAN names the parent interface, and not the one that has its address.
    let own = config.members.iter().find(|member| member.id == config.node.id && member.vlan == 0)?;
    let interface = config.interfaces.iter().find(|interface| interface.name == own.interface.as_str())?;
    (interface.shared_name() != request.interface).then(|| interface.shared_name().to_owned())
}

/// Returns the change that adds a member.
fn addition(config: &Config, id: NodeId, address: IpAddr, request: &JoinRequest) -> Result<ObjectEdit, PlaceError> {
    let name = &request.name;
    let edit = |kind, mut fields: Vec<String>| {
        if id != NodeId::of_name(name) {
            fields.push(format!("id={id}"));
        }
        ObjectEdit { kind, name: name.clone(), action: EditAction::Add(fields) }
    };
    let address_field = format!("address=\"{address}\"");
    if request.role == MemberRole::Witness {
        return Ok(edit(ObjectKind::Witness, vec![address_field]));
    }
    // The host cannot know by which router or VLAN the others reach it.
    let own = config.members.iter().find(|member| member.id == config.node.id);
    let Some(own) = own.filter(|own| !request.is_routed && own.forward == Forward::L2 && own.vlan == 0) else {
        return Err(PlaceError::NeedsMember { name: name.clone(), address });
    };
    if !request.interfaces.contains(&request.interface) {
        return Err(PlaceError::UnlistedInterface(request.interface.clone()));
    }
    for service in config.snat_services() {
        let v6 = service.vip.address().is_ipv6();
        if request.sources.iter().all(|source| source.is_ipv6() != v6) {
            return Err(PlaceError::NeedsSource {
                service: service.name.clone(),
                family: if v6 { "IPv6" } else { "IPv4" },
            });
        }
    }

    let mut fields = vec![address_field, format!("interface={:?}", own.interface.shared())];
    fields.extend(source_field(&request.sources));
    Ok(edit(ObjectKind::Member, fields))
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = r#"
        node = { id = 1 }
        cluster = { key = "000102030405060708090a0b0c0d0e0f", ca = "a", certificate = "b", private_key = "c" }
        interface = [{ name = "eth0" }]
        member = [{ name = "n1", address = "192.0.2.1", interface = "eth0" }, { name = "n3", address = "192.0.2.3", interface = "eth0" }]
        witness = [{ name = "n254", address = "192.0.2.9" }]
    "#;

    fn request(name: String) -> JoinRequest {
        JoinRequest {
            token: String::new(),
            role: MemberRole::Node,
            name,
            signing_request: String::new(),
            new_signing_request: None,
            id: None,
            interface: "eth0".to_owned(),
            interfaces: vec!["eth0".to_owned(), "ens5".to_owned()],
            is_routed: false,
            replace: false,
            sources: Vec::new(),
        }
    }

    #[test]
    fn host_keeps_its_place_or_gets_a_new_one() {
        use MemberRole::{Node, Witness};
        let config = redirector_config::parse("node.toml", FILE).unwrap();
        // Last byte of the address, role, id of its data directory, interface, whether it is routed. Then the result.
        for (last, role, id, interface, is_routed, expected) in [
            (5, Node, None, "eth0", false, "new n5 5"),
            (5, Node, None, "ens5", false, "new n5 5"),
            (5, Witness, None, "ens3", true, "new n5 5"),
            (4, Node, None, "eth0", false, "new n4 5"),
            (30, Node, None, "eth0", false, "new n3 3"),
            (30, Witness, None, "eth0", false, "the member at 192.0.2.3 is called n3 already"),
            (30, Node, Some(3), "eth0", false, "redirector set member n3 address=192.0.2.30"),
            (3, Node, None, "eth0", true, "same n3 3"),
            (3, Node, Some(3), "eth0", false, "same n3 3"),
            (9, Witness, None, "eth0", false, "same n254 254"),
            (3, Witness, None, "eth0", false, "is the address of node n3"),
            (9, Node, None, "eth0", false, "is the address of witness n254"),
            (1, Node, None, "eth0", false, "is the address of this node"),
            (5, Witness, Some(3), "eth0", false, "has the data of a member"),
            (3, Node, Some(2), "eth0", false, "has the data of a member"),
            (5, Node, None, "ens3", false, "its address is on ens3"),
            (5, Node, None, "eth0", true, "redirector add member n5 address=192.0.2.5"),
        ] {
            let name = format!("n{}", if last == 30 { 3 } else { last });
            let interface = interface.to_owned();
            let request = JoinRequest { role, id: id.map(NodeId), interface, is_routed, ..request(name) };
            let found = match find(&config, &[NodeId(4)].into(), [192, 0, 2, last].into(), &request) {
                Ok(Place { id, name, edit }) => format!("{} {name} {id}", if edit.is_some() { "new" } else { "same" }),
                Err(error) => error.to_string(),
            };
            assert!(found.contains(expected), "{expected}: {found}");
        }
    }

    #[test]
    fn new_node_brings_a_source_address_if_a_pool_needs_one() {
        let file = FILE
            .replace("\"n1\",", "'n1', source = '192.0.2.101',")
            .replace("\"n3\",", "'n3', source = '192.0.2.103',")
            + "vip = [{ address = '192.0.2.10' }]
               service = [{ name = 'web', vip = '192.0.2.10', protocol = 'tcp', ports = 80, pool = 'web' }]
               pool = [{ name = 'web', mode = 'snat' }]";
        let config = redirector_config::parse("node.toml", &file).unwrap();
        let join = |last: u8, sources: &[IpAddr]| {
            let request = JoinRequest { sources: sources.to_vec(), ..request(format!("n{last}")) };
            find(&config, &BTreeSet::new(), [192, 0, 2, last].into(), &request)
        };
        let source = [IpAddr::from([192, 0, 2, 105])];
        assert!(matches!(join(5, &[]), Err(PlaceError::NeedsSource { .. })));
        assert!(matches!(join(3, &source), Err(PlaceError::OtherSource(_))));
        assert_eq!(join(3, &[]).unwrap().edit, None);
        let joined = join(5, &source).unwrap().edit.unwrap().apply(&file).unwrap();
        assert_eq!(redirector_config::parse("node.toml", &joined).unwrap().members[2].sources, source);
    }
}
