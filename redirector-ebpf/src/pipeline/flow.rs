//! The flow stage: looks up, refreshes and inserts entries in the [flow table](crate::tables::flow). Known flows keep
//! their backend. New flows get the backend of their Maglev entry.
//!
//! As in conntrack, a new entry is *unassured* and the first to be evicted. It becomes assured when the TCP handshake
//! ends, or by another datagram at least 1 ms later. So floods of SYN, ACK or UDP evict only each other. Inserts have
//! their own rate limit. A full bucket [evicts](crate::tables::eviction) an entry of the service that crowds it.
//!
//! Midstream pickup: a TCP packet of an unknown flow that is not a SYN. It belongs to a connection that no live node
//! knows, or to an ACK flood. This node sees one direction only and cannot tell. It serves the
//! packet by its Maglev entry, without admission control. The flow becomes assured only after 4 s, and only while less
//! than half of its bucket is assured. The other half is reserved for flows whose SYN was seen.
//!
//! Unassured flows are not replicated. A connection without an entry is on the previous backend of its Maglev entry, so
//! a midstream pickup keeps its backend after a failover or an eviction.

use super::admission;
use super::context::PacketContext;
use super::decide::NewFlow;
use crate::flow_hash::FlowHash;
use crate::packet::{Packet, PacketKind, protocol, tcp};
use crate::reason::{Reason, StageResult};
use crate::tables::eviction::Evictable;
use crate::tables::flow::{Bucket, FlowEntry, FlowRecord, FlowState, Search, Serial, Timestamp, WAYS, tag_of};
use crate::tables::snat::Binding;
use crate::tables::{LocalNode, RateLimit, Service, Tables, eviction};
use crate::verifier::{barrier_index, barrier_var, masked};

/// A change of a flow has reached its copies when its stamp is this many seconds old.
const REPLICATION_S: u64 = 2;

/// The location of a flow's entry, existing or new.
#[derive(Clone, Copy)]
pub struct FlowLocation<'a> {
    bucket: &'a Bucket,
    search: Search,
    tag: u32,
}

/// One of the two buckets that a new flow may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BucketKind {
    /// The first choice.
    Main,
    /// It takes the flows of main buckets that [overflow](Bucket::overflows).
    Spare,
}

/// A flow entry that was found.
#[derive(Clone, Copy, Debug)]
pub struct FoundFlow {
    way: usize,
    /// The entry as the lookup has read it. Another CPU may have changed it since.
    pub entry: FlowEntry,
}

impl FlowLocation<'_> {
    /// Returns the index of the record of a flow that was found here.
    #[inline(always)]
    pub(super) fn index_of(&self, found: FoundFlow) -> u32 {
        tuple_index(self.search.bucket(), found.way)
    }

    /// Runs [`eviction::evict_redundant`] on its bucket. `backend_by_hash` gets the index of a record.
    #[inline(always)]
    pub(super) fn evict_redundant(
        &self,
        evictable: Evictable,
        backend_by_hash: impl Fn(u32) -> Option<u16>,
    ) -> Option<usize> {
        eviction::evict_redundant(self.bucket, evictable, |way| backend_by_hash(tuple_index(self.search.bucket(), way)))
    }

    /// Whether a new flow has no room here.
    #[inline(always)]
    pub fn is_full(&self) -> bool {
        self.bucket.is_full()
    }

    /// Whether a new flow has room here without an eviction.
    #[inline(always)]
    pub(super) fn has_empty_way(&self) -> bool {
        self.bucket.has_empty_way()
    }

    /// Whether the bucket [overflows](Bucket::overflows): no way is empty, and too few are unassured to be a flood.
    #[inline(always)]
    pub(super) fn overflows(&self) -> bool {
        self.bucket.overflows()
    }
}

