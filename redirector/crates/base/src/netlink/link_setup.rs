//! Sets up the interface of a network namespace that this process has created for itself. All functions block.

use std::net::IpAddr;

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::address::AddressHeaderFlags;
use netlink_packet_route::link::{LinkAttribute, LinkFlags, LinkMessage};
use netlink_packet_route::route::{RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteScope, RouteType};

use super::Error;
use super::address::{address_message, full_length};
use super::connection::execute_blocking;
use super::wire::{self, Request};

/// Brings an interface up, with this MTU.
pub fn set_interface_up(index: u32, mtu: u32) -> Result<(), Error> {
    let mut link = LinkMessage::default();
    link.header.index = index;
    link.header.flags = LinkFlags::Up;
    link.header.change_mask = LinkFlags::Up;
    link.attributes.push(LinkAttribute::Mtu(mtu));
    execute_blocking(&Request::new("bring an interface up", RouteNetlinkMessage::NewLink(link)))
}

/// Adds an address to an interface, and routes everything of its family there. Existing entries stay.
///
/// # Errors
/// The netlink socket fails, or the kernel rejects the address or the route. If only the route fails, the address
/// stays.
pub fn add_address(index: u32, address: IpAddr) -> Result<(), Error> {
    let mut own = address_message(index, address, full_length(address));
    // Skip duplicate address detection, so that the address is usable at once.
    own.header.flags = AddressHeaderFlags::Nodad;
    execute_blocking(&Request::put("add an address", RouteNetlinkMessage::NewAddress(own)))?;

    let mut route = RouteMessage::default();
    route.header = RouteHeader {
        address_family: wire::family(address),
        table: RouteHeader::RT_TABLE_MAIN,
        protocol: RouteProtocol::Static,
        scope: RouteScope::Link,
        kind: RouteType::Unicast,
        ..RouteHeader::default()
    };
    route.attributes.push(RouteAttribute::Oif(index));
    execute_blocking(&Request::put("add a default route", RouteNetlinkMessage::NewRoute(route)))
}
