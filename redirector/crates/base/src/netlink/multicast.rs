//! Memberships in solicited-node groups that outlive this process. A switch with MLD snooping sends neighbour solicitations
//! only to members, and the membership of a socket ends with it.
//!
//! The kernel stays in the group of each proxy entry of its neighbour table. A group depends only on the last three bytes of
//! an address. So the entries are for addresses that no host uses, and the kernel never answers for a VIP itself.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr};

use netlink_packet_route::neighbour::{NeighbourFlags, NeighbourMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

use super::Error;
use super::connection::query_blocking;
use super::neighbour::{entry, neighbour};
use super::wire::Request;

/// The first address of the entries, in the discard prefix (RFC 6666).
const PREFIX: u128 = Ipv6Addr::new(0x100, 0, 0, 0, 0x7265, 0x6469, 0x7200, 0).to_bits();

/// The bits of an address that select its group (RFC 4291, section 2.7.1).
const GROUP_BITS: u128 = 0xff_ffff;

/// Keeps interfaces, by their indices, in the groups of exactly these addresses. An interface leaves its groups when it goes
/// down: call again when it is back. This blocks, but not for long.
///
/// # Errors
/// The netlink socket fails, or the kernel rejects the change, for example since an interface is gone. Changes before
/// the failed one stay.
pub fn sync_memberships(addresses: &BTreeSet<(u32, Ipv6Addr)>) -> Result<(), Error> {
    let stand_in = |address: &Ipv6Addr| IpAddr::from(Ipv6Addr::from_bits(PREFIX | address.to_bits() & GROUP_BITS));
    let wanted: BTreeSet<(u32, IpAddr)> = addresses.iter().map(|(index, it)| (*index, stand_in(it))).collect();
    let present = present()?;
    for &(index, address) in present.difference(&wanted) {
        let message = RouteNetlinkMessage::DelNeighbour(proxy(entry(index, address)));
        query_blocking(&Request::new("leave a multicast group", message), |_| None::<()>)?;
    }
    for &(index, address) in wanted.difference(&present) {
        let message = RouteNetlinkMessage::NewNeighbour(proxy(entry(index, address)));
        query_blocking(&Request::put("join a multicast group", message), |_| None::<()>)?;
    }
    Ok(())
}

fn present() -> Result<BTreeSet<(u32, IpAddr)>, Error> {
    let mut all = proxy(NeighbourMessage::default());
    all.header.family = AddressFamily::Inet6;
    let entries =
        query_blocking(&Request::dump("list proxy entries", RouteNetlinkMessage::GetNeighbour(all)), neighbour)?;
    let is_ours = |address: &IpAddr| matches!(address, IpAddr::V6(v6) if v6.to_bits() & !GROUP_BITS == PREFIX);
    Ok(entries.into_iter().filter(|entry| is_ours(&entry.address)).map(|entry| (entry.index, entry.address)).collect())
}

fn proxy(mut message: NeighbourMessage) -> NeighbourMessage {
    message.header.flags = NeighbourFlags::Proxy;
    message
}
