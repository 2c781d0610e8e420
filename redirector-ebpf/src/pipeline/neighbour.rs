//! ARP and neighbour discovery. Replies to requests for the VIPs that this node holds; see [`vip_reply`].
//! Learns the MAC addresses of next hops from the replies to the kernel's requests. So next hops stay valid and VIPs
//! reachable while the agent is down, at no cost for other packets.
//!
//! Learns only from replies to this interface's own MAC address, and only addresses that are configured as next hops on
//! this interface.
//!
//! A frame with a VLAN tag belongs to the host's interface for that VLAN. Without one, the kernel gets the frame.

mod messages;
mod vip_reply;

use messages::{ARP_REPLY, ARP_REQUEST, Advertisement, Arp, TARGET_ADDRESS, join};

use super::drill;
use super::subprograms::{NeighbourRequest, Subprograms};
use crate::packet::headers::icmpv6::ADVERTISEMENT;
use crate::packet::headers::{Ethernet, Mac, Vlan, ethertype};
use crate::packet::{Address, Frame, Packet, protocol};
use crate::reason::Reason;
use crate::tables::path::{PERMANENT, RESOLVED};
use crate::tables::{NeighbourKey, Tables, XdpInterface};

/// The link-layer header of a frame with at most one VLAN tag.
struct LinkHeader {
    ethertype: u16,
    /// Offset of the payload.
    l3: usize,
    /// 0: untagged, or with a priority tag.
    vlan: u16,
}

impl LinkHeader {
    #[inline(always)]
    fn read<F: Frame>(frame: &F) -> Option<Self> {
        let ethertype = frame.read(12)?;
        if ethertype != ethertype::VLAN.to_be() {
            return Some(Self { ethertype, l3: 14, vlan: 0 });
        }
        let tag: Vlan = frame.read(14)?;
        Some(Self { ethertype: tag.ethertype, l3: 18, vlan: tag.id() })
    }

    /// Returns the host's interface for the frame.
    #[inline(always)]
    fn interface<'a, T: Tables>(&self, tables: &'a T) -> Option<&'a XdpInterface> {
        tables.segment(tables.ingress()?.0, self.vlan)
    }
}

/// Handles ARP and neighbour discovery in frames that are not for VIPs: broadcasts, multicasts, ARP, and neighbour
/// discovery to a VIP.
#[inline(always)]
pub fn handle_neighbour_frame<F: Frame, T: Tables>(frame: &mut F, tables: &T) -> NeighbourRequest {
    find_request(frame, tables).unwrap_or(NeighbourRequest::Nothing)
}

#[inline(always)]
fn find_request<F: Frame, T: Tables>(frame: &mut F, tables: &T) -> Option<NeighbourRequest> {
    let link = LinkHeader::read(frame)?;
    let interface = link.interface(tables)?;
    let ethernet: Ethernet = frame.read(0)?;
    let is_to_me = ethernet.dst.word() == interface.mac;
    // A reply to a forged multicast source would reach the whole segment.
    if !(is_to_me || ethernet.dst.is_group()) || ethernet.src.is_group() {
        return None;
    }

    if link.ethertype == ethertype::IPV6.to_be() {
        return vip_reply::is_solicitation(frame, tables, interface, link.l3)?
            .then_some(NeighbourRequest::Solicitation);
    }
    if link.ethertype != ethertype::ARP.to_be() {
        return None;
    }

    let arp: Arp = frame.read(link.l3)?;
    if arp.operation == ARP_REQUEST {
        vip_reply::reply_to_arp(frame, tables, interface, link.l3, arp)?;
        return Some(NeighbourRequest::Arp);
    }
    if arp.operation == ARP_REPLY && arp.sender_mac == ethernet.src && is_to_me {
        set_neighbour_mac(tables, interface, Address::mapped(join(arp.sender)), arp.sender_mac);
    }
    None
}

/// Turns a [`NeighbourRequest::Solicitation`] into the advertisement. None if the frame cannot be resized.
#[inline(always)]
pub fn advertise<F: Frame, T: Tables>(frame: &mut F, tables: &T, interface: &XdpInterface) -> Option<()> {
    let l3 = LinkHeader::read(frame)?.l3;
    vip_reply::advertise(frame, tables, Mac::from_word(interface.mac), l3)
}

/// Replies to a neighbour's frame if possible. Otherwise returns `reason`, and the kernel gets the frame.
#[inline(always)]
pub fn respond<F: Frame, T: Subprograms>(
    frame: &mut F,
    tables: &T,
    interface: &XdpInterface,
    reason: Reason,
) -> Reason {
    match tables.handle_neighbour_frame(frame) {
        NeighbourRequest::Nothing => reason,
        _ if drill::is_in_drill(tables) => Reason::Drill,
        NeighbourRequest::Arp => Reason::ArpReplySent,
        NeighbourRequest::Solicitation if tables.advertise(frame, interface) => Reason::NdReplySent,
        NeighbourRequest::Solicitation => Reason::ResizeFailed,
    }
}

/// Learns a MAC address from a neighbour advertisement. A hop limit of 255 proves that it was not routed.
#[inline(always)]
pub fn advertisement<F: Frame, T: Tables>(frame: &F, tables: &T, packet: &Packet) {
    if !packet.v6 || packet.tuple.protocol != protocol::ICMPV6 || packet.ttl != 255 {
        return;
    }
    let link = LinkHeader::read(frame).filter(|link| link.ethertype == ethertype::IPV6.to_be());
    let Some(interface) = link.and_then(|link| link.interface(tables)) else { return };
    let Some(message) = frame.read::<Advertisement>(usize::from(packet.l4)) else { return };
    if message.kind == ADVERTISEMENT && message.option == TARGET_ADDRESS && message.option_len == 1 {
        set_neighbour_mac(tables, interface, Address { words: message.target }, message.mac);
    }
}

#[inline(always)]
fn set_neighbour_mac<T: Tables>(tables: &T, interface: &XdpInterface, address: Address, mac: Mac) {
    if let Some(id) = tables.neighbour_id(&NeighbourKey { address, ifindex: interface.ifindex, pad: 0 })
        && tables.neighbour(id) & PERMANENT == 0
    {
        tables.set_neighbour_mac(id, mac.word() | RESOLVED);
    }
}
