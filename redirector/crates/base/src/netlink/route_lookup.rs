//! Asks the kernel how it would send a packet, as `ip route get` does. A dump would be too slow: a host that speaks BGP may
//! have a million routes.

use netlink_packet_core::{parse_ip, parse_u32};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::route::{RouteAttribute, RouteHeader, RouteMessage, RouteType};
use redirector_types::net::route::{Destination, KernelRoute};

use super::Error;
use super::address::full_length;
use super::connection::Connection;
use super::wire::{self, Message, Request};

/// The attribute with a gateway of another address family (RFC 8950). `libc` has it only for glibc.
const RTA_VIA: u16 = 18;

/// Returns the route to each destination. `None` if no route leads there, or if the address is this host's.
///
/// # Errors
/// The netlink socket fails. A lookup that the kernel rejects gives `None` instead.
pub async fn look_up_routes(destinations: &[Destination]) -> Result<Vec<Option<KernelRoute>>, Error> {
    let mut routes = Vec::new();
    if destinations.is_empty() {
        return Ok(routes);
    }
    let mut connection = Connection::rtnetlink()?;
    for destination in destinations {
        routes.push(match connection.query(request(destination), route).await {
            Ok(mut found) => found.pop(),
            // Blackhole, unreachable and prohibit routes each give a different error code.
            Err(Error::Rejected { .. }) => None,
            Err(error) => return Err(error),
        });
    }
    Ok(routes)
}

fn request(&Destination { address, interface }: &Destination) -> Request {
    let mut route = RouteMessage::default();
    route.header.address_family = wire::family(address);
    route.header.destination_prefix_length = full_length(address);
    route.attributes.push(RouteAttribute::Destination(address.into()));
    route.attributes.extend(interface.map(RouteAttribute::Oif));
    Request::new("look up a route", RouteNetlinkMessage::GetRoute(route))
}

fn route(message: Message<'_>) -> Option<KernelRoute> {
    let (header, attributes) = message.split(RouteHeader::parse)?;
    let mut route = KernelRoute { interface: 0, gateway: None, source: None };
    for attribute in attributes {
        match attribute.kind() {
            libc::RTA_OIF => route.interface = parse_u32(attribute.value()).ok()?,
            libc::RTA_GATEWAY => route.gateway = parse_ip(attribute.value()).ok(),
            // Two bytes with the address family come first.
            RTA_VIA => route.gateway = parse_ip(attribute.value().get(2..)?).ok(),
            libc::RTA_PREFSRC => route.source = parse_ip(attribute.value()).ok(),
            _ => {}
        }
    }
    (header.kind == RouteType::Unicast).then_some(route)
}