/// Returns the location for the flow with this hash: the bucket that has its tag, or else the one for a new entry.
///
/// # Errors
/// [`Reason::TablesMissing`] if the flow table lacks one of the flow's buckets.
#[inline(always)]
pub fn locate<'a, T: Tables>(tables: &'a T, packet: &Packet, hash: FlowHash) -> StageResult<FlowLocation<'a>> {
    let layout = tables.flow_layout(packet.v6);
    let index = layout.main_bucket(hash.flow_bits());
    let tag = hash.tag();
    if packet.is_syn() {
        // Buckets and record are far apart in memory, and rarely cached. Prefetching overlaps their cache misses.
        tables.prefetch_record(packet.v6, tuple_index(index, preferred(tag)));
        prefetch_bucket(tables, packet.v6, layout.spare_bucket(hash.flow_bits()));
    }
    let bucket = tables.bucket(packet.v6, index).ok_or(Reason::TablesMissing)?;
    if FlowEntry(bucket.word(preferred(tag)).load()).tag() == tag {
        return Ok(FlowLocation { bucket, search: Search::found(index, preferred(tag)), tag });
    }
    let search = tables.search_flow_table(packet.v6, hash.flow_bits());
    Ok(FlowLocation { bucket: tables.bucket(packet.v6, search.bucket()).ok_or(Reason::TablesMissing)?, search, tag })
}

/// Returns the location for a new entry in one of a flow's buckets.
#[inline(always)]
pub(super) fn locate_in<'a, T: Tables>(
    tables: &'a T,
    packet: &Packet,
    hash: FlowHash,
    kind: BucketKind,
) -> Option<FlowLocation<'a>> {
    let layout = tables.flow_layout(packet.v6);
    let index = match kind {
        BucketKind::Main => layout.main_bucket(hash.flow_bits()),
        BucketKind::Spare => layout.spare_bucket(hash.flow_bits()),
    };
    Some(FlowLocation { bucket: tables.bucket(packet.v6, index)?, search: Search::missed(index), tag: hash.tag() })
}

#[inline(always)]
fn prefetch_bucket<T: Tables>(tables: &T, v6: bool, index: u32) {
    tables.bucket(v6, index).map(|bucket| bucket.word(0).load());
}

/// Prefetches the likely record of a known flow, so that its cache miss overlaps with that of the bucket.
#[inline(always)]
pub(super) fn prefetch_record<T: Tables>(tables: &T, v6: bool, hash: FlowHash) {
    let index = tables.flow_layout(v6).main_bucket(hash.flow_bits());
    tables.prefetch_record(v6, tuple_index(index, preferred(hash.tag())));
}

/// Finds the flow's entry. For a SYN the full tuple is compared, so that it cannot take over another flow's entry.
#[inline(always)]
pub fn find<T: Tables>(tables: &T, location: &FlowLocation<'_>, packet: &Packet) -> Option<FoundFlow> {
    let first = location.search.way()?;
    let entry = FlowEntry(location.bucket.word(first).load());
    if is_of(tables, location, packet, first, entry) {
        return Some(FoundFlow { way: first, entry });
    }
    // Several flows may share the tag.
    let mut way = 0;
    while way < WAYS {
        let entry = FlowEntry(location.bucket.word(way).load());
        if is_of(tables, location, packet, way, entry) {
            return Some(FoundFlow { way: barrier_var(u64::from(location.tag), way as u64) as usize, entry });
        }
        way += 1;
    }
    None
}

/// Returns the index of a flow's record and its entry, without reading the record. `None` if the flow is unknown, or shares
/// its tag with another one.
#[inline(always)]
pub(super) fn find_by_tag<T: Tables>(tables: &T, v6: bool, flow_bits: u64) -> Option<(u32, FlowEntry)> {
    let tag = tag_of(flow_bits);
    let main = tables.flow_layout(v6).main_bucket(flow_bits);
    let mut index = tuple_index(main, preferred(tag));
    let mut entry = FlowEntry(tables.bucket(v6, main)?.word(preferred(tag)).load());
    if entry.tag() != tag {
        let search = tables.search_flow_table(v6, flow_bits);
        index = tuple_index(search.bucket(), search.way()?);
        entry = FlowEntry(tables.bucket(v6, search.bucket())?.word(index as usize).load());
    }
    (entry.tag() == tag && !entry.is_empty() && !entry.ambiguous()).then_some((index, entry))
}

