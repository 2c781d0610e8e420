//! Reads interfaces and their addresses.

use std::net::IpAddr;

use netlink_packet_core::{Parseable as _, ParseableParametrized as _, parse_u16, parse_u16_be};
use netlink_packet_route::link::{LinkAttribute, LinkExtentMask, LinkFlags, LinkHeader, LinkMessage, LinkXdp};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use redirector_types::net::interface::{Attached, AttachedMode, Interface};

use super::Error;
use super::address::{SUBNET_PROTOCOL, address, list_addresses, protocol};
use super::connection::{Connection, query_blocking};
use super::wire::{self, Message, Request};

/// Returns all interfaces of this network namespace.
pub async fn interfaces() -> Result<Vec<Interface>, Error> {
    let mut connection = Connection::rtnetlink()?;
    let mut interfaces = connection.query(list_links(), link).await?;
    for (index, address, length) in connection.query(list_addresses(), own_address).await? {
        if let Some(interface) = interfaces.iter_mut().find(|interface| interface.index == index) {
            interface.addresses.push((address, length));
        }
    }
    Ok(interfaces)
}

/// Returns all interfaces without their addresses. It blocks, but not for long.
pub fn links() -> Result<Vec<Interface>, Error> {
    query_blocking(&list_links(), link)
}

fn list_links() -> Request {
    let mut links = LinkMessage::default();
    // Counters are the largest part of a link message, and not needed here.
    links.attributes.push(LinkAttribute::ExtMask(vec![LinkExtentMask::SkipStats]));
    Request::dump("list interfaces", RouteNetlinkMessage::GetLink(links))
}

/// Returns all addresses as interface index, address and prefix length. It blocks, but not for long.
pub fn addresses() -> Result<Vec<(u32, IpAddr, u8)>, Error> {
    query_blocking(&list_addresses(), address)
}

/// Returns the interface of this name.
pub async fn interface(name: &str) -> Result<Interface, Error> {
    let mut all = interfaces().await?;
    match all.iter().position(|interface| interface.name == name) {
        Some(found) => Ok(all.swap_remove(found)),
        None => {
            let names = all.into_iter().map(|interface| interface.name);
            let (near, others) = names.partition(|other| strsim::damerau_levenshtein(name, other) <= 2);
            Err(Error::NoInterface { name: name.to_owned(), near, others })
        }
    }
}

/// Parses a link message. Skips messages of bridges about their ports, and incomplete ones.
pub(super) fn link(message: Message<'_>) -> Option<Interface> {
    let (header, attributes) = message.split(LinkHeader::parse)?;
    if header.interface_family != AddressFamily::Unspec {
        return None;
    }
    let mut link = Interface { index: header.index, up: header.flags.contains(LinkFlags::Up), ..Interface::default() };
    let mut is_lower_foreign = false;
    for attribute in attributes {
        match attribute.kind() {
            libc::IFLA_LINK_NETNSID => is_lower_foreign = true,
            libc::IFLA_IFNAME => link.name = wire::text(&attribute),
            // The settings beside the kind differ for each kind and kernel, so most stay undecoded.
            libc::IFLA_LINKINFO => {
                link.kind = wire::attribute(attribute.value(), libc::IFLA_INFO_KIND).map(|kind| wire::text(&kind));
                match link.kind.as_deref() {
                    Some("vlan") => link.vlan = vlan_id(attribute.value()),
                    Some("bond") => link.is_alb_bond = is_alb(attribute.value()),
                    _ => {}
                }
            }
            libc::IFLA_XDP => link.xdp = wire::attributes(attribute.value()).filter_map(attached).collect(),
            libc::IFLA_ADDRESS | libc::IFLA_MTU | libc::IFLA_CARRIER | libc::IFLA_LINK | libc::IFLA_MASTER => {
                match LinkAttribute::parse_with_param(&attribute, AddressFamily::Unspec) {
                    Ok(LinkAttribute::Address(mac)) => link.mac = mac.try_into().unwrap_or_default(),
                    Ok(LinkAttribute::Mtu(mtu)) => link.mtu = mtu,
                    Ok(LinkAttribute::Carrier(carrier)) => link.carrier = carrier != 0,
                    Ok(LinkAttribute::Link(index @ 1..)) => link.lower = Some(index),
                    Ok(LinkAttribute::Controller(index @ 1..)) => link.controller = Some(index),
                    _ => {}
                }
            }
            _ => {}
        }
    }
    // If the parent is in another namespace, its index means nothing here: treat the VLAN as a plain interface.
    if is_lower_foreign && link.is_stacked() {
        link.vlan = None;
        link.lower = None;
    }
    (link.mtu != 0 && !link.name.is_empty()).then_some(link)
}

/// Returns the id in the link info of a VLAN, unless it has another protocol than 802.1Q.
fn vlan_id(info: &[u8]) -> Option<u16> {
    // From `linux/if_link.h`.
    const IFLA_VLAN_ID: u16 = 1;
    const IFLA_VLAN_PROTOCOL: u16 = 5;
    let data = wire::attribute(info, libc::IFLA_INFO_DATA)?;
    let protocol = parse_u16_be(wire::attribute(data.value(), IFLA_VLAN_PROTOCOL)?.value()).ok()?;
    let id = parse_u16(wire::attribute(data.value(), IFLA_VLAN_ID)?.value()).ok()?;
    (i32::from(protocol) == libc::ETH_P_8021Q && id != 0).then_some(id)
}

/// Returns whether the link info of a bond has the mode `balance-alb`.
fn is_alb(info: &[u8]) -> bool {
    // From `linux/if_link.h` and `linux/if_bonding.h`.
    const IFLA_BOND_MODE: u16 = 1;
    const BOND_MODE_ALB: u8 = 6;
    let Some(data) = wire::attribute(info, libc::IFLA_INFO_DATA) else { return false };
    wire::attribute(data.value(), IFLA_BOND_MODE).is_some_and(|mode| mode.value() == [BOND_MODE_ALB])
}

fn attached(attribute: wire::Attribute<'_>) -> Option<Attached> {
    match LinkXdp::parse(&attribute).ok()? {
        LinkXdp::DrvProgId(program) => Some(Attached { mode: AttachedMode::Native, program }),
        LinkXdp::SkbProgId(program) => Some(Attached { mode: AttachedMode::Generic, program }),
        LinkXdp::HwProgId(program) => Some(Attached { mode: AttachedMode::Hardware, program }),
        _ => None,
    }
}

/// Skips floating VIPs: they leave this host at any time, so nothing may use them as its address.
fn own_address(message: Message<'_>) -> Option<(u32, IpAddr, u8)> {
    address(message).filter(|_| protocol(message) != Some(SUBNET_PROTOCOL))
}
