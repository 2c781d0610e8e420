//! The *short rule* for established flows: the node where a packet arrives sends it straight to the backend in its flow
//! entry, and saves the hop through the flow's owner.
//!
//! The owner still opens and closes each flow, and gets all packets for a backend that drains, has failed or is in
//! another pool. Any other node serves from its replica of the entry, except in these cases:
//!
//! | risk | the packet goes to the owner |
//! |---|---|
//! | the replica gets no updates, or the owner does not learn that the flow is alive | without the agent's [lease](crate::tables::LocalStatus::replica_lease_until), or outside the slot's ranks |
//! | the client has reused its port | once this node has [forwarded](distrust_replica) a SYN, FIN or RST |
//! | that SYN has overtaken the replica | while the replica is younger than [`REPLICA_DELAY_NS`] |
//! | the owner matches requests with replies | if it is a datagram with NAT, or may respond to a tickle ACK |
//!
//! The serving node updates the timestamp of its own entry, and its agent refreshes the other replicas. A stamp of the
//! current second thus shows that these checks have just passed, so most packets skip them.

use super::connection_count::entry_word;
use super::context::PacketContext;
use super::flow;
use super::owner::Owners;
use super::path::{self, Target};
use super::transmit::Link;
use super::{admission, old_flow};
use crate::flow_hash::FlowHash;
use crate::packet::{Packet, PacketKind, protocol, tcp};
use crate::tables::flow::{FlowEntry, Timestamp};
use crate::tables::path::{REPLICA_DELAY_NS, kind};
use crate::tables::{BackendState, LocalNode, Path, Service, Tables};

/// With source NAT, the owner may probe a client with a *tickle ACK* after this many idle seconds. The owner resets the
/// connection unless it sees the client's response.
pub const TICKLE_IDLE_MIN_S: u64 = 120;

/// The entry of an established flow.
#[derive(Clone, Copy)]
pub(super) struct EstablishedFlow {
    /// Index of its record.
    pub(super) index: u32,
    pub(super) entry: FlowEntry,
    /// When the entry was read.
    pub(super) now: Timestamp,
}

impl EstablishedFlow {
    /// Looks up the flow of a packet. `None` unless it is established before and after that packet.
    #[inline(always)]
    pub(super) fn find<T: Tables>(tables: &T, packet: &Packet, hash: FlowHash) -> Option<Self> {
        if opens_or_closes(packet) {
            return None;
        }
        let now = tables.timestamp();
        let location = flow::locate(tables, packet, hash).ok()?;
        let found = flow::find(tables, &location, packet)?;
        found.entry.is_established().then_some(Self { index: location.index_of(found), entry: found.entry, now })
    }

    /// Reads the entry of a record. `None` unless it is established.
    #[inline(always)]
    pub(super) fn at<T: Tables>(tables: &T, v6: bool, index: u32) -> Option<Self> {
        let now = tables.timestamp();
        let entry = FlowEntry(entry_word(tables, v6, index)?.load());
        entry.is_established().then_some(Self { index, entry, now })
    }

