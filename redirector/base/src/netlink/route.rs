//! Reads the routes that matter to a backend: its local addresses, and the TCP segment size it announces.

use std::net::IpAddr;

use netlink_sys::protocols::NETLINK_ROUTE;
use serde::Serialize;

use super::Error;
use super::connection::Connection;
use super::wire::{self, Message, Request, attribute, attributes, u32_at};

pub(super) const RTM_NEWROUTE: u16 = 24;
pub(super) const RTM_GETROUTE: u16 = 26;
pub(super) const HEADER: usize = 12;
pub(super) const RTA_DST: u16 = 1;
pub(super) const RTA_OIF: u16 = 4;
const RTA_METRICS: u16 = 8;
const RTAX_ADVMSS: u16 = 8;
const RTM_F_CLONED: u32 = 0x200;

/// Local and default routes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Routes {
    /// Prefixes whose addresses are local to this host.
    pub local: Vec<(IpAddr, u8)>,
    /// Default routes.
    pub default: Vec<DefaultRoute>,
}

/// A default route.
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

/// Returns the routes of this network namespace.
pub async fn routes() -> Result<Routes, Error> {
    let mut connection = Connection::open(NETLINK_ROUTE, &[])?;
    let mut routes = Routes::default();
    for route in connection.query(Request::dump("list routes", RTM_GETROUTE, &[0; HEADER]), route).await? {
        match route {
            Route::Local(address, length) => routes.local.push((address, length)),
            Route::Default(default) => routes.default.push(default),
        }
    }
    Ok(routes)
}

fn route(message: Message<'_>) -> Option<Route> {
    let body = message.body;
    let (family, length, kind) = (i32::from(*body.first()?), *body.get(1)?, *body.get(7)?);
    if message.kind != RTM_NEWROUTE || u32_at(body, 8)? & RTM_F_CLONED != 0 {
        return None;
    }
    let (mut destination, mut interface, mut advmss) = (None, 0, None);
    for (kind, value) in attributes(body.get(HEADER..)?) {
        match kind {
            RTA_DST => destination = wire::address(value),
            RTA_OIF => interface = u32_at(value, 0)?,
            RTA_METRICS => advmss = attribute(value, 0, RTAX_ADVMSS).and_then(|value| u32_at(value, 0)),
            _ => {}
        }
    }
    match (kind, length) {
        (libc::RTN_LOCAL, _) => Some(Route::Local(destination?, length)),
        (libc::RTN_UNICAST, 0) => {
            Some(Route::Default(DefaultRoute { v6: family == libc::AF_INET6, interface, advmss }))
        }
        _ => None,
    }
}
