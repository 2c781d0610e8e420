//! A scan of the flow tables for everything that needs all flows: timeouts, migrations, drains, and ids that can be
//! released. With millions of flows it takes long, so it is done in parts.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use redirector_ebpf::flow_hash::{FlowHash, HashKey};
use redirector_ebpf::tables::{Backend, MaglevEntry, Pool};
use redirector_policy::backend::drain::DrainScan;
use redirector_policy::backend::{BackendId, ServiceId};
use redirector_policy::maglev::idle_entries::ScannedEntry;

use super::{Flow, FlowCounts, FlowTables, is_over};
use crate::bpf::pinned::MapsError;
use crate::desired::DesiredTables;
use crate::maps::committed::ClusterTables;

/// A closed flow counts until it has sent no packet for this many seconds. Its client may have closed only its own
/// direction, and still receive a download.
const CLOSED_S: u64 = 3;

/// What a scan needs to know.
#[derive(Clone, Debug)]
pub struct ScanTask {
    hash_key: HashKey,
    slot_mask: u32,
    idle: [u16; 8],
    backends: Arc<HashMap<u16, Backend>>,
    /// The parts of a flow by which each service chooses backends, if not by all.
    hash_by: HashMap<u16, u8>,
    /// Minimum migration time of each pool, and how long unknown flows count as old.
    pools: BTreeMap<u16, (Duration, Duration)>,
    /// The configured pool of each diverted service.
    diverted: HashMap<u16, u16>,
    /// Backends whose drain timeout is over: their flows are deleted.
    drained: BTreeSet<u16>,
    /// Backends that the configuration no longer has.
    removed: BTreeSet<u16>,
    /// Backends whose flows are counted.
    draining: BTreeSet<u16>,
    /// Whether this node serves the flows of each slot.
    serves: Vec<bool>,
}

impl ScanTask {
    /// Creates a task. The scan counts the flows of `draining` backends in slots that this node `serves`.
    pub fn new(desired: &DesiredTables, draining: BTreeSet<u16>, serves: Vec<bool>) -> Self {
        Self {
            hash_key: desired.node.hash_key,
            slot_mask: desired.node.slot_mask,
            idle: desired.node.idle,
            backends: desired.registry.backends.clone(),
            hash_by: desired.hash_by(),
            pools: desired.pools.iter().map(|(id, pool)| (*id, (pool.rules.settle, pool.rules.udp_settle))).collect(),
            diverted: desired
                .overlay
                .diversions
                .keys()
                .filter_map(|id| Some((id.0, *desired.service_pools.get(&id.0)?)))
                .collect(),
            drained: desired.overlay.drained.iter().map(|id| id.0).collect(),
            removed: desired.removed_backends().map(|(id, _)| id).collect(),
            draining,
            serves,
        }
    }

    /// Counts a flow of a migrating pool, a diverted service or a draining backend.
    fn count(&self, flow: &Flow, time: u64, tables: &HashMap<u16, Vec<MaglevEntry>>, result: &mut ScanResult) {
        let ScanResult { migrating, drains, in_place, .. } = result;
        let (backend, service) = (flow.entry.backend(), flow.record.service);
        let hash = FlowHash::of(&self.hash_key, &flow.record.tuple, flow.v6);
        let entry_hash = match self.hash_by.get(&service) {
            Some(by) => FlowHash::of_parts(&self.hash_key, &flow.record.tuple, flow.v6, *by),
            None => hash,
        };
        if let Some(entries) = self.diverted.get(&service).and_then(|pool| tables.get(pool))
            && let Some(entry) = entries.get(entry_hash.maglev_index(entries.len() as u32) as usize)
            && entry.backend() != backend
        {
            in_place.remove(&ServiceId(service));
        }
        if let Some(pool) = self.backends.get(&backend).and_then(|backend| migrating.get_mut(&backend.pool)) {
            let index = entry_hash.maglev_index(pool.entries.len() as u32) as usize;
            let scanned = &mut pool.entries[index];
            scanned.has_old_flows |= backend != scanned.entry.backend();
        }
        let serves = || self.serves.get(hash.slot(self.slot_mask) as usize).is_some_and(|serves| *serves);
        let is_in_use = || flow.entry.is_assured() && flow.entry.silence_s(time) < CLOSED_S;
        if self.draining.contains(&backend) && (!flow.entry.is_closed() || is_in_use()) && serves() {
            *drains.served.entry(BackendId(backend)).or_default() += 1;
        }
    }
}

/// What a scan has found.
#[derive(Clone, Debug, Default)]
pub struct ScanResult {
    /// Number of deleted flows.
    pub deleted: usize,
    /// Numbers of the other flows.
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
}

/// A migrating pool, as it was at the start of the scan.
#[derive(Clone, Debug)]
pub struct MigratingPool {
    pool: Pool,
    entries: Vec<ScannedEntry>,
}

