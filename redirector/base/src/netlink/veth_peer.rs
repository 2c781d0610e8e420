//! Finds the peer of a veth, which is usually in another network namespace.

use std::fs::File;
use std::os::fd::AsRawFd as _;

use netlink_sys::protocols::NETLINK_ROUTE;
use serde::Serialize;

use super::Error;
use super::connection::Connection;
use super::interface::{IFLA_IFNAME, LINK_HEADER, RTM_GETLINK, RTM_NEWLINK};
use super::wire::{self, Request, attribute, u32_at};

const RTM_NEWNSID: u16 = 88;
const RTM_GETNSID: u16 = 90;
const NAMESPACE_HEADER: usize = 4;

const IFLA_LINK: u16 = 5;
const IFLA_LINK_NETNSID: u16 = 37;
const IFLA_TARGET_NETNSID: u16 = 46;
const NETNSA_NSID: u16 = 1;
const NETNSA_FD: u16 = 3;

/// The directory of the namespaces that `ip netns` has named.
const NAMED: &str = "/run/netns";

/// The peer of a veth.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct VethPeer {
    /// Its name.
    pub name: String,
    /// Its network namespace.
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

/// Finds the peer of the veth with this index. `None` if there is none, or the kernel does not report it.
pub async fn far_end(index: u32) -> Result<Option<VethPeer>, Error> {
    let mut connection = Connection::open(NETLINK_ROUTE, &[])?;
    let request = Request::new("show an interface", RTM_GETLINK, 0, &header(index));
    let peers = connection.query(request, |message| {
        let link = |wanted| attribute(message.body, LINK_HEADER, wanted).and_then(|value| u32_at(value, 0));
        (message.kind == RTM_NEWLINK).then(|| (link(IFLA_LINK), link(IFLA_LINK_NETNSID)))
    });
    let Some(&(Some(peer), namespace)) = peers.await?.first() else { return Ok(None) };
    let mut request = Request::new("show the peer of a veth", RTM_GETLINK, 0, &header(peer));
    if let Some(namespace) = namespace {
        request = request.attribute(IFLA_TARGET_NETNSID, &namespace.to_ne_bytes());
    }
    let names = connection.query(request, |message| attribute(message.body, LINK_HEADER, IFLA_IFNAME).map(wire::text));
    let name = match names.await {
        // Its namespace has no id in this one, or belongs to another user.
        Err(Error::Rejected { .. }) => return Ok(None),
        names => names?.into_iter().next(),
    };
    let place = match namespace {
        None => Place::Local,
        Some(namespace) => named(&mut connection, namespace).await?.map_or(Place::Unnamed, Place::Named),
    };
    Ok(name.map(|name| VethPeer { name, place }))
}

/// Returns the name of the namespace with this id, if `ip netns` has named it.
async fn named(connection: &mut Connection, wanted: u32) -> Result<Option<String>, Error> {
    for entry in std::fs::read_dir(NAMED).into_iter().flatten().flatten() {
        let Ok(file) = File::open(entry.path()) else { continue };
        let request = Request::new("get the id of a network namespace", RTM_GETNSID, 0, &[0; NAMESPACE_HEADER])
            .attribute(NETNSA_FD, &file.as_raw_fd().to_ne_bytes());
        let ids = connection.query(request, |message| {
            let id = attribute(message.body, NAMESPACE_HEADER, NETNSA_NSID).and_then(|value| u32_at(value, 0));
            id.filter(|_| message.kind == RTM_NEWNSID)
        });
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

/// Builds a `struct ifinfomsg` for one interface.
fn header(index: u32) -> [u8; LINK_HEADER] {
    let mut header = [0; LINK_HEADER];
    header[4..8].copy_from_slice(&index.to_ne_bytes());
    header
}
