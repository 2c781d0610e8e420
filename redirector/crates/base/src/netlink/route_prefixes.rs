//! Reads the destination prefixes of the kernel's routes and rules, and waits for them to change. Needs no runtime.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use libc::{RTNLGRP_IPV4_ROUTE, RTNLGRP_IPV4_RULE, RTNLGRP_IPV6_ROUTE, RTNLGRP_IPV6_RULE};
use netlink_packet_core::parse_ip;
use netlink_packet_route::route::{RouteFlags, RouteHeader, RouteType};
use netlink_packet_route::rule::{RuleHeader, RuleMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use netlink_sys::Socket;
use netlink_sys::protocols::NETLINK_ROUTE;
use rustix::event::{PollFd, PollFlags, poll};

use super::Error;
use super::connection::{open_socket, query_at_most, query_blocking, socket_error};
use super::route::{destination, list_routes, or_empty};
use super::wire::{Message, Request};
use crate::clock::timespec;

/// The destinations of a route in any table, or of a rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RoutedPrefix {
    pub address: IpAddr,
    /// The length in bits.
    pub length: u8,
    /// Whether the next hop depends on the address, as in a subnet of this host or with ECMP.
    pub has_many_next_hops: bool,
}

/// Returns the prefixes of all routes and rules. `None` if there are more than `limit` routes, or if they change during
/// the dump.
pub fn read(limit: usize) -> Result<Option<Vec<RoutedPrefix>>, Error> {
    let Some(mut prefixes) = query_at_most(limit, &list_routes(), parse_route)? else { return Ok(None) };
    let rules = Request::dump("list routing rules", RouteNetlinkMessage::GetRule(RuleMessage::default()));
    prefixes.extend(or_empty(query_blocking(&rules, parse_rule))?);
    Ok(Some(prefixes))
}

fn parse_route(message: Message<'_>) -> Option<RoutedPrefix> {
    let (header, attributes) = message.split(RouteHeader::parse)?;
    if header.flags.contains(RouteFlags::Cloned) {
        return None;
    }
    let mut address = match header.address_family {
        AddressFamily::Inet => Ipv4Addr::UNSPECIFIED.into(),
        AddressFamily::Inet6 => Ipv6Addr::UNSPECIFIED.into(),
        _ => return None,
    };
    // The gateways of ECMP are nested in another attribute.
    let mut has_one_gateway = false;
    for attribute in attributes {
        match attribute.kind() {
            libc::RTA_DST => address = parse_ip(attribute.value()).ok()?,
            libc::RTA_GATEWAY => has_one_gateway = true,
            _ => {}
        }
    }
    let has_many_next_hops = header.kind == RouteType::Unicast && !has_one_gateway;
    Some(RoutedPrefix { address, length: header.destination_prefix_length, has_many_next_hops })
}

fn parse_rule(message: Message<'_>) -> Option<RoutedPrefix> {
    let (header, attributes) = message.split(RuleHeader::parse)?;
    // `FRA_DST` has the number of `RTA_DST`.
    Some(RoutedPrefix { address: destination(attributes)?, length: header.dst_len, has_many_next_hops: false })
}

/// A subscription to the next change of a route or rule.
pub struct NextChange(Socket);

impl NextChange {
    /// Subscribes. Do that before [`read`], so that no change is lost in between.
    pub fn subscribe() -> Result<Self, Error> {
        const STEP: &str = "subscribe to changes of routes";
        let socket = open_socket(NETLINK_ROUTE).map_err(socket_error(STEP))?;
        for group in [RTNLGRP_IPV4_ROUTE, RTNLGRP_IPV6_ROUTE, RTNLGRP_IPV4_RULE, RTNLGRP_IPV6_RULE] {
            socket.add_membership(group).map_err(socket_error(STEP))?;
        }
        Ok(Self(socket))
    }

    /// Waits for a change, and returns false on a timeout. An error counts as a change, so that none is missed.
    pub fn wait(&self, timeout: Duration) -> bool {
        poll(&mut [PollFd::new(&self.0, PollFlags::IN)], Some(&timespec(timeout))) != Ok(0)
    }
}
