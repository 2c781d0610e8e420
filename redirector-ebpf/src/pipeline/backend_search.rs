//! Searches a pool for a new flow's backend: for a [scheduler](super::schedule), or after a backend has refused a SYN.
//!
//! A pool's backends form a circular list. The search walks it, starting at the backend that the hash has chosen.
//! Candidates are the backends that get new flows and are not full. Among them it prefers:
//!
//! 1. one that stays below its limit when its pending handshakes end;
//! 2. for `least-connections`, one that does not [fail fast](BackendLoad), and then the least load for its weight;
//! 3. the one whose turn is next.

use super::context::PacketContext;
use super::path;
use super::subprograms::Subprograms;
use crate::tables::load::BackendLoad;
use crate::tables::service::option;
use crate::tables::{Backend, BackendState, Tables};
use crate::verifier::barrier_ref;

/// A search that has a candidate ends after this many backends.
const STEPS_WITH_CANDIDATE: u32 = 256;
/// Any search ends after this many backends. While the agent changes the list, it may not lead back to its start.
pub const STEPS_MAX: u32 = 4096;

/// Penalties in a rank, above any connection count: the backend is about to be full, or it fails fast.
const CROWDED: u64 = 1 << 63;
const IN_DEBT: u64 = 1 << 62;

/// Returns the best backend in the pool of `first`, and records its turn. The context names the service and the
/// excluded backends.
#[inline(always)]
pub(super) fn choose<T: Subprograms>(tables: &T, context: &mut PacketContext, first: u16) -> Option<u16> {
    let search = &mut context.schedule;
    search.pool = tables.backend(first)?.pool;
    search.first = first;
    search.current = first;
    search.steps = 0;
    search.best = 0;
    search.total_weight = 0;
    tables.search_backends(context);

    let search = &context.schedule;
    if search.best == 0 {
        return None;
    }
    let weight = tables.backend(search.best)?.effective_weight();
    tables.backend_load(search.best)?.take_turn(tables.pool_clocks(search.pool)?, weight, search.total_weight)?;
    Some(search.best)
}

/// Returns a backend of the service's own pool, if the last search was in its canary's pool.
#[inline(always)]
pub(super) fn in_own_pool<T: Tables>(tables: &T, context: &PacketContext) -> Option<u16> {
    let search = &context.schedule;
    let pool = tables.pool(search.service.pool).filter(|_| search.pool != search.service.pool)?;
    Some(tables.maglev_entry(pool.table.into(), context.hash.maglev_index(pool.maglev_entries))?.backend())
}

/// Evaluates the current backend, and steps to the next one. Returns whether the search continues.
#[inline(always)]
pub fn try_next_backend<T: Tables>(tables: &T, context: &mut PacketContext) -> bool {
    if gets_new_flows(tables, context) == Some(true) && rank_current(tables, barrier_ref(context)).is_some() {
        let search = &mut barrier_ref(context).schedule;
        if search.best == 0 || search.rank.is_below(&search.best_rank) {
            search.best = search.current;
            search.best_rank = search.rank;
        }
    }
    let search = &mut barrier_ref(context).schedule;
    let Some(backend) = tables.backend(search.current) else { return false };
    search.current = backend.next;
    search.steps += 1;
    let limit = if search.best == 0 { STEPS_MAX } else { STEPS_WITH_CANDIDATE };
    backend.pool == search.pool && backend.next != search.first && search.steps < limit
}

/// Whether the current backend gets new flows of the service.
#[inline(always)]
fn gets_new_flows<T: Tables>(tables: &T, context: &PacketContext) -> Option<bool> {
    let search = &context.schedule;
    let id = search.current;
    let is_excluded = |position: u32| (search.excluded >> (position * u16::BITS)) as u16 == id;
    if is_excluded(0) || is_excluded(1) || is_excluded(2) {
        return None;
    }
    let backend = tables.backend(id)?;
    Some(
        backend.pool == search.pool
            && backend.state == BackendState::Active as u32
            && backend.effective_weight() != 0
            && !backend.is_closed_for(id, &search.service, tables)
            && (path::first_alive(tables, &backend).is_some() || tables.pool(search.pool)?.is_panic_mode != 0),
    )
}

/// Writes the rank of the current backend to the context. `None` if it is full.
#[inline(always)]
fn rank_current<T: Tables>(tables: &T, context: &mut PacketContext) -> Option<()> {
    let search = &mut context.schedule;
    let backend = tables.backend(search.current)?;
    let load = tables.backend_load(search.current)?;
    let clocks = tables.pool_clocks(search.pool)?;
    let has_limit = !search.service.has(option::PER_DATAGRAM);
    if has_limit && backend.is_full_with(load.open()) {
        search.has_full_backend = true;
        return None;
    }
    search.total_weight += backend.effective_weight();
    search.rank.turn = load.wait(clocks) << u16::BITS | u64::from(search.current);
    search.rank.load = if has_limit && is_crowded(tables, &backend, load) { CROWDED } else { 0 };

    let search = &mut barrier_ref(context).schedule;
    if search.service.has(option::LEAST_CONNECTIONS) {
        search.rank.load |= (connections(tables, load) << 32).checked_div(backend.effective_weight())?;
        if load.is_in_debt(clocks) {
            search.rank.load |= IN_DEBT;
        }
    }
    Some(())
}

/// Whether a backend is full, or will be when its handshakes end.
#[inline(always)]
pub(super) fn is_crowded<T: Tables>(tables: &T, backend: &Backend, load: &BackendLoad) -> bool {
    backend.is_full_with(connections(tables, load))
}

#[inline(always)]
fn connections<T: Tables>(tables: &T, load: &BackendLoad) -> u64 {
    load.open() + load.handshakes(tables.timestamp().seconds)
}
