//! Creates, starts and deletes a veth pair whose ends are both on this host. All functions block.

use std::net::Ipv4Addr;

use netlink_packet_core::NLM_F_CREATE;
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::address::AddressScope;
use netlink_packet_route::link::{InfoData, InfoKind, InfoVeth, LinkAttribute, LinkFlags, LinkInfo, LinkMessage};

use super::address::address_message;
use super::connection::{delete_if_present, execute_blocking};
use super::wire::{self, Request};
use super::{Error, interface, set_interface_up};

/// Creates a veth pair that needs no neighbour entries. With ARP off, an interface sends all frames to its own MAC
/// address, so both ends get the same one.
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
    execute_blocking(&request)
}

/// Brings one end up, with this MTU and an address of the scope `host`.
pub fn bring_up_end(index: u32, mtu: u32, address: Ipv4Addr) -> Result<(), Error> {
    set_interface_up(index, mtu)?;
    // Adding the address again would cause a netlink notification although nothing has changed.
    if interface::addresses()?.contains(&(index, address.into(), 32)) {
        return Ok(());
    }

    let mut message = address_message(index, address.into(), 32);
    message.header.scope = AddressScope::Host;
    execute_blocking(&Request::put("add an address", RouteNetlinkMessage::NewAddress(message)))
}

/// Deletes the pair that has this end. A missing one is no error.
pub fn delete(name: &str) -> Result<(), Error> {
    let mut link = LinkMessage::default();
    link.attributes.push(LinkAttribute::IfName(name.to_owned()));
    delete_if_present(&Request::new("delete a veth pair", RouteNetlinkMessage::DelLink(link)))
}