/// Returns the location of an entry that [`find_by_tag`] has found.
#[inline(always)]
pub(super) fn found_at<T: Tables>(
    tables: &T,
    v6: bool,
    index: u32,
    entry: FlowEntry,
) -> Option<(FlowLocation<'_>, FoundFlow)> {
    let (bucket, way) = (index / WAYS as u32, masked::<WAYS>(index as usize));
    let location =
        FlowLocation { bucket: tables.bucket(v6, bucket)?, search: Search::found(bucket, way), tag: entry.tag() };
    Some((location, FoundFlow { way, entry }))
}

/// Returns the index of the flow's record, and always compares the full tuple. With source NAT, a shared tag would give
/// one client the replies of another.
#[inline(always)]
pub(super) fn find_exactly<T: Tables>(tables: &T, location: &FlowLocation<'_>, packet: &Packet) -> Option<u32> {
    let FoundFlow { way, entry } = find(tables, location, packet)?;
    let index = tuple_index(location.search.bucket(), way);
    if tables.is_tuple(packet.v6, index, &packet.tuple) {
        return Some(index);
    }
    // Another flow has this tag. Once its entry is marked, the packet's flow can get an entry of its own.
    location.bucket.word(way).compare_exchange(entry.0, entry.marked_ambiguous().0);
    None
}

/// Whether this is the entry of the packet's flow.
#[inline(always)]
fn is_of<T: Tables>(tables: &T, location: &FlowLocation<'_>, packet: &Packet, way: usize, entry: FlowEntry) -> bool {
    if entry.tag() != location.tag || entry.is_empty() {
        return false;
    }
    let compare = entry.ambiguous() || packet.is_syn();
    !compare || tables.is_tuple(packet.v6, tuple_index(location.search.bucket(), way), &packet.tuple)
}

/// The way that is searched first, and used for a new entry if it is empty.
#[inline(always)]
pub fn preferred(tag: u32) -> usize {
    tag as usize & (WAYS - 1)
}

/// The index of an entry's record.
#[inline(always)]
pub fn tuple_index(bucket: u32, way: usize) -> u32 {
    bucket * WAYS as u32 + way as u32
}

/// Removes the entry of a flow that cannot keep its backend. If it stayed, it would hide the flow's new entry.
#[inline(always)]
pub fn remove(location: &FlowLocation<'_>, found: FoundFlow) {
    location.bucket.word(found.way).compare_exchange(found.entry.0, 0);
}

/// Marks the flow as closed, since its client gets a reset. Otherwise it would count as an open connection for hours.
#[inline(always)]
pub fn close<T: Tables>(tables: &T, location: &FlowLocation<'_>, found: FoundFlow, node: &LocalNode, packet: &Packet) {
    let FoundFlow { way, entry } = found;
    let closed = entry.refreshed(FlowState::Reset, entry.is_assured(), tables.timestamp());
    let is_stored = !entry.is_closed() && location.bucket.word(way).compare_exchange(entry.0, closed.0);
    if is_stored && node.emit_flow_events != 0 && closed.needs_replication(entry) {
        tables.emit_flow_event(packet.v6, tuple_index(location.search.bucket(), way), closed);
    }
}

/// Replaces the entry of a flow that this packet opens again, perhaps on another backend.
#[inline(always)]
pub(super) fn reopen<T: Tables>(
    tables: &T,
    location: &FlowLocation<'_>,
    found: FoundFlow,
    packet: &Packet,
    new: NewFlow,
) {
    let FoundFlow { way, entry: old } = found;
    let now = tables.timestamp();
    // The end of the last connection may not have reached its copies yet. Then this one must replace them.
    let has_outdated_copies = old.is_replicated() && old.idle_wrapping(now) < REPLICATION_S;
    let entry = FlowEntry::first(location.tag, new.backend, first_state(packet), old.ambiguous(), now)
        .with_deferred(new.is_deferred && !has_outdated_copies);
    if location.bucket.word(way).compare_exchange(old.0, entry.0)
        && let Some(record) = tables.shared_record(packet.v6, tuple_index(location.search.bucket(), way))
    {
        record.renew(now.now);
    }
}

