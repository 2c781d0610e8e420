//! Reads the routes that matter to a backend: its local addresses, and the TCP segment size it announces.

use std::net::IpAddr;

use netlink_packet_core::{Parseable as _, parse_ip, parse_u32};
use netlink_packet_route::route::{RouteFlags, RouteHeader, RouteMessage, RouteMetric, RouteType};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use serde::Serialize;

use super::Error;
use super::connection::{Connection, ignore};
use super::wire::{self, Attribute, Message, Request};

/// Local and default routes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Routes {
    /// Prefixes whose addresses are local to this host.
    pub local: Vec<(IpAddr, u8)>,
    /// The default routes of all tables and both families.
    pub default: Vec<DefaultRoute>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct DefaultRoute {
    /// Whether it is an IPv6 route.
    pub v6: bool,
    /// Index of its interface; 0 if it has several.
    pub interface: u32,
    /// The TCP segment size to announce to peers on this route, if set.
    pub advmss: Option<u32>,
}

enum Route {
    Local(IpAddr, u8),
    Default(DefaultRoute),
}

/// Returns the routes of this network namespace. This reads all routes, so the agent does not use it.
pub async fn routes() -> Result<Routes, Error> {
    let mut connection = Connection::rtnetlink()?;
    let mut routes = Routes::default();
    for route in connection.query(list_routes(), route).await? {
        match route {
            Route::Local(address, length) => routes.local.push((address, length)),
            Route::Default(default) => routes.default.push(default),
        }
    }
    Ok(routes)
}

pub(super) fn list_routes() -> Request {
    Request::dump("list routes", RouteNetlinkMessage::GetRoute(RouteMessage::default()))
}

/// Returns requests for the routes of one table. A host that speaks BGP may have a million others.
///
/// There is one request for each IP version, since the kernel's other address families reject the filter.
pub(super) fn list_table(table: u8) -> [Request; 2] {
    [AddressFamily::Inet, AddressFamily::Inet6].map(|address_family| {
        let mut route = RouteMessage::default();
        route.header = RouteHeader { address_family, table, ..RouteHeader::default() };
        Request::filtered_dump("list routes", RouteNetlinkMessage::GetRoute(route))
    })
}

/// Treats a missing table as empty. A table does not exist before its first route, and a kernel may lack IPv6.
pub(super) fn or_empty<T>(reply: Result<Vec<T>, Error>) -> Result<Vec<T>, Error> {
    ignore(&[libc::ENOENT, libc::EOPNOTSUPP], reply)
}

/// Returns the first address of a route's prefix. Default routes have none.
pub(super) fn destination<'a>(mut attributes: impl Iterator<Item = Attribute<'a>>) -> Option<IpAddr> {
    parse_ip(attributes.find(|attribute| attribute.kind() == libc::RTA_DST)?.value()).ok()
}

fn route(message: Message<'_>) -> Option<Route> {
    let (header, attributes) = message.split(RouteHeader::parse)?;
    if header.flags.contains(RouteFlags::Cloned) {
        return None;
    }
    match (header.kind, header.destination_prefix_length) {
        (RouteType::Local, length) => Some(Route::Local(destination(attributes)?, length)),
        (RouteType::Unicast, 0) => {
            let mut route =
                DefaultRoute { v6: header.address_family == AddressFamily::Inet6, interface: 0, advmss: None };
            for attribute in attributes {
                match attribute.kind() {
                    libc::RTA_OIF => route.interface = parse_u32(attribute.value()).ok()?,
                    libc::RTA_METRICS => route.advmss = wire::attributes(attribute.value()).find_map(advmss),
                    _ => {}
                }
            }
            Some(Route::Default(route))
        }
        _ => None,
    }
}

fn advmss(metric: Attribute<'_>) -> Option<u32> {
    match RouteMetric::parse(&metric) {
        Ok(RouteMetric::Advmss(bytes)) => Some(bytes),
        _ => None,
    }
}
