//! Creates, starts and deletes a veth pair whose ends are both on this host. All functions block.

use std::net::Ipv4Addr;

use netlink_packet_core::NLM_F_CREATE;
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::address::{AddressAttribute, AddressMessage, AddressScope};
use netlink_packet_route::link::{InfoData, InfoKind, InfoVeth, LinkAttribute, LinkFlags, LinkInfo, LinkMessage};

use super::connection::query_blocking;
use super::wire::{self, Request};
use super::{Error, interface, loopback};

/// Creates a pair that needs no neighbour entries: without ARP, an interface sends to its own MAC address, and both ends
/// have the same.
///
/// # Errors
/// The netlink socket fails, a name is in use, or the kernel has no veth driver.
pub fn create(names: [&str; 2], mac: [u8; 6]) -> Result<(), Error> {
    let [mut link, peer] = names.map(|name| {
        let mut end = LinkMessage::default();
        end.header.flags = LinkFlags::Noarp;
        end.header.change_mask = LinkFlags::Noarp;
        end.attributes.extend([LinkAttribute::IfName(name.to_owned()), LinkAttribute::Address(mac.to_vec())]);
        end
    });
    let kind = vec![LinkInfo::Kind(InfoKind::Veth), LinkInfo::Data(InfoData::Veth(InfoVeth::Peer(peer)))];
    link.attributes.push(LinkAttribute::LinkInfo(kind));
    let request = Request::raw("create a veth pair", libc::RTM_NEWLINK, NLM_F_CREATE, wire::encode(&link));
    query_blocking(&request, |_| None::<()>).map(drop)
}

/// Switches one end on, with this MTU and an address of the scope `host`. A call that changes nothing causes no event.
///
/// # Errors
/// The netlink socket fails, or the interface is gone.
pub fn bring_up_end(index: u32, mtu: u32, address: Ipv4Addr) -> Result<(), Error> {
    query_blocking(&super::link_setup::start_request(index, mtu), |_| None::<()>)?;
    if interface::addresses()?.contains(&(index, address.into(), 32)) {
        return Ok(());
    }

    let mut message = AddressMessage::default();
    message.header.family = wire::family(address.into());
    message.header.prefix_len = 32;
    message.header.scope = AddressScope::Host;
    message.header.index = index;
    message.attributes.push(AddressAttribute::Local(address.into()));
    query_blocking(&Request::put("add an address", RouteNetlinkMessage::NewAddress(message)), |_| None::<()>).map(drop)
}

/// Deletes the pair that has this end. A missing one is no error.
///
/// # Errors
/// The netlink socket fails, or this process lacks `CAP_NET_ADMIN`.
pub fn delete(name: &str) -> Result<(), Error> {
    let mut link = LinkMessage::default();
    link.attributes.push(LinkAttribute::IfName(name.to_owned()));
    loopback::remove(&Request::new("delete a veth pair", RouteNetlinkMessage::DelLink(link)))
}
