//! Makes prefixes local to this host: a single address by an address on `lo`, any other prefix by a local route.
//!
//! Each entry carries a protocol number, so the kernel remembers who added it. These functions block, but not for long:
//! the kernel handles a request while it is sent.

use std::net::IpAddr;

use netlink_packet_core::DefaultNla;
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::address::{AddressAttribute, AddressHeader, AddressHeaderFlags, AddressMessage};
use netlink_packet_route::route::{RouteAttribute, RouteHeader, RouteMessage, RouteScope, RouteType};

use super::connection::query_blocking;
use super::route::{destination, list_table, or_empty};
use super::wire::{self, Message, Request};
use super::{Error, interface};

/// Index of `lo` in every network namespace.
pub(super) const LOOPBACK: u32 = 1;
/// The attribute with an address's protocol number, since Linux 5.18.
const IFA_PROTO: u16 = 11;

/// A prefix whose packets the kernel accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LocalPrefix {
    /// Its first address.
    pub address: IpAddr,
    /// Its length in bits.
    pub length: u8,
    /// The protocol number of the program that added it; 0 if it set none.
    pub protocol: u8,
}

impl LocalPrefix {
    fn is_single(&self) -> bool {
        self.length == full_length(self.address)
    }

    /// Adds the address or route.
    ///
    /// # Errors
    /// The netlink socket fails, or the kernel rejects the change, for example since this process lacks
    /// `CAP_NET_ADMIN`.
    pub fn add(&self) -> Result<(), Error> {
        let request = match self.is_single() {
            true => Request::put("add an address to lo", RouteNetlinkMessage::NewAddress(self.as_address())),
            false => Request::put("add a local route", RouteNetlinkMessage::NewRoute(self.as_route())),
        };
        query_blocking(&request, |_| None::<()>).map(drop)
    }

    /// Removes the address or route.
    ///
    /// # Errors
    /// The netlink socket fails, or the kernel rejects the change, for example since the address or route does not
    /// exist.
    pub fn remove(&self) -> Result<(), Error> {
        let request = match self.is_single() {
            true => Request::new("remove an address from lo", RouteNetlinkMessage::DelAddress(self.as_address())),
            false => Request::new("remove a local route", RouteNetlinkMessage::DelRoute(self.as_route())),
        };
        query_blocking(&request, |_| None::<()>).map(drop)
    }

    fn as_address(&self) -> AddressMessage {
        let mut message = AddressMessage::default();
        message.header.family = wire::family(self.address);
        message.header.prefix_len = self.length;
        message.header.flags = AddressHeaderFlags::Nodad;
        message.header.index = LOOPBACK;
        message.attributes.push(AddressAttribute::Local(self.address));
        message.attributes.push(AddressAttribute::Other(DefaultNla::new(IFA_PROTO, vec![self.protocol])));
        message
    }

    fn as_route(&self) -> RouteMessage {
        let mut route = RouteMessage::default();
        route.header = RouteHeader {
            address_family: wire::family(self.address),
            destination_prefix_length: self.length,
            table: libc::RT_TABLE_LOCAL,
            protocol: self.protocol.into(),
            scope: RouteScope::Host,
            kind: RouteType::Local,
            ..RouteHeader::default()
        };
        route.attributes.extend([RouteAttribute::Destination(self.address.into()), RouteAttribute::Oif(LOOPBACK)]);
        route
    }
}

fn full_length(address: IpAddr) -> u8 {
    if address.is_ipv4() { 32 } else { 128 }
}

/// Returns the addresses on `lo`, each as a single address.
///
/// # Errors
/// The netlink socket fails, the kernel rejects the dump, or its tables change during every attempt to read them.
pub fn addresses() -> Result<Vec<LocalPrefix>, Error> {
    let request = Request::dump("list addresses", RouteNetlinkMessage::GetAddress(AddressMessage::default()));
    query_blocking(&request, |message| {
        let (_, address, _) = interface::address(message).filter(|(index, ..)| *index == LOOPBACK)?;
        let (_, mut attributes) = message.split(AddressHeader::parse)?;
        let protocol = attributes.find(|attribute| attribute.kind() == IFA_PROTO);
        let protocol = protocol.and_then(|attribute| attribute.value().first().copied()).unwrap_or(0);
        Some(LocalPrefix { address, length: full_length(address), protocol })
    })
}

/// Returns the local routes of more than one address.
///
/// # Errors
/// The netlink socket fails, the kernel rejects the dump, or its tables change during every attempt to read them.
pub fn routes() -> Result<Vec<LocalPrefix>, Error> {
    let local = |message: Message<'_>| {
        let (header, attributes) = message.split(RouteHeader::parse)?;
        let length = header.destination_prefix_length;
        let protocol = header.protocol.into();
        let route = LocalPrefix { address: destination(attributes)?, length, protocol };
        (header.kind == RouteType::Local && !route.is_single()).then_some(route)
    };
    let [v4, v6] = list_table(libc::RT_TABLE_LOCAL).map(|request| or_empty(query_blocking(&request, local)));
    Ok([v4?, v6?].concat())
}
