//! Allocates source ports on this node's addresses.
//!
//! Ports are used round-robin, so that each stays unused as long as possible. If the next port is busy, the search
//! tries random ones, and then the [reserve](PortRange::reserve), of which each client may use only a small part. So
//! when ports run out, the heaviest clients are rejected first, and the others are still served.
//!
//! The tries alternate between the service's own [share](crate::tables::snat::PortShare) and the ports of all services.

use crate::flow_hash::{FlowHash, hash_by};
use crate::packet::{Address, Tuple, protocol};
use crate::pipeline::context::PacketContext;
use crate::pipeline::snat_context::{Availability, PortSearch};
use crate::pipeline::subprograms::Subprograms;
use crate::reason::{Reason, StageResult};
use crate::tables::flow::FlowState;
use crate::tables::snat::{Claim, ClaimState, Phase, PortRange, REST_S};
use crate::tables::{LocalNode, Tables};
use crate::verifier::barrier_ref;

/// Common ports that are tried. If 80 % are busy, one flow in 1,300 finds none.
const COMMON_TRIES: u32 = 32;

/// Ports that are tried in all, with those of the reserve.
pub const TRIES: u32 = COMMON_TRIES + 24;

/// The first tries look for a free port. After them a recently closed one is enough, since each try costs a cache miss.
const TRIES_FOR_FREE: u32 = 4;

/// A client's network, /24 or /48, may use a quarter of the reserve. Each of its addresses may use a quarter of that.
const SHARE_DIVISOR: u32 = 4;

/// A handshake that has not ended after this many seconds is probably forged.
const HANDSHAKE_S: u64 = 2;

/// 2^32 divided by the golden ratio. Its multiples spread consecutive numbers evenly (Fibonacci hashing).
pub(super) const GOLDEN_RATIO: u32 = 0x9e37_79b9;

/// Claims a port for the packet's flow, in this phase. Returns the port, and writes its index in the port table to the
/// context. `None`: all ports that were tried are busy.
///
/// # Errors
/// [`Reason::SnatContention`] if another CPU takes the port first.
#[inline(always)]
pub(super) fn allocate<T: Subprograms>(
    tables: &T,
    node: &LocalNode,
    context: &mut PacketContext,
    phase: Phase,
) -> StageResult<Option<u16>> {
    context.snat.update.phase = phase;
    start_search(tables, node, barrier_ref(context)).ok_or(Reason::TablesMissing)?;
    tables.search_ports(context);
    if barrier_ref(context).snat.search.best == Availability::Busy {
        return Ok(None);
    }
    take_best_port(tables, node, context).ok_or(Reason::SnatContention)?;
    Ok(Some(context.snat.search.best_port))
}

#[inline(always)]
fn start_search<T: Tables>(tables: &T, node: &LocalNode, context: &mut PacketContext) -> Option<()> {
    select_client(tables, node, context);
    let context = barrier_ref(context);
    let packet = &context.packet;
    let search = &mut context.snat.search;
    let incarnation = tables.heartbeat_config()?.incarnation;
    let is_booting = PortRange::is_booting(tables.local_status()?, &node.idle, packet.tuple.protocol, tables.now());
    search.range = if is_booting { PortRange::boot(incarnation) } else { PortRange::MAIN };

    // Backends may still have the connections that this node has lost with its maps. So new maps start elsewhere.
    let cursor = tables.port_claims(search.places.cursor())?.claims[0].advance_cursor();
    search.position = cursor.wrapping_add(incarnation.wrapping_mul(GOLDEN_RATIO));
    search.stride = context.snat.fingerprint as u32 | 1;
    Some(())
}

/// Starts a search among the ports that the packet's service and client may use.
#[inline(always)]
pub(super) fn select_client<T: Tables>(tables: &T, node: &LocalNode, context: &mut PacketContext) {
    context.snat.search.share = tables.port_share(context.service_id());
    let context = barrier_ref(context);
    let packet = &context.packet;
    let search = &mut context.snat.search;
    search.best = Availability::Busy;
    search.tries = 0;

    let [first, second, ..] = packet.tuple.src.words;
    let network = if packet.v6 {
        [first, second & 0xffff_0000_u32.to_be(), 0, 0]
    } else {
        [first & 0xffff_ff00_u32.to_be(), 0, 0, 0]
    };
    let hash = |src: Address| {
        FlowHash::of_parts(&node.hash_key, &Tuple { src, sport: 0, ..packet.tuple }, true, hash_by::CLIENT_PORT)
    };
    search.network = hash(Address { words: network }).position_bits();
    search.client = hash(packet.tuple.src).flow_bits();
}

