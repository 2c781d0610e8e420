//! Describes the host's network. `redirector_base::netlink` reads and writes it.

pub mod fwmark;
pub mod interface;
pub mod nftables;
pub mod route;

use std::net::IpAddr;

/// Returns the number of frames in an announcement of a VIP: an ARP request and a reply, or one advertisement.
pub fn announcement_len(vip: IpAddr) -> usize {
    if vip.is_ipv4() { 2 } else { 1 }
}