    /// Returns where this node sends a packet of the flow. `None`: the owner's rules apply.
    #[inline(always)]
    pub(super) fn target<'a, T: Tables>(
        &self,
        tables: &'a T,
        node: &LocalNode,
        service: &Service,
        packet: &Packet,
        hash: FlowHash,
    ) -> Option<Target<'a>> {
        admission::any(tables, node, service, packet).ok()?;
        let stays = |pool| old_flow::stays_in_pool(tables, service, packet, pool);
        let target = path::select_target(tables, service, packet, self.entry.backend(), stays)?;

        let is_trusted = self.now.now < tables.local_status()?.replica_lease_until.load() && !self.entry.ambiguous();
        let is_served_here = is_trusted && self.entry.has_stamp_of(self.now)
            || is_owner(tables, node, service.slot_hash(hash, &node.hash_key, &packet.tuple, packet.v6))?
            || is_trusted
                && self.is_current_replica(tables, node, packet.v6, hash)?
                && !self.is_needed_by_owner(tables, service, packet, target.path)?;
        is_served_here.then_some(target)
    }

    /// Whether the owner keeps this entry up to date, and has had the time to replace it.
    #[inline(always)]
    fn is_current_replica<T: Tables>(&self, tables: &T, node: &LocalNode, v6: bool, hash: FlowHash) -> Option<bool> {
        let [first, second, third, fourth] = tables.slot(hash.slot(node.slot_mask))?.ranks;
        let has_rank = first == node.id || second == node.id || third == node.id || fourth == node.id;
        let since = tables.shared_record(v6, self.index)?.since.load();
        Some(has_rank && self.now.now >= since + REPLICA_DELAY_NS)
    }

    /// Whether the owner must see this packet. Without it, the flow would look idle there, or its backend unresponsive.
    #[inline(always)]
    fn is_needed_by_owner<T: Tables>(
        &self,
        tables: &T,
        service: &Service,
        packet: &Packet,
        path: &Path,
    ) -> Option<bool> {
        let backend = tables.backend(self.entry.backend())?;
        // If the flow looked idle to the owner, a forged SYN could move it off such a backend.
        if backend.state != BackendState::Active as u32 || backend.pool != service.pool {
            return Some(true);
        }
        if packet.tuple.protocol != protocol::TCP {
            return Some(path.is_translated());
        }
        let may_be_tickled = path.kind == kind::SNAT && self.entry.idle(tables.timestamp()) >= TICKLE_IDLE_MIN_S;
        Some(may_be_tickled && packet.tcp_flags & tcp::PSH == 0)
    }

    /// Records that the flow is alive. This writes once a second.
    #[inline(always)]
    pub(super) fn stamp<T: Tables>(&self, tables: &T, node: &LocalNode, v6: bool) {
        if self.entry.has_stamp_of(self.now) {
            return;
        }
        let stamped = self.entry.restamped(tables.timestamp());
        // If another CPU is faster, it has written the same stamp or ended the flow.
        let is_stored =
            entry_word(tables, v6, self.index).is_some_and(|word| word.compare_exchange(self.entry.0, stamped.0));
        if is_stored && node.emit_flow_events != 0 && stamped.ends_long_pause(self.entry, &node.idle) {
            tables.emit_flow_event(v6, self.index, stamped);
        }
    }
}

/// Whether the packet has a SYN, FIN or RST.
#[inline(always)]
pub(super) fn opens_or_closes(packet: &Packet) -> bool {
    packet.tcp_flags & (tcp::SYN | tcp::FIN | tcp::RST) != 0
}

/// Whether this node owns the slot of this hash. The previous owner counts too, since it keeps the flows that it knows.
#[inline(always)]
pub(super) fn is_owner<T: Tables>(tables: &T, node: &LocalNode, slot_hash: FlowHash) -> Option<bool> {
    let slot = tables.slot(slot_hash.slot(node.slot_mask))?;
    Some(Owners::of(slot, tables.alive()?, node.id).is_own() || slot.previous == node.id)
}

/// Whether the short rule lets this node serve a packet of the slow path.
#[inline(always)]
pub(super) fn applies<T: Tables>(tables: &T, context: &PacketContext) -> bool {
    find_link_to_backend(tables, context).is_some()
}

#[inline(always)]
fn find_link_to_backend<T: Tables>(tables: &T, context: &PacketContext) -> Option<Link> {
    let packet = &context.packet;
    if !matches!(packet.kind, PacketKind::Unfragmented) {
        return None;
    }
    let flow = EstablishedFlow::find(tables, packet, context.hash)?;
    let node = tables.node()?;
    // The context's hash may select a shared slot, but replicas follow the flow's own.
    let hash = FlowHash::of(&node.hash_key, &packet.tuple, packet.v6);
    let target = flow.target(tables, node, context.service.as_ref()?, packet, hash)?;
    Link::of(tables, packet, target.path).ok()
}

/// Stops serving from a flow's replica if this packet, which goes to another node, may begin or end a connection. The
/// packet may be forged, so the replica stays for a failover.
#[inline(always)]
pub fn distrust_replica<T: Tables>(tables: &T, packet: &Packet, hash: FlowHash) -> Option<()> {
    if !opens_or_closes(packet) {
        return None;
    }
    flow::locate(tables, packet, hash).ok()?.mark_ambiguous();
    Some(())
}
