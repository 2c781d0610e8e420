//! Selects the idle connections of [scheduled](redirector_ebpf::pipeline::schedule) services whose clients get a
//! [tickle ACK](super::inquiry).
//!
//! Without source NAT, a node does not see a backend's RST, and the client sends nothing after it. The dead connection
//! would count against the backend's `max_connections` for hours.

use std::collections::BTreeMap;

use redirector_ebpf::tables::flow::{FlowEntry, FlowState};
use redirector_ebpf::tables::path::kind;
use redirector_policy::backend::catalog::Catalog;
use redirector_tables::desired::ids::Registry;

use super::FlowTables;
use super::inquiry::Doubt;

/// The idle time after which a client is tickled, in seconds.
const IDLE_S: u64 = 300;
/// The same for a backend that has reached three quarters of its `max_connections`.
const NEARLY_FULL_IDLE_S: u64 = 2;

/// The idle seconds before a tickle, for each backend of a scheduled service.
pub(super) struct IdleConnections(BTreeMap<u16, u64>);

impl IdleConnections {
    pub(super) fn new(catalog: &Catalog, registry: &Registry, flows: &FlowTables) -> Self {
        let scheduled = catalog.services.values().filter(|service| service.is_scheduled && service.is_tcp);
        let pools = scheduled.flat_map(|service| {
            let backup = catalog.pools.get(&service.pool).and_then(|pool| pool.backup);
            [Some(service.pool), backup, service.canary.map(|canary| canary.pool)]
        });

        let backends = pools.flatten().flat_map(|pool| catalog.backends_of(pool));
        Self(backends.filter_map(|(id, _)| idle_time(id.0, registry, flows)).collect())
    }

    /// Returns a doubt if an entry is an open TCP connection that has been idle for that long. `now` is in monotonic
    /// nanoseconds.
    pub(super) fn doubt(&self, entry: FlowEntry, now: u64) -> Option<Doubt> {
        let interval_s = *self.0.get(&entry.backend())?;
        let is_open = entry.is_open() && matches!(entry.state(), FlowState::Established | FlowState::Midstream);
        (is_open && entry.idle_s(now) >= interval_s).then_some(Doubt::Counted { interval_s })
    }
}

/// Returns when the clients of a backend are tickled. `None` with source NAT, where XDP sees the backend's resets.
fn idle_time(id: u16, registry: &Registry, flows: &FlowTables) -> Option<(u16, u64)> {
    let backend = registry.backends.get(&id)?;
    let is_nearly_full = backend.is_full_with(flows.open_connections(id) * 4 / 3);
    let sees_resets = registry.paths.get(&backend.paths[0])?.kind == kind::SNAT;
    (!sees_resets).then_some((id, if is_nearly_full { NEARLY_FULL_IDLE_S } else { IDLE_S }))
}