/// Has an open connection copied again, as the next one of its port. Its SYN may come from a node that has seen the end of
/// the last one, and has removed its copy.
#[inline(always)]
pub(super) fn renew<T: Tables>(
    tables: &T,
    location: &FlowLocation<'_>,
    found: FoundFlow,
    node: &LocalNode,
    packet: &Packet,
) {
    if !found.entry.is_replicated() || node.emit_flow_events == 0 {
        return;
    }
    let index = location.index_of(found);
    if let Some(record) = tables.shared_record(packet.v6, index) {
        record.renew(tables.timestamp().now);
        tables.emit_flow_event(packet.v6, index, found.entry);
    }
}

impl FoundFlow {
    /// Whether the packet reopens a closed flow. The flow may then get another backend.
    #[inline(always)]
    pub fn is_reopened_by(&self, packet: &Packet) -> bool {
        packet.is_syn() && matches!(self.entry.state(), FlowState::Closing)
    }

    /// Whether the flow is on `backend` and has only begun: with this packet, or with an identical one.
    #[inline(always)]
    pub fn is_new_flow(&self, packet: &Packet, backend: u16) -> bool {
        let is_new = match packet.tuple.protocol {
            protocol::TCP => matches!(self.entry.state(), FlowState::SynSent),
            _ => !self.entry.is_assured(),
        };
        is_new && self.entry.backend() == backend
    }
}

/// Moves a new flow to another backend. Returns whether it succeeded. New flows are not replicated yet, so no event is
/// sent.
#[inline(always)]
pub fn reassign_flow(location: &FlowLocation<'_>, found: FoundFlow, backend: u16) -> bool {
    location.bucket.word(found.way).compare_exchange(found.entry.0, found.entry.with_backend(backend).0)
}

/// Refreshes the entry of a known flow, and tells the agent what its copies must learn.
#[inline(always)]
pub fn refresh_entry<T: Tables>(
    tables: &T,
    location: &FlowLocation<'_>,
    found: FoundFlow,
    node: &LocalNode,
    packet: &Packet,
) {
    let FoundFlow { way, entry } = found;
    let is_crowded = entry.needs_minimum_age() && location.bucket.is_half_assured();
    let new_entry = next_entry(entry, packet, tables.timestamp(), is_crowded);
    if new_entry.0 == entry.0 {
        return;
    }
    let word = location.bucket.word(way);
    let mut before = entry;
    let mut after = new_entry;
    let mut is_stored = word.compare_exchange(entry.0, new_entry.0);
    if !is_stored {
        // Another CPU has just changed the entry for the same flow. This packet's change is applied on top, since the
        // end of a connection must not be lost.
        before = FlowEntry(word.load());
        after = next_entry(before, packet, tables.timestamp(), is_crowded);
        is_stored = before.tag() == location.tag && !before.is_empty() && word.compare_exchange(before.0, after.0);
    }
    if node.emit_flow_events == 0 || !is_stored {
        return;
    }
    if after.needs_replication(before) || after.ends_long_pause(before, &node.idle) {
        tables.emit_flow_event(packet.v6, tuple_index(location.search.bucket(), way), after);
    } else if after.is_assured() && !before.is_assured() {
        tables.defer_flow(packet.v6, tuple_index(location.search.bucket(), way));
    }
}