impl PortSearch {
    /// Selects the next port. Common ports come from the first `blocks` blocks of the range.
    #[inline(always)]
    pub(super) fn advance(&mut self, blocks: u32) {
        self.port = if self.tries < COMMON_TRIES { self.common_port(blocks) } else { self.reserve_port() };
        self.position = self.position.wrapping_add(self.stride);
        self.tries += 1;
    }

    #[inline(always)]
    fn common_port(&self, blocks: u32) -> u16 {
        let share = if self.tries.is_multiple_of(2) { self.share } else { self.share.of_all_services() };
        (self.range.first + share.offset(self.position, blocks)) as u16
    }

    /// Returns a port of the client's part of the reserve.
    #[inline(always)]
    fn reserve_port(&self) -> u16 {
        let PortRange { first, common, reserve } = self.range;
        let in_network = select_in_share(self.client, self.position, reserve / SHARE_DIVISOR);
        (first + common + select_in_share(self.network, in_network, reserve)) as u16
    }
}

/// Maps any `position` to one of the numbers below `size`, a power of two. Each `hash` reaches its own share of them.
#[inline(always)]
fn select_in_share(hash: u64, position: u32, size: u32) -> u32 {
    let in_share = position & (size / SHARE_DIVISOR).wrapping_sub(1);
    (hash as u32).wrapping_add(in_share.wrapping_mul((hash >> 32) as u32 | 1)) & size.wrapping_sub(1)
}

/// Tries one port. Returns whether the search continues.
#[inline(always)]
pub fn try_next_port<T: Tables>(tables: &T, context: &mut PacketContext) -> bool {
    let search = &mut context.snat.search;
    search.advance(search.range.blocks());

    let availability = availability_of_port(tables, barrier_ref(context)).unwrap_or(Availability::Busy);
    let search = &mut context.snat.search;
    if availability > search.best {
        search.best = availability;
        search.best_port = search.port;
    }
    let enough = if search.tries < TRIES_FOR_FREE { Availability::Free } else { Availability::Resting };
    search.best < enough && search.tries < TRIES
}

#[inline(always)]
fn availability_of_port<T: Tables>(tables: &T, context: &PacketContext) -> Option<Availability> {
    let node = tables.node()?;
    let search = &context.snat.search;
    match tables.port_claims(search.places.of(search.port))?.of(node.id) {
        Some(claim) => availability(tables, node, context, claim, claim.state()),
        None => Some(Availability::Free),
    }
}

#[inline(always)]
fn availability<T: Tables>(
    tables: &T,
    node: &LocalNode,
    context: &PacketContext,
    claim: &Claim,
    state: ClaimState,
) -> Option<Availability> {
    let now_s = tables.timestamp().seconds;
    let phase = state.phase();
    Some(if state.is_held(now_s) || state.is_reserved(tables.local_status()?, now_s) {
        Availability::Busy
    } else if state.remaining_s(now_s) == 0 {
        Availability::Free
    } else if phase.is_handshake() {
        // The backend has sent no data yet. If these were kept, a SYN flood would use up the ports.
        let is_old = state.is_older_than(HANDSHAKE_S, node.idle[FlowState::SynSent as usize].into(), now_s);
        if is_old { Availability::Abandoned } else { Availability::Doubtful }
    } else if phase == Phase::TIME_WAIT && !context.snat.segment.ends_time_wait(claim.numbers()) {
        Availability::Doubtful
    } else {
        Availability::Resting
    })
}

/// Takes the best port from its flow, if it has one. `None` if another CPU is faster.
#[inline(always)]
fn take_best_port<T: Tables>(tables: &T, node: &LocalNode, context: &mut PacketContext) -> Option<()> {
    context.snat.place = context.snat.search.places.of(context.snat.search.best_port);
    context.snat.member = node.id;
    let context = barrier_ref(context);
    let claim = tables.port_claims(context.snat.place)?.for_member(node.id, node)?;
    let old = claim.state();
    let best = context.snat.search.best;
    // The claim may have changed since the search, or a peer's replica may have taken an unused one.
    let is_still_best = if old.member() == node.id {
        availability(tables, node, context, claim, old)? >= best
    } else {
        node.snat_sources.of(old.member()).is_none()
    };
    if !is_still_best {
        return None;
    }
    if best != Availability::Free {
        tables.count(Reason::SnatPortReused);
    }

    let now_s = tables.timestamp().seconds;
    let is_tcp = context.packet.tuple.protocol == protocol::TCP;
    let phase = context.snat.update.phase;
    let timeout = if is_tcp { node.idle[FlowState::SynSent as usize] } else { node.idle[FlowState::UdpNew as usize] };
    let timeout_s = if phase.is_finished() { REST_S } else { timeout.into() };
    let new = ClaimState::new(node.id, now_s).with_flow(context.packet.v6, context.snat.flow_index);
    claim.take(old, new.with_phase(phase).held_for(timeout_s, now_s), context.snat.fingerprint).then_some(())
}
