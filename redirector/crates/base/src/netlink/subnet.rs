//! Puts floating VIPs on their interfaces, as VRRP does. All functions block.
//!
//! If a VIP has a prefix length, the kernel also adds a route to its subnet, and uses the VIP as the sender of ARP
//! requests there.

use std::net::IpAddr;

use super::address::{self, SUBNET_PROTOCOL};
use super::{Error, loopback};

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
        address::add(
            "add a VIP to its interface",
            (self.index, self.address, self.length),
            SUBNET_PROTOCOL,
            |message| {
                // The kernel prefers the newest IPv6 address as a source, unless it is deprecated. The host's own
                // connections would then break when the VIP moves.
                if self.length == 128 {
                    message.attributes.push(loopback::deprecated());
                }
            },
        )
    }

    /// Removes the address from its interface, if it is there.
    pub fn remove(&self) -> Result<(), Error> {
        address::remove("remove a VIP from its interface", (self.index, self.address, self.length))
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
    let mut addresses = Addresses::default();
    for ((index, address, length), protocol) in address::list()? {
        let list = if protocol == Some(SUBNET_PROTOCOL) { &mut addresses.vips } else { &mut addresses.others };
        list.push(SubnetAddress { index, address, length });
    }
    Ok(addresses)
}