/// Returns the entry after this packet. If the bucket `is_crowded`, an unassured entry stays unassured.
#[inline(always)]
fn next_entry(entry: FlowEntry, packet: &Packet, now: Timestamp, is_crowded: bool) -> FlowEntry {
    // A SYN may be forged, and says nothing about the flow. It must not hide how long the flow has been idle.
    if packet.is_syn() || matches!(packet.kind, PacketKind::Error | PacketKind::LaterFragment) {
        return entry;
    }
    let state = match packet.tuple.protocol {
        protocol::TCP if packet.tcp_flags & tcp::RST != 0 && entry.is_assured() => FlowState::Reset,
        protocol::TCP if entry.state_bits() == FlowState::Closing as u8 => FlowState::Closing,
        protocol::TCP if packet.tcp_flags & (tcp::FIN | tcp::RST) != 0 => FlowState::Closing,
        protocol::TCP => FlowState::Established,
        protocol::UDP => FlowState::UdpStream,
        _ => FlowState::Other,
    };
    if entry.is_assured() {
        // A connection that still has packets in a later second than its FIN is half-closed, and may last.
        let is_half_closed = entry.is_closed() && !entry.has_stamp_of(now);
        return entry.refreshed(state, true, now).with_deferred(entry.is_deferred() && !is_half_closed);
    }
    // The end of a handshake assures the flow at once, since the client may send nothing more for hours. The handshake
    // may also be forged, so the flow gets a state that is evicted before established ones.
    let ends_handshake = entry.state_bits() == FlowState::SynSent as u8 && matches!(state, FlowState::Established);
    if ends_handshake {
        return entry.refreshed(FlowState::HANDSHAKE_ONLY, true, now);
    }
    let becomes_assured = !is_crowded && entry.can_assure(now);
    if becomes_assured
        || state as u8 != entry.state_bits() && (entry.may_change_state() || matches!(state, FlowState::Closing))
    {
        entry.refreshed(state, becomes_assured, now)
    } else {
        entry
    }
}

/// Returns the state of a flow after its first packet.
#[inline(always)]
pub(super) fn first_state(packet: &Packet) -> FlowState {
    match packet.tuple.protocol {
        protocol::TCP if packet.is_syn() => FlowState::SynSent,
        protocol::TCP if packet.tcp_flags & (tcp::FIN | tcp::RST) != 0 => FlowState::Closing,
        protocol::TCP => FlowState::Midstream,
        protocol::UDP => FlowState::UdpNew,
        _ => FlowState::Other,
    }
}

/// Whether [`insert`] will succeed, unless another CPU is faster.
#[inline(always)]
pub(super) fn has_room<T: Tables>(tables: &T, node: &LocalNode, service: u16, location: &FlowLocation<'_>) -> bool {
    let rate = node.flow_inserts_per_s;
    let allows = |word| admission::after_event(word, rate, admission::clock_of(service, tables.now())).is_some();
    !location.is_full() && (rate == 0 || tables.rate_limit(service, RateLimit::Inserts).is_none_or(allows))
}

/// Inserts a flow, if its bucket has room and the rate limit allows it. Returns whether it did.
/// `yields_to` returns whether the entry at an index must not be evicted.
#[inline(always)]
pub(super) fn insert<T: Tables>(
    tables: &T,
    node: &LocalNode,
    location: &FlowLocation<'_>,
    packet: &Packet,
    service: &Service,
    NewFlow { backend, is_deferred }: NewFlow,
    yields_to: impl Fn(u32) -> bool,
) -> bool {
    if backend == 0 || matches!(packet.kind, PacketKind::Error | PacketKind::LaterFragment) {
        return false;
    }
    if !is_within_insert_limit(tables, node, service.id) {
        tables.count(Reason::FlowInsertLimit);
        return false;
    }
    let Some((way, old, ambiguous)) = find_free_way(tables, packet.v6, service, location, yields_to) else {
        tables.count(Reason::FlowBucketFull);
        return false;
    };
    let now = tables.timestamp();
    let entry = FlowEntry::first(location.tag, backend, first_state(packet), ambiguous, now).with_deferred(is_deferred);
    if !location.bucket.word(way).compare_exchange(old.0, entry.0) {
        // Another CPU took the way first. The flow's next packet tries again.
        return false;
    }
    tables.store_record(packet.v6, tuple_index(location.search.bucket(), way), &first_record(packet, service.id, now));
    tables.count(if old.is_empty() { Reason::FlowInserted } else { Reason::FlowEvicted });
    true
}

#[inline(always)]
fn first_record(packet: &Packet, service: u16, now: Timestamp) -> FlowRecord {
    let is_guess = packet.tuple.protocol == protocol::TCP && !packet.is_syn();
    FlowRecord {
        tuple: packet.tuple,
        service,
        since: now.now,
        serial: Serial::first(now, is_guess),
        binding: Binding::NONE,
    }
}

