//! IP fragments. Only the first has ports, so all fragments of a packet go to one node: the owner of their *fragment
//! slot*, by a hash of source, destination and protocol. It applies its decision for the first one to the later ones.
//!
//! If the flow of the first fragment has another owner, all fragments are forwarded there as final: their second and
//! last forward. If they came from that owner, they are served here instead.
//!
//! A packet without a service stays on the node where it arrives: that node replies to it, or its kernel gets it.

use super::context::PacketContext;
use super::destination::{Destination, select_path};
use super::owner::{Cause, Owners, choose_node};
use super::reply::Reply;
use super::service::{self, DefaultAction};
use super::subprograms::Subprograms;
use crate::packet::PacketKind;
use crate::reason::{Reason, StageResult};
use crate::tables::service::{option, unmatched};
use crate::tables::{ForwardedBy, LocalNode, Service, Tables, Vip};

/// Values in the fragment table for packets without a service. With `ECHO_REPLY`, the lowest 16 bits are the offset of
/// the last fragment that got a reply.
const ECHO_REPLY: u64 = 1 << 62;
const ECHO_PASS: u64 = 1 << 61;
const PASS: u64 = 1 << 60;

/// Forwards a fragment to the owner of its fragment slot, or sends a later one where the first one went. `None`: a
/// first fragment that continues here like an unfragmented packet.
#[inline(always)]
pub(super) fn choose_destination<T: Subprograms>(
    tables: &T,
    node: &LocalNode,
    vip: &Vip,
    context: &mut PacketContext,
) -> StageResult<Option<Destination>> {
    let word = match context.packet.kind {
        PacketKind::LaterFragment => tables.fragment(context.fragment_key),
        _ if service::find(tables, vip, &context.packet).is_none() => return Ok(None),
        _ => 0,
    };
    if word & (ECHO_REPLY | ECHO_PASS | PASS) != 0 {
        return follow_default_action(tables, context, word).map(Some);
    }
    if vip.unmatched == unmatched::SNAT {
        return Ok(Some(Destination::CLIENT));
    }

    let first = FirstDecision::from_word(word);
    if let Some(decision) = &first
        && decision.node == 0
    {
        // Decided on this node. It owns the slot, or the owner has forwarded the first fragment to it.
        let service =
            Service { id: decision.service, pool: decision.pool, options: decision.options, ..Service::default() };
        context.service = Some(service);
        return select_path(tables, context, &service, decision.backend).map(Some);
    }

    let forwarded_by = context.forwarded_by(tables);
    let slot = tables.slot(context.hash.slot(node.slot_mask)).ok_or(Reason::TablesMissing)?;
    let alive = tables.alive().ok_or(Reason::TablesMissing)?;
    if let Some(to) = choose_node(Cause::Tracked, &Owners::of(slot, alive, node.id), forwarded_by).target() {
        context.version = slot.version;
        context.owner = to;
        return Ok(Some(Destination::node(ForwardedBy::forwarded(node.id), Reason::Forwarded)));
    }
    if matches!(context.packet.kind, PacketKind::FirstFragment) {
        return Ok(None);
    }

    // A later fragment follows the first one to its flow's owner, unless it is final or came from there.
    let to = first.ok_or(Reason::FragmentWithoutFirst)?.node;
    if forwarded_by.is_final() || to == forwarded_by.sender() {
        return Err(Reason::FragmentWithoutFirst);
    }
    context.owner = to;
    Ok(Some(Destination::node(ForwardedBy::forwarded_final(node.id), Reason::Forwarded)))
}

/// Stores the decision for a first fragment: the node that it is forwarded to, or its backend.
#[inline(always)]
pub(super) fn store_decision<T: Tables>(tables: &T, context: &PacketContext, destination: Destination) {
    let (node, backend) = if destination.is_node() { (context.owner, 0) } else { (0, context.backend) };
    let service = context.service.map_or(0, |service| service.id);
    let pool = tables.backend(backend).map_or(0, |backend| backend.pool);
    let options = context.service.map_or(0, |service| service.options & option::PER_DATAGRAM);
    let decision = FirstDecision { node, backend, service, pool, options };
    tables.store_fragment(context.fragment_key, decision.to_word(), service);
}

/// Stores the action for a first fragment without a service, if its later fragments need it.
#[inline(always)]
pub(super) fn store_default_action<T: Tables>(tables: &T, context: &PacketContext, action: DefaultAction) {
    let word = match action {
        DefaultAction::ReplyEcho => ECHO_REPLY,
        DefaultAction::Stop(Reason::IcmpEchoPass) => ECHO_PASS,
        DefaultAction::Stop(Reason::NoServicePass) => PASS,
        _ => return,
    };
    tables.store_fragment(context.fragment_key, word, 0);
}

/// Handles a later fragment by the word of [`store_default_action`].
#[inline(always)]
fn follow_default_action<T: Tables>(tables: &T, context: &PacketContext, word: u64) -> StageResult<Destination> {
    if word & ECHO_REPLY == 0 {
        return Err(if word & ECHO_PASS != 0 { Reason::IcmpEchoPass } else { Reason::NoServicePass });
    }
    // A later fragment looks like its own reply, so a forged one could bounce between two VIPs. Offsets must grow.
    let offset = context.packet.fragment_offset;
    if offset <= word as u16 {
        return Err(Reason::FragmentWithoutFirst);
    }
    tables.store_fragment(context.fragment_key, ECHO_REPLY | u64::from(offset), 0);
    Ok(Destination::reply(Reply::Echo))
}

/// The decision for a fragmented packet. As a word, from bit 0: pool (16 bits), service (16), backend (16), a bit that
/// is always set, node (8), [`option::PER_DATAGRAM`] (1).
struct FirstDecision {
    node: u8,
    backend: u16,
    service: u16,
    pool: u16,
    /// [`option::PER_DATAGRAM`], or 0.
    options: u8,
}

impl FirstDecision {
    #[inline(always)]
    fn to_word(&self) -> u64 {
        u64::from(self.pool)
            | u64::from(self.service) << 16
            | u64::from(self.backend) << 32
            | 1 << 48
            | u64::from(self.node) << 49
            | u64::from(self.options) << 50
    }

    #[inline(always)]
    fn from_word(word: u64) -> Option<Self> {
        if word >> 48 & 1 == 0 {
            return None;
        }
        Some(Self {
            pool: word as u16,
            service: (word >> 16) as u16,
            backend: (word >> 32) as u16,
            node: (word >> 49) as u8,
            options: (word >> 50) as u8 & option::PER_DATAGRAM,
        })
    }
}
