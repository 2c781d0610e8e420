//! Where a packet goes: the result of all stages before sending.

use super::context::PacketContext;
use super::redispatch::Redispatch;
use super::reply::Reply;
use super::subprograms::Subprograms;
use super::{hash_fallback, path};
use crate::packet::{Packet, PacketKind, protocol};
use crate::reason::{Reason, StageResult};
use crate::tables::{BackendState, ForwardedBy, Service};

/// Where a packet goes.
pub(super) enum Destination {
    /// To the backend, over the path in the packet context.
    Backend,
    /// To the owner in the packet context.
    Node(ForwardedBy, Reason),
    /// Back to the sender, as this reply.
    Reply(Reply),
    /// XDP replies if it is a link echo, or ARP or neighbour discovery for a VIP. Otherwise this reason is its verdict.
    Neighbour(Reason),
    /// To the client of a flow with [source NAT](super::snat): the packet is a reply of its backend.
    Client,
}

impl Destination {
    const CLIENT: u64 = 1 << 28;
    const NEIGHBOUR: u64 = 1 << 29;
    const FINAL: u64 = 1 << 30;
    const REPLY: u64 = 1 << 31;

    /// Encodes it as a number; the inverse of [`Destination::from_word`].
    #[inline(always)]
    pub(super) fn word(&self) -> u64 {
        match self {
            Self::Backend => 0,
            Self::Client => Self::CLIENT,
            Self::Node(forwarded_by, Reason::ForwardedFinal) => u64::from(forwarded_by.0) | Self::FINAL,
            Self::Node(forwarded_by, _) => u64::from(forwarded_by.0),
            Self::Reply(reply) => Self::REPLY | u64::from(reply.word()) << 32,
            Self::Neighbour(reason) => Self::NEIGHBOUR | *reason as u64,
        }
    }

    /// Decodes the result of [`Destination::word`].
    #[inline(always)]
    pub(super) fn from_word(word: u64) -> Self {
        match word {
            0 => Self::Backend,
            Self::CLIENT => Self::Client,
            word if word & Self::REPLY != 0 => Self::Reply(Reply::from_word((word >> 32) as u32)),
            word if word & Self::NEIGHBOUR != 0 => Self::Neighbour(match word ^ Self::NEIGHBOUR {
                reason if reason == Reason::OtherHost as u64 => Reason::OtherHost,
                reason if reason == Reason::NotIp as u64 => Reason::NotIp,
                reason if reason == Reason::HeartbeatMalformed as u64 => Reason::HeartbeatMalformed,
                _ => Reason::NdPass,
            }),
            word if word & Self::FINAL != 0 => {
                Self::Node(ForwardedBy((word ^ Self::FINAL) as u32), Reason::ForwardedFinal)
            }
            word => Self::Node(ForwardedBy(word as u32), Reason::Forwarded),
        }
    }
}

/// Selects the path to this backend, or rejects the client if the backend must not get the packet.
#[inline(always)]
pub(super) fn select_path<T: Subprograms>(
    tables: &T,
    context: &mut PacketContext,
    service: &Service,
    id: u16,
) -> StageResult<Destination> {
    let backend = tables.backend(id).ok_or(Reason::NoBackend)?;
    // An old flow may have a backend of the service's previous pool.
    if id == 0 || backend.pool != service.pool && !context.has_flow_entry && !service.has_override() {
        return Err(Reason::NoBackend);
    }
    context.backend = id;

    // The client's RST still passes, so that a fenced backend can close a tracked connection.
    if backend.rejects_new_flows() && !(context.has_flow_entry && context.packet.is_rst()) {
        let is_of_connection = context.packet.tuple.protocol == protocol::TCP && !context.packet.is_syn();
        if backend.state != BackendState::Closed as u32 || !is_of_connection {
            return reject(&context.packet);
        }
    }

    let choice = path::choose(tables, &backend)?;
    context.path = choice.path;
    context.rank = choice.rank;
    if !choice.alive || backend.is_closed_for(id, service, tables) {
        let replacement = Redispatch::from_word(tables.find_redispatch(context));
        // The new backend must be recorded: in the flow's own entry, else in place of a redundant flow or a handshake.
        let is_moved = replacement != Redispatch::NONE
            && (tables.reassign_flow(context, replacement.backend())
                || hash_fallback::force_entry(tables, context, replacement.backend()));
        if !is_moved {
            if !choice.alive {
                tables.count(Reason::NoPathAlive);
            }
            return Ok(Destination::Backend);
        }
        context.redispatched_from = id;
        context.backend = replacement.backend();
        context.path = replacement.path();
        context.rank = replacement.rank();
        tables.count(Reason::FlowRedispatched);
    }
    Ok(Destination::Backend)
}

/// Responds as a host without the service would. Fragments and ICMP errors get no reply.
#[inline(always)]
pub(super) fn reject(packet: &Packet) -> StageResult<Destination> {
    if !matches!(packet.kind, PacketKind::Unfragmented) {
        return Err(Reason::NoBackend);
    }
    Ok(Destination::Reply(if packet.tuple.protocol == protocol::TCP { Reply::FlowReset } else { Reply::Reject }))
}
