//! The result of the agent's scan of the flow tables, which expires flows and shows how far drains and migrations are.

use std::collections::{BTreeMap, BTreeSet};

use redirector_ebpf::tables::Pool;
use redirector_policy::backend::catalog::ServiceId;
use redirector_policy::backend::drain::DrainScan;
use redirector_policy::maglev::idle_entries::ScannedEntry;

use crate::flows::{Flow, FlowCounts, Reset};

/// What a scan has found.
#[derive(Clone, Debug, Default)]
pub struct ScanResult {
    /// Number of deleted flows.
    pub deleted: usize,
    /// Counts of the flows that remain.
    pub kept: FlowCounts,
    /// Whether flows may be missing, since the table was full or flooded.
    pub is_incomplete: bool,
    /// Backends that neither the configuration nor a flow nor a migrating Maglev entry uses. Their ids can be released.
    pub unused: BTreeSet<u16>,
    /// Migrating pools, by id. Those that changed less than their minimum migration time ago are left out.
    pub migrating: BTreeMap<u16, MigratingPool>,
    /// The services with a pool override whose flows are all where their configured pool puts them.
    pub in_place: BTreeSet<ServiceId>,
    /// The flows of draining backends.
    pub drains: DrainScan,
    /// The connections with source NAT that the scan has ended.
    pub resets: Vec<Reset>,
    /// Idle connections whose clients get a *tickle*: a TCP segment whose response shows whether they still exist.
    pub idle: Vec<Flow>,
    /// Those of them that may be in TIME_WAIT at both ends. Their backends must leave that state first.
    pub time_wait: Vec<Flow>,
    /// Connections with source NAT whose backend may have given up on the client. Both ends get a tickle.
    pub unanswered: Vec<Flow>,
}

/// A migrating pool, as it was at the start of the scan.
#[derive(Clone, Debug)]
pub struct MigratingPool {
    /// The pool's map entry, by which a later change is detected.
    pub pool: Pool,
    /// Its Maglev entries, with what the scan has found about each.
    pub entries: Vec<ScannedEntry>,
}

impl MigratingPool {
    /// Returns its Maglev entries. `None` if the pool has changed since: then the result says nothing about them.
    pub fn entries(&self, present: &Pool) -> Option<&[ScannedEntry]> {
        let is_same = (self.pool.table, self.pool.migrating_until) == (present.table, present.migrating_until);
        is_same.then_some(&self.entries)
    }
}
