//! Finds the peer of a veth, which is usually in another network namespace.

use std::fs::File;
use std::os::fd::AsRawFd as _;

use netlink_packet_core::{Parseable as _, parse_i32};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::{LinkAttribute, LinkHeader, LinkMessage};
use netlink_packet_route::nsid::{NsidAttribute, NsidHeader, NsidMessage};
use serde::Serialize;

use super::Error;
use super::connection::Connection;
use super::interface::link;
use super::wire::{Message, Request};
use crate::namespace::enter_network;
use crate::net::ethtool::{Ethtool, Switch};
use crate::worker::in_new_thread;

/// The directory of the namespaces that `ip netns` has named.
const NETNS_DIR: &str = "/run/netns";

/// The peer of a veth.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct VethPeer {
    /// The peer's interface name in its own namespace.
    pub name: String,
    pub place: Place,
}

/// A network namespace, as seen from this one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Place {
    /// The same namespace.
    Local,
    /// Another one, with its name from `ip netns`.
    Named(String),
    /// Another one without a name, such as a container's.
    Unnamed,
}

impl VethPeer {
    /// Returns whether the peer has TX checksum offload. `None` if this process cannot enter the peer's namespace.
    pub fn has_checksum_offload(&self) -> Option<bool> {
        match &self.place {
            Place::Local => has_tx_checksum(&self.name),
            // Entering a namespace would move the caller's thread, so another thread does it.
            Place::Named(namespace) => in_new_thread(|| {
                enter_network(File::open(format!("{NETNS_DIR}/{namespace}")).ok()?).ok()?;
                has_tx_checksum(&self.name)
            }),
            Place::Unnamed => None,
        }
    }
}

/// Finds the peer of the veth with this index. `None` if there is none, or the kernel does not report it.
pub async fn far_end(index: u32) -> Result<Option<VethPeer>, Error> {
    let mut connection = Connection::rtnetlink()?;
    let request = Request::new("show an interface", get_link(index, None));
    let peers = connection.query(request, |message| Some((link(message)?.lower?, peer_namespace(message))));
    let Some(&(peer, namespace)) = peers.await?.first() else { return Ok(None) };

    let request = Request::new("show the peer of a veth", get_link(peer, namespace));
    let names = connection.query(request, |message| Some(link(message)?.name));
    let name = match names.await {
        // Its namespace has no id in this one, or belongs to another user.
        Err(Error::Rejected { .. }) => return Ok(None),
        names => names?.into_iter().next(),
    };
    let place = match namespace {
        None => Place::Local,
        Some(namespace) => namespace_name(&mut connection, namespace).await?.map_or(Place::Unnamed, Place::Named),
    };
    Ok(name.map(|name| VethPeer { name, place }))
}

/// Returns the name of the namespace with this id, if `ip netns` has named it.
async fn namespace_name(connection: &mut Connection, wanted: i32) -> Result<Option<String>, Error> {
    for entry in std::fs::read_dir(NETNS_DIR).into_iter().flatten().flatten() {
        let Ok(file) = File::open(entry.path()) else { continue };
        let mut namespace = NsidMessage::default();
        namespace.attributes.push(NsidAttribute::Fd(file.as_raw_fd() as u32));
        let request = Request::new("get the id of a network namespace", RouteNetlinkMessage::GetNsId(namespace));
        let ids = connection.query(request, namespace_id);
        match ids.await {
            // The file is left from a removed namespace.
            Err(Error::Rejected { .. }) => {}
            Err(error) => return Err(error),
            Ok(ids) if ids.contains(&wanted) => return Ok(entry.file_name().into_string().ok()),
            Ok(_) => {}
        }
    }
    Ok(None)
}

/// Asks for one interface, in this namespace or in the one with this id.
fn get_link(index: u32, namespace: Option<i32>) -> RouteNetlinkMessage {
    let mut link = LinkMessage::default();
    link.header.index = index;
    link.attributes.extend(namespace.map(LinkAttribute::IfNetnsId));
    RouteNetlinkMessage::GetLink(link)
}

/// Returns the id of the namespace of a link's peer. `None` if it is this one.
fn peer_namespace(message: Message<'_>) -> Option<i32> {
    let (_, mut attributes) = message.split(LinkHeader::parse)?;
    parse_i32(attributes.find(|attribute| attribute.kind() == libc::IFLA_LINK_NETNSID)?.value()).ok()
}

fn namespace_id(message: Message<'_>) -> Option<i32> {
    let (_, mut attributes) = message.split(NsidHeader::parse)?;
    attributes.find_map(|attribute| match NsidAttribute::parse(&attribute) {
        Ok(NsidAttribute::Id(id)) => Some(id),
        _ => None,
    })
}

fn has_tx_checksum(interface: &str) -> Option<bool> {
    Ethtool::open(interface).ok()?.switch(Switch::TxChecksum)
}
