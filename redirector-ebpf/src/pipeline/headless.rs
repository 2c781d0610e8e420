//! Headless forwarding: a *headless* node, which has no agent, lets its peers choose backends.
//!
//! Its tables are frozen, so it would keep using a backend that has failed or drains. Once it has missed such a change,
//! its peers request headless forwarding in their heartbeats. Until then it serves as usual, so a mere restart of the
//! agent redirects no packet.
//!
//! | the packet | goes to |
//! |---|---|
//! | belongs to a TCP connection in the flow table | its backend, since the peers may have no replica |
//! | comes from a client | the next owner of its slot |
//! | comes from another node | the same owner, as final |
//! | is final | back to its sender |
//!
//! An entry is obsolete once its client reconnects, unless it is open and the hash would not find its backend. An entry
//! that is not open is obsolete at once if the hash would find its backend.
//!
//! A packet cannot loop, since [only one node forwards this way](crate::peer_liveness::update_headless).
//!
//! When headless forwarding ends, the node lacks the newest forwarded flows: their replicas are in flight, or their
//! handshakes have not ended. So for a while, the owner forwards packets of unknown TCP connections as it did while
//! headless, but always as final.

use super::context::PacketContext;
use super::owner::{Cause, OwnerDecision, Owners, choose_node};
use super::{flow, hash_fallback, old_flow, snat};
use crate::packet::protocol;
use crate::tables::flow::{FlowEntry, FlowState};
use crate::tables::service::option;
use crate::tables::{LocalNode, Tables};

/// Bit beside the id of the target node: the packet came from another node, so it leaves as final.
pub const FINAL: u32 = 1 << 8;

/// A SYN that follows another one after this many milliseconds is a retransmission. The first one comes after a second
/// (RFC 6298, section 2.1).
const RETRANSMISSION_MIN_MS: u64 = 500;

/// Returns the node to which a headless node forwards a packet, with [`FINAL`]. 0: this node decides about the packet
/// itself.
#[inline(always)]
pub fn find_headless_target<T: Tables>(tables: &T, context: &PacketContext) -> u32 {
    find(tables, context).unwrap_or(0)
}

#[inline(always)]
fn find<T: Tables>(tables: &T, context: &PacketContext) -> Option<u32> {
    if tables.node()?.is_headless == 0 {
        return None;
    }
    let packet = &context.packet;
    // A UDP flow has no end, so it would stay on a failed backend for as long as the agent is down.
    if packet.tuple.protocol == protocol::TCP {
        let location = flow::locate(tables, packet, context.hash).ok()?;
        if let Some(found) = flow::find(tables, &location, packet) {
            if !is_obsolete(tables, context, found.entry) {
                return None;
            }
            flow::remove(&location, found);
        }
    }
    let node = tables.node()?;
    let owners = Owners::of(tables.slot(context.hash.slot(node.slot_mask))?, tables.alive()?, node.id);
    match choose_node(Cause::Headless, &owners, context.forwarded_by(tables)) {
        OwnerDecision::Serve => None,
        OwnerDecision::Forward(to) => Some(to.into()),
        OwnerDecision::ForwardFinal(to) => Some(u32::from(to) | FINAL),
    }
}

/// Whether an entry must be removed, since it may belong to the port's previous connection. Entries do not expire
/// without an agent, so it would keep pointing to a failed backend.
#[inline(always)]
fn is_obsolete<T: Tables>(tables: &T, context: &PacketContext, entry: FlowEntry) -> bool {
    // Source NAT ends its flows by stricter rules, since the entry also reserves a source port.
    if snat::is_snat_backend(tables, entry.backend()) {
        return false;
    }
    let is_reconnect = context.packet.is_syn() && has_been_idle(tables, entry);
    // If the entry is still in use, the peer finds the same backend by the hash.
    if hash_fallback::stateless_backend(tables, context) == Some(entry.backend()) {
        // An open entry may be a replica of a connection that has closed through a peer.
        return is_reconnect || !entry.is_open();
    }
    is_reconnect && (entry.is_closed() || entry.state_bits() == FlowState::SynSent as u8)
}

/// Whether an entry has been idle long enough for a SYN to replace it. An earlier SYN may be forged or a duplicate.
#[inline(always)]
fn has_been_idle<T: Tables>(tables: &T, entry: FlowEntry) -> bool {
    if entry.state_bits() == FlowState::SynSent as u8 {
        entry.idle(tables.timestamp()) >= RETRANSMISSION_MIN_MS
    } else {
        entry.idle_s(tables.timestamp()) >= old_flow::MIN_IDLE_S
    }
}

/// For an unknown flow, returns the peer that may have served it while this node was headless. Only TCP needs this: for
/// other protocols, this node chooses the same backend as the peer did.
///
/// A scheduled connection goes there even if this node was not headless. The peer may have served the slot while this
/// node was suspect, and the hash does not show which backend it chose.
#[inline(always)]
pub(super) fn find_former_target<T: Tables>(tables: &T, node: &LocalNode, context: &PacketContext) -> Option<u8> {
    let is_scheduled = context.service.as_ref().is_some_and(|service| service.has(option::SCHEDULED));
    if node.was_headless == 0 && !is_scheduled
        || context.packet.tuple.protocol != protocol::TCP
        || context.packet.is_syn()
    {
        return None;
    }
    let owners = Owners::of(tables.slot(context.hash.slot(node.slot_mask))?, tables.alive()?, node.id);
    choose_node(Cause::AfterHeadless, &owners, context.forwarded_by(tables)).target()
}
