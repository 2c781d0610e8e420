//! Path: selects the first path of the backend that is alive. If none is, it selects the fallback path: the one
//! that fails the fewest checks. The backend stays the same.
//!
//! Also decides which packets count as new connections.

use super::context::PacketContext;
use super::subprograms::Subprograms;
use crate::abi::PATHS;
use crate::packet::{Packet, PacketKind, protocol};
use crate::reason::{Reason, StageResult};
use crate::tables::path::alive;
use crate::tables::{Backend, BackendState, Path, Service, Tables};

/// A selected path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SelectedPath {
    /// The id for [`Tables::path`].
    pub path: u16,
    /// Its index among the backend's paths; 0 is the preferred one.
    pub rank: u8,
    /// Whether its alive bit is set.
    pub alive: bool,
}

/// Selects the path to a backend.
///
/// # Errors
/// [`Reason::NoPath`] if the backend has no path.
#[inline(always)]
pub fn choose<T: Subprograms>(tables: &T, backend: &Backend) -> StageResult<SelectedPath> {
    if let Some(choice) = first_alive(tables, backend) {
        return Ok(choice);
    }
    if backend.paths[0] == 0 {
        return Err(Reason::NoPath);
    }
    let paths = pack_paths(backend);
    let rank = tables.fallback_path(paths);
    Ok(SelectedPath { path: path_at_rank(paths, rank.into()), rank, alive: false })
}

/// Where the fast path sends a packet.
#[derive(Clone, Copy)]
pub(super) struct Target<'a> {
    pub(super) path: &'a Path,
    /// The backend's id; 0: the path leads to another node.
    pub(super) backend: u16,
    /// As [`SelectedPath::rank`].
    pub(super) rank: u8,
}

/// Selects a live path to an active backend. `allows_pool` is asked if the backend is not in the
/// service's pool.
#[inline(always)]
pub(super) fn select_target<'a, T: Tables>(
    tables: &'a T,
    service: &Service,
    id: u16,
    allows_pool: impl Fn(u16) -> bool,
) -> Option<Target<'a>> {
    let backend = tables.backend(id)?;
    if id == 0
        || backend.pool != service.pool && !allows_pool(backend.pool)
        || backend.may_be_closed_for(service)
        || backend.state != BackendState::Active as u32
    {
        return None;
    }
    // Read again, so that the paths take no registers during the checks.
    let choice = first_alive(tables, &tables.backend(id)?)?;
    Some(Target { path: tables.path(choice.path)?, backend: id, rank: choice.rank })
}

/// Returns the first path that is alive.
#[inline(always)]
pub fn first_alive<T: Tables>(tables: &T, backend: &Backend) -> Option<SelectedPath> {
    let mut rank = 0;
    while rank < PATHS {
        let path = backend.paths[rank];
        if path != 0 && tables.path_alive(path) == alive::ON {
            return Some(SelectedPath { path, rank: rank as u8, alive: true });
        }
        rank += 1;
    }
    None
}

/// Packs a backend's paths into one word, the first in the lowest bits.
#[inline(always)]
fn pack_paths(backend: &Backend) -> u64 {
    let [first, second, third] = backend.paths;
    first as u64 | (second as u64) << 16 | (third as u64) << 32
}

#[inline(always)]
fn path_at_rank(paths: u64, rank: u32) -> u16 {
    paths.wrapping_shr(rank * u16::BITS) as u16
}

/// Returns the rank of the fallback path, if none of these paths is alive.
#[inline(always)]
pub fn fallback_path<T: Tables>(tables: &T, paths: u64) -> u8 {
    let mut rank = 0;
    while rank < PATHS {
        let path = path_at_rank(paths, rank as u32);
        // A path that fails only a probe may still carry the backend's remaining flows, while an earlier one is dead.
        if path != 0 && !matches!(tables.path_alive(path), alive::UNPLUGGED | alive::BYPASSED) {
            return rank as u8;
        }
        rank += 1;
    }
    0
}

/// Whether the packet counts as a new connection: a SYN, or the first packet of a [counted flow](counts_flows). Only
/// the node that sends it to the backend counts it, so a forwarded packet counts once.
///
/// A repeated SYN counts again, since a stateless service cannot tell it from the first one.
#[inline(always)]
pub fn opens_connection(service: &Service, context: &PacketContext) -> bool {
    let packet = &context.packet;
    matches!(packet.kind, PacketKind::Unfragmented | PacketKind::FirstFragment)
        && (packet.is_syn() || context.has_new_entry && counts_flows(service, packet))
}

/// Whether a new flow entry counts as a connection. A stateless service has entries for only some of its flows.
#[inline(always)]
pub fn counts_flows(service: &Service, packet: &Packet) -> bool {
    packet.tuple.protocol != protocol::TCP && service.is_stateful()
}