impl MigratingPool {
    /// Returns its Maglev entries. `None` if the pool has changed since: then the result says nothing about them.
    pub fn entries(&self, present: &Pool) -> Option<&[ScannedEntry]> {
        let is_same = (self.pool.table, self.pool.migrating_until) == (present.table, present.migrating_until);
        is_same.then_some(&self.entries)
    }
}

/// A scan in progress.
pub struct FlowScan {
    task: ScanTask,
    part: usize,
    /// The Maglev tables of the diverted services, by pool.
    diverted_tables: HashMap<u16, Vec<MaglevEntry>>,
    /// By backend, whether the scan counts its flows.
    is_counted: Vec<bool>,
    /// By backend, whether a flow or a migrating Maglev entry uses it.
    is_used: Vec<bool>,
    result: ScanResult,
}

impl FlowScan {
    /// Number of parts.
    pub(crate) const PARTS: usize = 128;

    /// Starts a scan.
    ///
    /// # Errors
    /// [`MapsError`].
    pub(crate) fn start(task: ScanTask, tables: &impl ClusterTables) -> Result<Self, MapsError> {
        let mut is_used = vec![false; usize::from(u16::MAX) + 1];
        let mut migrating = BTreeMap::new();
        for (&id, (settle, udp_settle)) in &task.pools {
            let pool = tables.pool(id)?;
            // A pool without this time has never migrated.
            let entries = if pool.migrating_until == 0 { Vec::new() } else { tables.maglev_entries(&pool)? };
            if !entries.iter().any(|entry| entry.is_migrating()) {
                continue;
            }
            for backend in entries.iter().flat_map(|entry| [entry.backend(), entry.previous_backend()]) {
                is_used[usize::from(backend)] = true;
            }
            let changed = pool.migrating_until.saturating_sub(udp_settle.as_nanos() as u64);
            if tables.now() >= changed + settle.as_nanos() as u64 {
                let entries = entries.into_iter().map(|entry| ScannedEntry { entry, has_old_flows: false }).collect();
                migrating.insert(id, MigratingPool { pool, entries });
            }
        }
        let mut diverted_tables = HashMap::new();
        for pool in task.diverted.values().copied().collect::<BTreeSet<_>>() {
            diverted_tables.insert(pool, tables.maglev_entries(&tables.pool(pool)?)?);
        }
        // A diverted service may have flows on any backend.
        let mut is_counted = vec![!task.diverted.is_empty(); is_used.len()];
        let migrates = |backend: &Backend| migrating.contains_key(&backend.pool);
        let of_migrating = task.backends.iter().filter(|(_, backend)| migrates(backend)).map(|(id, _)| id);
        of_migrating.chain(&task.draining).for_each(|backend| is_counted[usize::from(*backend)] = true);
        let served = task.draining.iter().map(|backend| (BackendId(*backend), 0)).collect();
        let in_place = task.diverted.keys().copied().map(ServiceId).collect();
        let result = ScanResult { migrating, in_place, drains: DrainScan { served }, ..ScanResult::default() };
        Ok(Self { task, part: 0, diverted_tables, is_counted, is_used, result })
    }

    /// Scans the next part: deletes flows that have expired or whose backend is drained, and looks at the others.
    /// Returns the result after the last part.
    pub(crate) fn step(&mut self, flows: &FlowTables, time: u64) -> Option<ScanResult> {
        let Self { task, part, diverted_tables, is_counted, is_used, result } = self;
        let deleted = flows.sweep(
            (*part, Self::PARTS),
            &task.hash_key,
            |entry| is_counted[usize::from(entry.backend())],
            |entry, record| is_over(entry, record, &task.idle, time) || task.drained.contains(&entry.backend()),
            |v6, entry, flow| {
                result.kept.add(v6, entry);
                is_used[usize::from(entry.backend())] = true;
                if let Some(flow) = flow.filter(|_| is_counted[usize::from(entry.backend())]) {
                    task.count(&flow, time, diverted_tables, result);
                }
            },
        );
        result.deleted += deleted;
        *part += 1;
        if *part < Self::PARTS {
            return None;
        }
        let unused = task.removed.iter().copied().filter(|backend| !is_used[usize::from(*backend)]).collect();
        Some(ScanResult { unused, ..std::mem::take(result) })
    }

    /// Scans all flows at once.
    ///
    /// # Errors
    /// [`MapsError`].
    pub fn run(task: ScanTask, tables: &impl ClusterTables, flows: &FlowTables) -> Result<ScanResult, MapsError> {
        let mut scan = Self::start(task, tables)?;
        loop {
            if let Some(result) = scan.step(flows, tables.now()) {
                return Ok(result);
            }
        }
    }
}
