//! The service stage: finds the VIP by address (exact before prefix), then its service by port (exact before range).

use super::context::PacketContext;
use crate::packet::{Packet, PacketKind, protocol};
use crate::reason::{Reason, StageResult};
use crate::tables::{Service, ServiceKey, Tables, Vip};

/// The key of a flow's service. ICMPv6 counts as ICMP, so that one service of a VIP covers both.
#[inline(always)]
fn key(vip: &Vip, packet: &Packet) -> ServiceKey {
    let protocol = match packet.tuple.protocol {
        protocol::ICMPV6 => protocol::ICMP,
        other => other,
    };
    ServiceKey { vip: vip.id, protocol, pad: 0, port: packet.tuple.dport }
}

/// The VIP that the packet is for. The node's own addresses never count as VIPs, even if a VIP covers them: its
/// heartbeats, its agent and its operators must reach it.
///
/// # Errors
/// [`Reason::NotVip`] if no VIP covers the destination, or if it is an address of this node.
#[inline(always)]
pub fn find_vip<T: Tables>(tables: &T, packet: &Packet) -> StageResult<Vip> {
    match tables.vip(&packet.tuple.dst, packet.v6) {
        Some(vip) if vip.id != 0 => Ok(vip),
        _ => Err(Reason::NotVip),
    }
}

/// Returns the VIP's service for the packet.
#[inline(always)]
pub fn find<T: Tables>(tables: &T, vip: &Vip, packet: &Packet) -> Option<Service> {
    let key = key(vip, packet);
    match tables.service(&key) {
        Some(service) => Some(service),
        None if vip.ranges & 1 == 1 => tables.service_range(&key),
        None => None,
    }
}

/// Gives the packet the slot that it [shares](Service::slot_hash) with other flows of its service.
#[inline(always)]
pub fn select_shared_slot<T: Tables>(tables: &T, context: &mut PacketContext) {
    if let (Some(node), Some(service)) = (tables.node(), &context.service) {
        context.hash = service.slot_hash(context.hash, &node.hash_key, &context.packet.tuple, context.packet.v6);
    }
}

/// What a VIP does with a packet without a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DefaultAction {
    /// Drops it or passes it to the kernel, for this reason.
    Stop(Reason),
    /// Replies to the echo request.
    ReplyEcho,
    /// Replies with a TCP reset or port unreachable.
    Reject,
    /// Translates it as a reply to a source address.
    Translate,
}

/// Returns the VIP's action for a packet without a service.
#[inline(always)]
pub fn default_action(vip: &Vip, packet: &Packet) -> DefaultAction {
    use crate::tables::service::{echo, unmatched};
    if packet.is_echo() {
        return match vip.echo {
            echo::ANSWER => DefaultAction::ReplyEcho,
            echo::PASS => DefaultAction::Stop(Reason::IcmpEchoPass),
            _ => DefaultAction::Stop(Reason::IcmpEchoDrop),
        };
    }
    match vip.unmatched {
        unmatched::SNAT => DefaultAction::Translate,
        unmatched::PASS => DefaultAction::Stop(Reason::NoServicePass),
        unmatched::REJECT if !matches!(packet.kind, PacketKind::Error | PacketKind::LaterFragment) => {
            DefaultAction::Reject
        }
        _ => DefaultAction::Stop(Reason::NoServiceDrop),
    }
}
