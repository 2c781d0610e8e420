//! Sets up the interface of a network namespace that this process has created for itself.

use std::net::IpAddr;

use super::Error;
use super::interface::{IFA_LOCAL, IFLA_MTU, RTM_NEWADDR, RTM_NEWLINK};
use super::own_route::query;
use super::route::{RTA_OIF, RTM_NEWROUTE};
use super::wire::{self, Request};

/// The address is used at once, without a search for duplicates.
const IFA_F_NODAD: u8 = 2;

/// Switches an interface on, with this MTU.
pub async fn start_interface(index: u32, mtu: u32) -> Result<(), Error> {
    let up = (libc::IFF_UP as u32).to_ne_bytes();
    // struct ifinfomsg: the family and the type are 0.
    let fixed = [[0; 4], index.to_ne_bytes(), up, up].concat();
    let request = Request::new("switch an interface on", RTM_NEWLINK, 0, &fixed);
    query(request.attribute(IFLA_MTU, &mtu.to_ne_bytes())).await
}

/// Adds an address to an interface, and routes everything of its family there. Existing entries stay.
pub async fn add_address(index: u32, address: IpAddr) -> Result<(), Error> {
    let flags = wire::NLM_F_CREATE | wire::NLM_F_REPLACE;
    let (family, length) = (wire::family(&address), if address.is_ipv4() { 32 } else { 128 });
    let fixed = [[family, length, IFA_F_NODAD, libc::RT_SCOPE_UNIVERSE], index.to_ne_bytes()].concat();
    let request = Request::new("add an address", RTM_NEWADDR, flags, &fixed);
    query(request.attribute(IFA_LOCAL, &wire::octets(&address))).await?;
    let (table, scope) = (libc::RT_TABLE_MAIN, libc::RT_SCOPE_LINK);
    let fixed = [family, 0, 0, 0, table, libc::RTPROT_STATIC, scope, libc::RTN_UNICAST, 0, 0, 0, 0];
    let request = Request::new("add a default route", RTM_NEWROUTE, flags, &fixed);
    query(request.attribute(RTA_OIF, &index.to_ne_bytes())).await
}
