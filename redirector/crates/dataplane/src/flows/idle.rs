//! Selects the idle connections whose clients get a tickle ACK.
//!
//! Without source NAT, a node does not see a backend's reset, and the client sends nothing after it. The connection would count
//! for hours, and fill its backend. But that client responds to an ACK with a reset, which closes the flow.

use std::collections::BTreeMap;
use std::ops::Range;

use redirector_ebpf::tables::flow::{FlowEntry, FlowState};
use redirector_ebpf::tables::path::kind;
use redirector_policy::backend::catalog::Catalog;
use redirector_tables::desired::ids::Registry;

use super::FlowTables;

/// A scan selects at most this many connections, which take about a second to tickle.
pub(super) const TICKLES_MAX: usize = 1 << 16;
/// The idle times at which a client is tickled, in seconds. Two or three scans fall into them.
const IDLE_S: Range<u64> = 300..315;
/// The idle times for a backend that has reached three quarters of its `max_connections`.
const NEARLY_FULL_IDLE_S: Range<u64> = 2..u64::MAX;

/// The idle times for each backend of a scheduled service.
pub(super) struct IdleConnections(BTreeMap<u16, Range<u64>>);

impl IdleConnections {
    pub(super) fn new(catalog: &Catalog, registry: &Registry, flows: &FlowTables) -> Self {
        let scheduled = catalog.services.values().filter(|service| service.is_scheduled && service.is_tcp);
        let pools = scheduled.flat_map(|service| {
            let backup = catalog.pools.get(&service.pool).and_then(|pool| pool.backup);
            [Some(service.pool), backup, service.canary.map(|canary| canary.pool)]
        });

        let backends = pools.flatten().flat_map(|pool| catalog.backends_of(pool));
        Self(backends.filter_map(|(id, _)| idle_times(id.0, registry, flows)).collect())
    }

    /// Returns whether an entry is an open TCP connection that is tickled now. `now` is in monotonic nanoseconds.
    pub(super) fn is_due(&self, entry: FlowEntry, now: u64) -> bool {
        self.0.get(&entry.backend()).is_some_and(|idle_s| idle_s.contains(&entry.idle_s(now)))
            && entry.is_open()
            && matches!(entry.state(), FlowState::Established | FlowState::Midstream)
    }
}

/// Returns when the clients of a backend are tickled. `None` with source NAT, where XDP sees the backend's resets.
fn idle_times(id: u16, registry: &Registry, flows: &FlowTables) -> Option<(u16, Range<u64>)> {
    let backend = registry.backends.get(&id)?;
    let is_nearly_full = backend.is_full_with(flows.open_connections(id) * 4 / 3);
    let sees_resets = registry.paths.get(&backend.paths[0])?.kind == kind::SNAT;
    (!sees_resets).then_some((id, if is_nearly_full { NEARLY_FULL_IDLE_S } else { IDLE_S }))
}
