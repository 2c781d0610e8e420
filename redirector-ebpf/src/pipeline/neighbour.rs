//! ARP and neighbour discovery. Replies to requests for the VIPs that this node holds; see [`vip_reply`].
//! Learns the MAC addresses of next hops from the replies to the kernel's requests. So next hops stay valid and VIPs
//! reachable while the agent is down, at no cost for other packets.
//!
//! Learns only from replies to this interface's own MAC address, and only addresses that are configured as next hops on
//! this interface.

mod messages;
mod vip_reply;

use messages::{ARP_REPLY, ARP_REQUEST, Advertisement, Arp, TARGET_ADDRESS, join};

use super::drill;
use super::subprograms::{NeighbourRequest, Subprograms};
use crate::packet::headers::icmpv6::ADVERTISEMENT;
use crate::packet::headers::{Ethernet, Mac, ethertype};
use crate::packet::{Address, Frame, Packet, protocol};
use crate::reason::Reason;
use crate::tables::path::{PERMANENT, RESOLVED};
use crate::tables::{NeighbourKey, Tables, XdpInterface};

/// Handles ARP and neighbour discovery in frames that are not for VIPs: broadcasts, multicasts, ARP, and neighbour
/// discovery to a VIP.
///
/// Passes messages with a VLAN tag to the kernel: a VIP is held on the interface itself, not on its VLANs.
#[inline(always)]
pub fn handle_neighbour_frame<F: Frame, T: Tables>(
    frame: &mut F,
    tables: &T,
    interface: &XdpInterface,
) -> NeighbourRequest {
    let Some(ethernet) = frame.read::<Ethernet>(0) else { return NeighbourRequest::Nothing };
    let to_me = ethernet.dst.word() == interface.mac;
    if !(to_me || ethernet.dst.is_group()) || ethernet.src.is_group() {
        return NeighbourRequest::Nothing;
    }
    if ethernet.ethertype == ethertype::IPV6.to_be() {
        return match vip_reply::is_solicitation(frame, tables, interface) {
            Some(true) => NeighbourRequest::Solicitation,
            _ => NeighbourRequest::Nothing,
        };
    }
    if ethernet.ethertype != ethertype::ARP.to_be() {
        return NeighbourRequest::Nothing;
    }
    match frame.read::<Arp>(14) {
        Some(arp) if arp.operation == ARP_REQUEST => {
            match vip_reply::request(frame, tables, interface, ethernet.src, arp) {
                Some(()) => NeighbourRequest::Request,
                None => NeighbourRequest::Nothing,
            }
        }
        Some(arp) if arp.operation == ARP_REPLY && arp.sender_mac == ethernet.src && to_me => {
            set_neighbour_mac(tables, interface, Address::mapped(join(arp.sender)), arp.sender_mac);
            NeighbourRequest::Nothing
        }
        _ => NeighbourRequest::Nothing,
    }
}

/// Turns a [`NeighbourRequest::Solicitation`] into the advertisement. None if the frame cannot be resized.
#[inline(always)]
pub fn advertise<F: Frame>(frame: &mut F, interface: &XdpInterface) -> Option<()> {
    vip_reply::advertise(frame, Mac::from_word(interface.mac))
}

/// Replies to a neighbour's frame if possible. Otherwise returns `reason`, and the kernel gets the frame.
#[inline(always)]
pub fn respond<F: Frame, T: Subprograms>(
    frame: &mut F,
    tables: &T,
    interface: &XdpInterface,
    reason: Reason,
) -> Reason {
    match tables.handle_neighbour_frame(frame, interface) {
        NeighbourRequest::Nothing => reason,
        _ if drill::is_silent(tables) => Reason::Drill,
        NeighbourRequest::Request => Reason::ArpReplySent,
        NeighbourRequest::Solicitation if tables.advertise(frame, interface) => Reason::NdReplySent,
        NeighbourRequest::Solicitation => Reason::ResizeFailed,
    }
}

/// Learns a MAC address from a neighbour advertisement. A hop limit of 255 proves that it was not routed.
#[inline(always)]
pub fn advertisement<F: Frame, T: Tables>(frame: &F, tables: &T, interface: &XdpInterface, packet: &Packet) {
    if !packet.v6 || packet.tuple.protocol != protocol::ICMPV6 || packet.ttl != 255 {
        return;
    }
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