/// Forces an entry for a flow that [`insert`] had no room for. Otherwise a SYN flood would keep new connections on a
/// failed backend.
///
/// It takes an empty way, or else evicts the service's own oldest SYN or the oldest handshake without a request,
/// however young. `None` if the bucket has none of these.
#[inline(always)]
pub fn replace_handshake<T: Tables>(tables: &T, context: &PacketContext, backend: u16) -> Option<()> {
    let location = locate(tables, &context.packet, context.hash).ok()?;
    if location.search.way().is_some() {
        return None;
    }
    let now = tables.timestamp();
    // Priority, idle time and way of the best candidate are one number, so that one comparison is enough.
    let mut best = 0;
    let mut way = 0;
    while way < WAYS {
        let is_own = tables.record(context.packet.v6, tuple_index(location.search.bucket(), way))?.service
            == context.service_id();
        let entry = FlowEntry(location.bucket.word(way).load());
        let priority =
            if is_replaceable(entry, is_own) { entry.eviction_priority() + u64::from(entry.is_empty()) } else { 0 };
        let candidate = priority << 16 | entry.idle_wrapping(now) << 3 | way as u64;
        best = barrier_var(u64::from(location.tag), if candidate > best { candidate } else { best });
        way = barrier_index(way + 1);
    }
    let way = best as usize & (WAYS - 1);
    let old = FlowEntry(location.bucket.word(way).load());
    let is_own =
        tables.record(context.packet.v6, tuple_index(location.search.bucket(), way))?.service == context.service_id();
    if !is_replaceable(old, is_own) || !is_within_insert_limit(tables, tables.node()?, context.service_id()) {
        return None;
    }
    // The clock is read again each time, since the stack has no room to keep its value.
    let entry = FlowEntry::first(location.tag, backend, first_state(&context.packet), false, tables.timestamp());
    let service = context.service.as_ref()?.id;
    if !location.bucket.word(way).compare_exchange(old.0, entry.0) {
        return None;
    }
    let packet = &context.packet;
    tables.store_record(
        packet.v6,
        tuple_index(location.search.bucket(), way),
        &first_record(packet, service, tables.timestamp()),
    );
    tables.count(Reason::FlowEvicted);
    Some(())
}

/// Whether [`replace_handshake`] may take an entry. `is_own`: it belongs to the service of the new flow.
#[inline(always)]
fn is_replaceable(entry: FlowEntry, is_own: bool) -> bool {
    entry.is_empty() || entry.is_handshake_only() || is_own && !entry.is_assured()
}

#[inline(always)]
fn is_within_insert_limit<T: Tables>(tables: &T, node: &LocalNode, service: u16) -> bool {
    admission::is_within_limit(tables, service, RateLimit::Inserts, node.flow_inserts_per_s)
}

/// Finds the way for a new entry: an empty one, else one to evict. Also returns whether the bucket already has an entry
/// with the same tag.
#[inline(always)]
fn find_free_way<T: Tables>(
    tables: &T,
    v6: bool,
    service: &Service,
    location: &FlowLocation<'_>,
    yields_to: impl Fn(u32) -> bool,
) -> Option<(usize, FlowEntry, bool)> {
    let first = preferred(location.tag);
    if FlowEntry(location.bucket.word(first).load()).is_empty() && location.search.way().is_none() {
        return Some((first, FlowEntry(0), false));
    }
    // Nearly all buckets have an empty way. This is its number plus 1; 0: none.
    let mut empty = 0;
    let mut ambiguous = 0;
    let mut way = 0;
    while way < WAYS {
        let word = location.bucket.word(way);
        let entry = FlowEntry(word.load());
        if entry.is_empty() {
            empty = way as u64 + 1;
        } else if entry.tag() == location.tag {
            ambiguous = 1;
            word.compare_exchange(entry.0, entry.marked_ambiguous().0);
        }
        empty = barrier_var(u64::from(location.tag), empty);
        ambiguous = barrier_var(u64::from(location.tag), ambiguous);
        way += 1;
    }
    if empty != 0 {
        return Some(((empty - 1) as usize & (WAYS - 1), FlowEntry(0), ambiguous != 0));
    }
    let (way, entry) = tables.choose_victim(v6, location.search.bucket(), service.id).confirm(location.bucket)?;
    (!yields_to(tuple_index(location.search.bucket(), way))).then_some((way, entry, ambiguous != 0))
}
