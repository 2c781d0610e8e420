//! IP fragments. Only the first has ports, so all fragments of a packet go to one node: the first live node of their
//! *fragment slot*, by a hash of source, destination and protocol. It applies its decision for the first one to the later ones.
//!
//! If that node [passes the first fragment on](super::route), each node on its way stores where it went, and the later
//! fragments follow it.
//!
//! A packet without a service stays on the node where it arrives: that node replies to it, or its kernel gets it.

use super::context::PacketContext;
use super::destination::{Destination, DestinationKind, select_path};
use super::mark::Mark;
use super::owner::first_alive;
use super::reply::Reply;
use super::route::Hop;
use super::service::{self, DefaultAction};
use super::subprograms::Subprograms;
use crate::packet::PacketKind;
use crate::reason::{Reason, StageResult};
use crate::tables::service::{option, unmatched};
use crate::tables::{LocalNode, Service, Tables, Vip};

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

    // Only now is a stored decision used. On any other node, it may be that of an older packet with this identification.
    let mark = context.forwarded_by(tables).mark();
    // It need not be fit, since it passes on what it cannot serve.
    let slot = tables.slot(context.hash.slot(node.slot_mask)).ok_or(Reason::TablesMissing)?;
    let owner = first_alive(slot, tables.alive().ok_or(Reason::TablesMissing)?);
    if mark == Mark::NONE && owner != 0 && owner != node.id {
        return Ok(Some(Destination::node(context, Hop::to(owner, Mark::FIRST))));
    }
    if matches!(context.packet.kind, PacketKind::FirstFragment) {
        return Ok(None);
    }

    let first = FirstDecision::from_word(word).ok_or(Reason::FragmentWithoutFirst)?;
    if first.mark == Mark::NONE {
        let service = Service { id: first.service, pool: first.pool, options: first.options, ..Service::default() };
        context.service = Some(service);
        return select_path(tables, context, &service, first.target).map(Some);
    }
    if first.mark <= mark {
        // The first fragment has not come back from its round yet.
        return Err(Reason::FragmentWithoutFirst);
    }
    Ok(Some(Destination::node(context, Hop::to(first.target as u8, first.mark))))
}

/// Stores where the first fragment of a service's packet goes.
#[inline(always)]
pub(super) fn store_decision<T: Tables>(tables: &T, context: &PacketContext) {
    let Some(service) = &context.service else { return };
    let (mark, target) = match Destination::from_word(context.destination).kind() {
        DestinationKind::Node(mark) => (mark, context.owner.into()),
        _ => (Mark::NONE, context.backend),
    };
    let pool = tables.backend(context.backend).map_or(0, |backend| backend.pool);
    let options = service.options & option::PER_DATAGRAM;
    let decision = FirstDecision { mark, target, service: service.id, pool, options };
    tables.store_fragment(context.fragment_key, decision.to_word(), service.id);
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

/// The decision for a fragmented packet. As a word, from bit 0: pool (16 bits), service (16), target (16), a bit that
/// is always set, mark (8), [`option::PER_DATAGRAM`] (1).
struct FirstDecision {
    /// The mark with which it went to another node; [`Mark::NONE`]: it was served here.
    mark: Mark,
    /// That node, or else its backend.
    target: u16,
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
            | u64::from(self.target) << 32
            | 1 << 48
            | u64::from(self.mark.0) << 49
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
            target: (word >> 32) as u16,
            mark: Mark((word >> 49) as u8),
            options: (word >> 50) as u8 & option::PER_DATAGRAM,
        })
    }
}
