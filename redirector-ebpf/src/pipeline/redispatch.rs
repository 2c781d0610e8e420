//! Redispatch, after the flow stage. A new flow whose backend is suspect gets another backend. Suspect means that no
//! path is alive, but the backend is not committed as down. The flow keeps the new backend, like any tracked flow.
//! The same holds for a backend that is closed for the flow's service.
//!
//! Only a tracked flow is redispatched, since its entry records the new backend. Any other stays with its Maglev entry,
//! on which all nodes must agree. In panic mode suspect backends keep their flows, since too few others are left.
//! Closed ones do not.

use super::context::PacketContext;
use super::{flow, maglev, path};
use crate::packet::PacketKind;
use crate::tables::service::SUBSTITUTES;
use crate::tables::{Backend, BackendState, Pool, Service, Tables};
use crate::verifier::barrier_index;

/// Number of Maglev entries that are tried, including the flow's own, which may name another backend by now. If one of
/// two backends has failed, one in 128 of its new flows finds no other. The tries are spread over the table, since
/// adjacent entries of a large table mostly name the same backend.
const TRIES: u32 = 8;

/// The new backend of a flow and the path to it. In one word, so that a BPF subprogram can return it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Redispatch(u64);

impl Redispatch {
    /// No redispatch.
    pub const NONE: Self = Self(0);

    /// Unpacks a word.
    #[inline(always)]
    pub const fn from_word(word: u64) -> Self {
        Self(word)
    }

    /// Packs it into a word.
    #[inline(always)]
    pub const fn word(self) -> u64 {
        self.0
    }

    #[inline(always)]
    fn new(backend: u16, choice: path::SelectedPath) -> Self {
        Self(u64::from(backend) | u64::from(choice.path) << 16 | u64::from(choice.rank) << 32)
    }

    /// The backend; 0: none.
    #[inline(always)]
    pub const fn backend(self) -> u16 {
        self.0 as u16
    }

    /// The path to it.
    #[inline(always)]
    pub const fn path(self) -> u16 {
        (self.0 >> 16) as u16
    }

    /// The rank of that path.
    #[inline(always)]
    pub const fn rank(self) -> u8 {
        (self.0 >> 32) as u8
    }
}

/// Finds another backend for the packet's flow.
#[inline(always)]
pub fn find_redispatch<T: Tables>(tables: &T, context: &PacketContext) -> Redispatch {
    find(tables, context).unwrap_or(Redispatch::NONE)
}

#[inline(always)]
fn find<T: Tables>(tables: &T, context: &PacketContext) -> Option<Redispatch> {
    let packet = &context.packet;
    let node = tables.node()?;
    let service = context.service?;
    let has_ports = matches!(packet.kind, PacketKind::Unfragmented | PacketKind::FirstFragment);
    if !has_ports || !context.is_new_flow || context.owner != node.id {
        return None;
    }

    let &Pool { table, is_panic_mode, maglev_entries, .. } = tables.pool(service.pool)?;
    let entry_hash = maglev::entry_hash(&service, &node.hash_key, &packet.tuple, packet.v6, context.hash);
    let first = entry_hash.maglev_index(maglev_entries);
    if is_panic_mode != 0 {
        // Without a quorum, the Maglev table still names the backends that even panic mode does not use.
        let own = tables.backend(context.backend)?;
        let is_out = own.state > BackendState::Draining as u32 || own.is_closed_for(context.backend, &service, tables);
        let id = substitute(tables, &service, first).filter(|id| is_out && *id != 0)?;
        let backend = tables.backend(id).filter(|backend| backend.paths[0] != 0)?;
        let first_path = path::SelectedPath { path: backend.paths[0], rank: 0, alive: false };
        return Some(Redispatch::new(id, path::first_alive(tables, &backend).unwrap_or(first_path)));
    }

    let mut tries = 0;
    while tries < TRIES {
        let maglev_entry = (first + tries * (maglev_entries / TRIES).max(1)).checked_rem(maglev_entries)?;
        let id = tables.maglev_entry(table.into(), maglev_entry)?.backend();
        let gets_new_flows = |backend: &Backend| {
            backend.pool == service.pool && backend.state == 0 && !backend.is_closed_for(id, &service, tables)
        };
        let is_other = |backend: &Backend| id != 0 && id != context.backend && gets_new_flows(backend);
        let other = tables.backend(id).filter(is_other);
        if let Some(choice) = other.and_then(|backend| path::first_alive(tables, &backend)) {
            return Some(Redispatch::new(id, choice));
        }
        tries = barrier_index(tries as usize + 1) as u32;
    }
    let id = substitute(tables, &service, first)?;
    Some(Redispatch::new(id, path::first_alive(tables, &tables.backend(id)?)?))
}

/// Returns the backend that the service's pool override has for a Maglev entry.
#[inline(always)]
fn substitute<T: Tables>(tables: &T, service: &Service, maglev_entry: u32) -> Option<u16> {
    let pool_override = tables.pool_override(service.id).filter(|_| service.has_override())?;
    Some(pool_override.substitutes[maglev_entry as usize % SUBSTITUTES])
}

/// Moves the packet's flow to this backend. Returns whether it succeeded. It fails for flows that have no entry or are
/// not new.
#[inline(always)]
pub fn reassign_flow<T: Tables>(tables: &T, context: &PacketContext, backend: u16) -> bool {
    let packet = &context.packet;
    let Ok(location) = flow::locate(tables, packet, context.hash) else { return false };
    match flow::find(tables, &location, packet) {
        Some(found) if found.is_new_flow(packet, context.backend) => flow::reassign_flow(&location, found, backend),
        _ => false,
    }
}
