//! Maintains blackhole routes that announce VIPs to a routing daemon.

use std::net::IpAddr;

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::route::{RouteAttribute, RouteHeader, RouteMessage, RouteScope, RouteType};

use super::Error;
use super::connection::{Connection, execute, ignore};
use super::route::{destination, list_table, or_empty};
use super::wire::{self, Message, Request};

/// Adds a blackhole route for a prefix, with our protocol number. An existing one stays.
pub async fn add_blackhole(prefix: (IpAddr, u8), table: u8, protocol: u8) -> Result<(), Error> {
    let route = blackhole(prefix, table, protocol, RouteScope::Universe);
    execute(Request::put("add a route", RouteNetlinkMessage::NewRoute(route))).await
}

/// Deletes a route of [`add_blackhole`]. A missing route is no error.
pub async fn delete_blackhole(prefix: (IpAddr, u8), table: u8, protocol: u8) -> Result<(), Error> {
    // In a delete request, this scope matches any.
    let route = blackhole(prefix, table, protocol, RouteScope::NoWhere);
    let request = Request::new("delete a route", RouteNetlinkMessage::DelRoute(route));
    ignore(&[libc::ENOENT, libc::ESRCH], execute(request).await)
}

/// Returns the prefixes of a protocol's routes in a table.
pub async fn owned_routes(table: u8, protocol: u8) -> Result<Vec<(IpAddr, u8)>, Error> {
    let mut connection = Connection::rtnetlink()?;
    let mut routes = Vec::new();
    for request in list_table(table) {
        routes.extend(or_empty(connection.query(request, |message| owned(message, table, protocol)).await)?);
    }
    Ok(routes)
}

fn blackhole((address, length): (IpAddr, u8), table: u8, protocol: u8, scope: RouteScope) -> RouteMessage {
    let mut route = RouteMessage::default();
    route.header = RouteHeader {
        address_family: wire::family(address),
        destination_prefix_length: length,
        table,
        protocol: protocol.into(),
        scope,
        kind: RouteType::BlackHole,
        ..RouteHeader::default()
    };
    route.attributes.push(RouteAttribute::Destination(address.into()));
    route
}

fn owned(message: Message<'_>, table: u8, protocol: u8) -> Option<(IpAddr, u8)> {
    let (header, attributes) = message.split(RouteHeader::parse)?;
    if header.table != table || u8::from(header.protocol) != protocol {
        return None;
    }
    Some((destination(attributes)?, header.destination_prefix_length))
}
