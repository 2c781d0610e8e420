//! Makes prefixes local to this host: by an address on `lo`, or by a local route.
//!
//! Each entry has a protocol number, which says who added it. These functions block, but not for long: the kernel
//! handles a request while it is sent.

use std::net::IpAddr;

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::address::{AddressAttribute, AddressScope, CacheInfo};
use netlink_packet_route::route::{RouteAttribute, RouteHeader, RouteMessage, RouteScope, RouteType};

use super::Error;
use super::address::{self, InterfaceAddress, full_length};
use super::connection::{delete_if_present, execute_blocking, query_blocking};
use super::route::{destination, list_table, or_empty};
use super::wire::{self, Message, Request};

/// Index of `lo` in every network namespace.
pub const LOOPBACK: u32 = 1;
/// Metric of a local route to a single address. With the default, it would replace the kernel's route for that address.
const SINGLE_METRIC: u32 = 4200;

/// A prefix whose packets the kernel accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LocalPrefix {
    pub address: IpAddr,
    /// Its length in bits.
    pub length: u8,
    /// The protocol number of the program that added it; 0 if it set none.
    pub protocol: u8,
    /// Whether it is a local route. Otherwise it is a single address on `lo`.
    pub is_route: bool,
}

impl LocalPrefix {
    fn is_single(&self) -> bool {
        self.length == full_length(self.address)
    }

    /// Adds the address or route.
    pub fn add(&self) -> Result<(), Error> {
        if self.is_route {
            execute_blocking(&Request::put("add a local route", RouteNetlinkMessage::NewRoute(self.as_route())))
        } else {
            address::add("add an address to lo", self.as_address(), self.protocol, |_| {})
        }
    }

    /// Adds an address that other hosts have too, in such a way that the kernel never chooses it as a source address.
    ///
    /// By default the kernel would choose it on an interface without an address, such as a pod's. For IPv4, the scope
    /// `host` prevents that. An IPv6 address must be deprecated.
    pub fn add_shared(&self) -> Result<(), Error> {
        address::add("add an address to lo", self.as_address(), self.protocol, |message| {
            message.header.scope = AddressScope::Host;
            if self.address.is_ipv6() {
                message.attributes.push(deprecated());
            }
        })
    }

    /// Removes the address or route.
    pub fn remove(&self) -> Result<(), Error> {
        if self.is_route {
            delete_if_present(&Request::new("remove a local route", RouteNetlinkMessage::DelRoute(self.as_route())))
        } else {
            address::remove("remove an address from lo", self.as_address())
        }
    }

    fn as_address(&self) -> InterfaceAddress {
        (LOOPBACK, self.address, self.length)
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
        if self.is_single() {
            route.attributes.push(RouteAttribute::Priority(SINGLE_METRIC));
        }
        route
    }
}

/// Returns the lifetimes of an IPv6 address that stays valid, but that the kernel avoids as a source.
pub(super) fn deprecated() -> AddressAttribute {
    let mut lifetimes = CacheInfo::default();
    lifetimes.ifa_preferred = 0;
    lifetimes.ifa_valid = u32::MAX;
    AddressAttribute::CacheInfo(lifetimes)
}

/// Returns the addresses on `lo`, each as a single address.
pub fn addresses() -> Result<Vec<LocalPrefix>, Error> {
    let on_loopback = address::list()?.into_iter().filter(|((index, ..), _)| *index == LOOPBACK);
    let prefixes = on_loopback.map(|((_, address, _), protocol)| LocalPrefix {
        address,
        length: full_length(address),
        protocol: protocol.unwrap_or(0),
        is_route: false,
    });
    Ok(prefixes.collect())
}

/// Returns the local routes, except those that the kernel adds for each of its own addresses.
pub fn routes() -> Result<Vec<LocalPrefix>, Error> {
    let [v4, v6] =
        list_table(libc::RT_TABLE_LOCAL).map(|request| or_empty(query_blocking(&request, parse_local_route)));
    Ok([v4?, v6?].concat())
}

fn parse_local_route(message: Message<'_>) -> Option<LocalPrefix> {
    let (header, attributes) = message.split(RouteHeader::parse)?;
    let length = header.destination_prefix_length;
    let protocol = header.protocol.into();
    let route = LocalPrefix { address: destination(attributes)?, length, protocol, is_route: true };
    let (_, mut attributes) = message.split(RouteHeader::parse)?;
    let has_metric = attributes
        .any(|attribute| attribute.kind() == libc::RTA_PRIORITY && attribute.value() == SINGLE_METRIC.to_ne_bytes());
    (header.kind == RouteType::Local && (has_metric || !route.is_single())).then_some(route)
}
