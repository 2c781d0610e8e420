//! Where a packet goes: the result of all stages before sending.

use super::context::PacketContext;
use super::mark::Mark;
use super::redispatch::Redispatch;
use super::reply::Reply;
use super::route::Hop;
use super::subprograms::Subprograms;
use super::{hash_fallback, path};
use crate::packet::{Packet, PacketKind, protocol};
use crate::reason::{Reason, StageResult};
use crate::tables::{BackendState, Service};

/// Where a packet goes.
///
/// It is packed into one word. With an enum, the compiler may leave a pointer in the fields that a variant lacks, and
/// the verifier then rejects the arithmetic on it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Destination(u64);

/// A decoded [`Destination`].
pub(super) enum DestinationKind {
    /// To the backend, over the path in the packet context.
    Backend,
    /// To the node in the packet context, with this mark.
    Node(Mark),
    /// Back to the sender, as this reply.
    Reply(Reply),
    /// XDP replies if it is a link echo, or ARP or neighbour discovery for a VIP. Otherwise this reason is its verdict.
    Neighbour(Reason),
    /// To the client of a flow with [source NAT](super::snat): the packet is a reply of its backend.
    Client,
}

impl Destination {
    pub(super) const BACKEND: Self = Self(0);
    pub(super) const CLIENT: Self = Self(1 << 28);
    const NEIGHBOUR: u64 = 1 << 29;
    const REPLY: u64 = 1 << 31;

    /// Sends the packet in this context to another node.
    #[inline(always)]
    pub(super) fn node(context: &mut PacketContext, hop: Hop) -> Self {
        context.owner = hop.node();
        context.backend = 0;
        Self(hop.mark().0.into())
    }

    #[inline(always)]
    pub(super) fn reply(reply: Reply) -> Self {
        Self(Self::REPLY | u64::from(reply.word()) << 32)
    }

    #[inline(always)]
    pub(super) fn neighbour(reason: Reason) -> Self {
        Self(Self::NEIGHBOUR | reason as u64)
    }

    /// Returns its form in the packet context; the inverse of [`Destination::from_word`].
    #[inline(always)]
    pub(super) fn word(self) -> u64 {
        self.0
    }

    #[inline(always)]
    pub(super) fn from_word(word: u64) -> Self {
        Self(word)
    }

    /// Whether the packet goes to another node.
    #[inline(always)]
    pub(super) fn is_node(self) -> bool {
        matches!(self.kind(), DestinationKind::Node(..))
    }

    /// Decodes it. Match on the result at once, for the reason given at [`Destination`].
    #[inline(always)]
    pub(super) fn kind(self) -> DestinationKind {
        match self {
            Self::BACKEND => DestinationKind::Backend,
            Self::CLIENT => DestinationKind::Client,
            Self(word) if word & Self::REPLY != 0 => DestinationKind::Reply(Reply::from_word((word >> 32) as u32)),
            Self(word) if word & Self::NEIGHBOUR != 0 => DestinationKind::Neighbour(match word ^ Self::NEIGHBOUR {
                reason if reason == Reason::OtherHost as u64 => Reason::OtherHost,
                reason if reason == Reason::NotIp as u64 => Reason::NotIp,
                reason if reason == Reason::HeartbeatMalformed as u64 => Reason::HeartbeatMalformed,
                _ => Reason::NdPass,
            }),
            Self(word) => DestinationKind::Node(Mark(word as u8)),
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
        // Later packets must find the new backend. So it is stored in the flow's own entry, or else in one that is
        // taken from a redundant flow or a handshake (see `hash_fallback`).
        let is_moved = replacement != Redispatch::NONE
            && (tables.reassign_flow(context, replacement.backend())
                || hash_fallback::force_entry(tables, context, replacement.backend()));
        if !is_moved {
            if !choice.alive {
                tables.count(Reason::NoPathAlive);
            }
            return Ok(Destination::BACKEND);
        }
        context.redispatched_from = id;
        context.backend = replacement.backend();
        context.path = replacement.path();
        context.rank = replacement.rank();
        tables.count(Reason::FlowRedispatched);
    }
    Ok(Destination::BACKEND)
}

/// Responds as a host without the service would. Fragments and ICMP errors get no reply.
#[inline(always)]
pub(super) fn reject(packet: &Packet) -> StageResult<Destination> {
    if !matches!(packet.kind, PacketKind::Unfragmented) {
        return Err(Reason::NoBackend);
    }
    Ok(Destination::reply(if packet.tuple.protocol == protocol::TCP { Reply::FlowReset } else { Reply::Reject }))
}
