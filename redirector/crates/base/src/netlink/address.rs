//! Adds, removes and lists addresses, each with the protocol number of the program that added it.

use std::net::IpAddr;

use netlink_packet_core::Parseable as _;
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::address::{AddressAttribute, AddressHeader, AddressHeaderFlags, AddressMessage};

use super::Error;
use super::address_record::AddressRecord;
use super::connection::{delete_if_present, execute_blocking, query_blocking};
use super::wire::{self, Message, Request};

/// The index of an interface, an address of it, and the prefix length.
pub(super) type InterfaceAddress = (u32, IpAddr, u8);

/// The attribute by which release 0.1.0 has marked its addresses. They stay in the kernel across an upgrade, and have no
/// entry in the [`AddressRecord`].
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
pub(super) fn address(message: Message<'_>) -> Option<InterfaceAddress> {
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

/// Returns the protocol number of the address in a message.
pub(super) fn protocol(message: Message<'_>) -> Option<u8> {
    let (_, mut attributes) = message.split(AddressHeader::parse)?;
    match attributes.find(|attribute| attribute.kind() == IFA_PROTO) {
        Some(mark) => mark.value().first().copied(),
        None => AddressRecord::new().protocol(address(message)?),
    }
}

/// Returns all addresses with their protocol numbers.
pub(super) fn list() -> Result<Vec<(InterfaceAddress, Option<u8>)>, Error> {
    let parse = |message: Message<'_>| Some((address(message)?, protocol(message)));
    AddressRecord::new().prune(|| query_blocking(&list_addresses(), parse))
}

/// Adds an address without duplicate address detection. `adjust` may set further fields of the request.
pub(super) fn add(
    what: &'static str,
    new: InterfaceAddress,
    protocol: u8,
    adjust: impl FnOnce(&mut AddressMessage),
) -> Result<(), Error> {
    let (index, address, length) = new;
    let mut message = address_message(index, address, length);
    message.header.flags = AddressHeaderFlags::Nodad;
    adjust(&mut message);
    let request = Request::put(what, RouteNetlinkMessage::NewAddress(message));
    AddressRecord::new().add(new, protocol, || execute_blocking(&request))
}

/// Removes an address, if it is there.
pub(super) fn remove(what: &'static str, old: InterfaceAddress) -> Result<(), Error> {
    let (index, address, length) = old;
    let request = Request::new(what, RouteNetlinkMessage::DelAddress(address_message(index, address, length)));
    AddressRecord::new().remove(old, || delete_if_present(&request))
}
