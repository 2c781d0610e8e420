//! Maintains blackhole routes that announce VIPs to a routing daemon.

use std::io;
use std::net::IpAddr;

use netlink_sys::protocols::NETLINK_ROUTE;

use super::Error;
use super::connection::Connection;
use super::route::{HEADER, RTA_DST, RTM_GETROUTE, RTM_NEWROUTE};
use super::wire::{self, Message, Request, attribute};

const RTM_DELROUTE: u16 = 25;
/// In a delete request: any scope.
const RT_SCOPE_NOWHERE: u8 = 255;

/// Adds a blackhole route for a prefix, with our protocol number. An existing one stays.
pub async fn put_route(prefix: (IpAddr, u8), table: u8, protocol: u8) -> Result<(), Error> {
    let flags = wire::NLM_F_CREATE | wire::NLM_F_REPLACE;
    let fixed = header(prefix, table, protocol, libc::RT_SCOPE_UNIVERSE);
    let request = Request::new("add a route", RTM_NEWROUTE, flags, &fixed);
    query(request.attribute(RTA_DST, &wire::octets(&prefix.0))).await
}

/// Deletes such a route. A missing route is no error.
pub async fn drop_route(prefix: (IpAddr, u8), table: u8, protocol: u8) -> Result<(), Error> {
    let fixed = header(prefix, table, protocol, RT_SCOPE_NOWHERE);
    let request = Request::new("delete a route", RTM_DELROUTE, 0, &fixed);
    match query(request.attribute(RTA_DST, &wire::octets(&prefix.0))).await {
        Err(Error::Rejected { source, .. })
            if source.kind() == io::ErrorKind::NotFound || source.raw_os_error() == Some(libc::ESRCH) =>
        {
            Ok(())
        }
        other => other,
    }
}

/// Returns the prefixes of a protocol's routes in a table.
pub async fn owned_routes(table: u8, protocol: u8) -> Result<Vec<(IpAddr, u8)>, Error> {
    let mut connection = Connection::open(NETLINK_ROUTE, &[])?;
    let request = Request::dump("list routes", RTM_GETROUTE, &[0; HEADER]);
    connection.query(request, |message| owned(message, table, protocol)).await
}

pub(super) async fn query(request: Request) -> Result<(), Error> {
    Connection::open(NETLINK_ROUTE, &[])?.query(request, |_| None::<()>).await.map(drop)
}

/// Builds the fixed part of a route message, `struct rtmsg`.
fn header((address, length): (IpAddr, u8), table: u8, protocol: u8, scope: u8) -> [u8; HEADER] {
    let family = wire::family(&address);
    [family, length, 0, 0, table, protocol, scope, libc::RTN_BLACKHOLE, 0, 0, 0, 0]
}

fn owned(message: Message<'_>, table: u8, protocol: u8) -> Option<(IpAddr, u8)> {
    let body = message.body;
    if message.kind != RTM_NEWROUTE || body.get(4..6)? != [table, protocol] {
        return None;
    }
    Some((wire::address(attribute(body, HEADER, RTA_DST)?)?, *body.get(1)?))
}
