//! Builds and reads netlink messages about addresses.

use std::net::IpAddr;

use netlink_packet_core::Parseable as _;
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::address::{AddressAttribute, AddressHeader, AddressMessage};

use super::wire::{self, Message, Request};

/// The attribute with an address's protocol number, since Linux 5.18.
pub(super) const IFA_PROTO: u16 = 11;

/// Protocol number of the floating VIPs that [`subnet`](super::subnet) puts on interfaces.
pub(super) const SUBNET_PROTOCOL: u8 = 205;

/// Returns the request for the addresses of all interfaces.
pub(super) fn list_addresses() -> Request {
    Request::dump("list addresses", RouteNetlinkMessage::GetAddress(AddressMessage::default()))
}

/// Returns a message that names an address of the interface with this index.
pub(super) fn address_message(index: u32, address: IpAddr, prefix_length: u8) -> AddressMessage {
    let mut message = AddressMessage::default();
    message.header.family = wire::family(address);
    message.header.prefix_len = prefix_length;
    message.header.index = index;
    message.attributes.push(AddressAttribute::Local(address));
    message
}

/// Returns the prefix length of a single address.
pub(super) fn full_length(address: IpAddr) -> u8 {
    if address.is_ipv4() { 32 } else { 128 }
}

/// Returns the index of the interface, the address and its prefix length.
pub(super) fn address(message: Message<'_>) -> Option<(u32, IpAddr, u8)> {
    let (header, attributes) = message.split(AddressHeader::parse)?;
    let mut address = None;
    for attribute in attributes {
        match AddressAttribute::parse(&attribute) {
            // On a point-to-point link, `Address` is the peer's address and `Local` the interface's own.
            Ok(AddressAttribute::Local(own)) => address = Some(own),
            Ok(AddressAttribute::Address(own)) if address.is_none() => address = Some(own),
            _ => {}
        }
    }
    Some((header.index, address?, header.prefix_len))
}

/// Returns the protocol number in the message of an address.
pub(super) fn protocol(message: Message<'_>) -> Option<u8> {
    let (_, mut attributes) = message.split(AddressHeader::parse)?;
    attributes.find(|attribute| attribute.kind() == IFA_PROTO)?.value().first().copied()
}
