//! Puts floating VIPs on their interfaces, as VRRP does. All functions block.
//!
//! If a VIP has a prefix length, the kernel also adds a route to its subnet, and uses the VIP as the sender of ARP
//! requests there.

use std::net::IpAddr;

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::address::AddressMessage;

use super::Error;
use super::address::{SUBNET_PROTOCOL, address, list_addresses, protocol};
use super::connection::{delete_if_present, execute_blocking, query_blocking};
use super::loopback::{self, LocalPrefix};
use super::wire::Request;

/// An address of an interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SubnetAddress {
    /// Index of the interface.
    pub index: u32,
    /// A floating VIP, or an address of the host itself.
    pub address: IpAddr,
    /// Prefix length of its subnet.
    pub length: u8,
}

impl SubnetAddress {
    /// Adds the address to its interface, with the protocol number that marks it as a floating VIP.
    pub fn add(&self) -> Result<(), Error> {
        let mut message = self.message();
        // The kernel prefers the newest IPv6 address as a source, unless it is deprecated. The host's own connections
        // would then break when the VIP moves.
        if self.length == 128 {
            message.attributes.push(loopback::deprecated());
        }
        let request = Request::put("add a VIP to its interface", RouteNetlinkMessage::NewAddress(message));
        execute_blocking(&request)
    }

    /// Removes the address from its interface, if it is there.
    pub fn remove(&self) -> Result<(), Error> {
        let message = RouteNetlinkMessage::DelAddress(self.message());
        delete_if_present(&Request::new("remove a VIP from its interface", message))
    }

    fn message(&self) -> AddressMessage {
        let Self { index, address, length } = *self;
        let mut message = LocalPrefix { address, length, protocol: SUBNET_PROTOCOL, is_route: false }.as_address();
        message.header.index = index;
        message
    }
}

/// The addresses of all interfaces.
#[derive(Debug, Default)]
pub struct Addresses {
    /// The floating VIPs that this module has added.
    pub vips: Vec<SubnetAddress>,
    /// The host's own addresses.
    pub others: Vec<SubnetAddress>,
}

/// Returns the addresses of all interfaces.
pub fn addresses() -> Result<Addresses, Error> {
    let all = query_blocking(&list_addresses(), |message| Some((address(message)?, protocol(message))))?;
    let mut addresses = Addresses::default();
    for ((index, address, length), protocol) in all {
        let list = if protocol == Some(SUBNET_PROTOCOL) { &mut addresses.vips } else { &mut addresses.others };
        list.push(SubnetAddress { index, address, length });
    }
    Ok(addresses)
}
