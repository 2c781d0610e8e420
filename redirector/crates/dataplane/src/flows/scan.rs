//! The periodic scan of the flow tables. It expires idle flows, and finds out what migrations and drains still wait for
//! and which removed backends are unused. With millions of flows it takes seconds, so it is done in parts.

use std::cell::{Cell, RefCell};
use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use redirector_ebpf::flow_hash::FlowHash;
use redirector_ebpf::pipeline::owner::NodeList;
use redirector_ebpf::pipeline::route::keeps_its_ports;
use redirector_ebpf::tables::flow::{FlowEntry, FlowState};
use redirector_ebpf::tables::path::kind;
use redirector_ebpf::tables::snat::Binding;
use redirector_ebpf::tables::{LocalNode, MaglevEntry, NodeSet, Service, Slot};
use redirector_policy::backend::catalog::{AdminState, BackendId, Catalog, Location, PoolId, PoolSpec, ServiceId};
use redirector_policy::backend::overlay::Overlay;
use redirector_policy::flow_expiry::{EntryNeed, FlowExpiry, PRESSURE_BEGINS, fill_by_service, longest_timeouts};
use redirector_policy::maglev::idle_entries::ScannedEntry;
use redirector_tables::committed::ClusterTables;
use redirector_tables::desired::DesiredTables;
use redirector_tables::desired::ids::Registry;
use redirector_tables::error::MapsError;
use redirector_tables::flows::{Flow, Reset};
use redirector_tables::scan_result::{MigratingPool, ScanResult};
use redirector_types::time::Time;

use super::expiry::SnatExpiry;
use super::idle::IdleConnections;
use super::inquiry::{Candidate, Doubt, Finding, Inquiries, UNRESPONSIVE_CLOSE_S};
use super::{FlowTables, is_over};

/// A closed flow counts until it has sent no packet for this many seconds, since its RST may be forged, and an upload may
/// outlast the backend's FIN.
const CLOSED_S: u64 = 3;

/// A copy of the agent's state for one scan, so that the scan can run in its own thread.
#[derive(Clone, Debug)]
pub struct ScanTask {
    node: LocalNode,
    registry: Registry,
    slots: Vec<Slot>,
    alive: NodeSet,
    unfit: NodeSet,
    has_unsynced_peer: bool,
    /// The parts of a flow by which each service chooses backends, if not by all.
    hash_by: HashMap<u16, u8>,
    /// The services whose flows share slots.
    shared_slots: HashMap<u16, Service>,
    catalog: Arc<Catalog>,
    overlay: Overlay,
    /// Backends that the configuration no longer has.
    removed: BTreeSet<u16>,
    /// Backends with source NAT that have another address or port than in the last scan.
    moved: BTreeSet<u16>,
    has_new_timeouts: bool,
    /// Backends whose flows are counted.
    draining: BTreeSet<u16>,
    /// Whether a drain has begun since the last scan, or may have other flows on this node because a slot has moved.
    has_new_drain: bool,
    is_replicated: bool,
    began_at: Time,
}

impl ScanTask {
    /// Creates a task. The scan counts the flows of `draining` backends that this node [serves](Self::serves).
    pub fn new(desired: &DesiredTables, draining: BTreeSet<u16>) -> Self {
        Self {
            node: desired.node,
            registry: desired.registry.clone(),
            slots: desired.slots.clone(),
            alive: desired.alive,
            unfit: NodeSet::default(),
            has_unsynced_peer: false,
            hash_by: desired.hash_by(),
            shared_slots: desired.services_with_shared_slots(),
            catalog: desired.catalog.clone(),
            overlay: desired.overlay.clone(),
            removed: desired.removed_backends().map(|(id, _)| id).collect(),
            has_new_drain: true,
            draining,
            moved: BTreeSet::new(),
            has_new_timeouts: false,
            is_replicated: false,
            began_at: Time::ZERO,
        }
    }

    /// Sets the time at which the task was made. A drain accepts only the count of a scan that began after it.
    #[must_use]
    pub fn with_time(self, began_at: Time) -> Self {
        Self { began_at, ..self }
    }

    /// Sets the nodes that are alive now, in place of those of the desired tables, and the unfit ones.
    #[must_use]
    pub fn with_liveness(self, alive: NodeSet, unfit: NodeSet) -> Self {
        Self { alive, unfit, ..self }
    }

    /// Records which backends, timeouts and drains have changed since the `last` scan.
    #[must_use]
    pub fn following(self, last: &Self) -> Self {
        let snat_target = |registry: &Registry, id: &u16| {
            let path = registry.first_path(*id)?;
            (path.kind == kind::SNAT).then_some((path.remote, path.remote_port))
        };
        let has_moved =
            |id: &u16| snat_target(&last.registry, id).is_some_and(|old| Some(old) != snat_target(&self.registry, id));
        let is_new_drain = |backend: &u16| self.awaits(*backend) && !last.awaits(*backend);
        let has_new_owners = (&self.slots, self.alive, self.unfit) != (&last.slots, last.alive, last.unfit);
        Self {
            moved: self.registry.backends.keys().copied().filter(has_moved).collect(),
            has_new_timeouts: self.node.idle != last.node.idle,
            has_new_drain: has_new_owners || self.draining.iter().any(is_new_drain),
            ..self
        }
    }

    /// Sets whether any peer lacks this node's flows, even one that is down or has no slots.
    #[must_use]
    pub fn with_unsynced_peer(self, has_unsynced_peer: bool) -> Self {
        Self { has_unsynced_peer, ..self }
    }

    /// Sets whether all live peers have this node's flows. Only then does a crowded table drop closed flows early.
    #[must_use]
    pub fn with_replicated(self, is_replicated: bool) -> Self {
        Self { is_replicated, ..self }
    }

    /// Returns the index of a flow's entry in a Maglev table of this size.
    fn maglev_index(&self, flow: &Flow, size: usize) -> usize {
        let hash = match self.hash_by.get(&flow.record.service) {
            Some(by) => FlowHash::of_parts(&self.node.hash_key, &flow.record.tuple, flow.v6, *by),
            None => FlowHash::of(&self.node.hash_key, &flow.record.tuple, flow.v6),
        };
        hash.maglev_index(size as u32) as usize
    }

    fn maglev_entry(&self, flow: &Flow, pool: PoolId, tables: &MaglevTables) -> Option<MaglevEntry> {
        let entries = tables.get(&pool)?;
        entries.get(self.maglev_index(flow, entries.len())).copied()
    }

    /// Returns whether the end of a flow must reach a peer first. That peer would send the flow back as open, and it would
    /// count for hours.
    fn waits_for_peer(&self, flow: &Flow) -> bool {
        self.has_unsynced_peer && self.is_scheduled(flow)
    }

    fn is_scheduled(&self, flow: &Flow) -> bool {
        self.catalog.services.get(&ServiceId(flow.record.service)).is_some_and(|service| service.is_scheduled)
    }

    /// Returns whether an operator waits for the connections of a backend to end.
    fn is_draining(&self, backend: BackendId) -> bool {
        self.catalog.backends.get(&backend).is_some_and(|backend| backend.admin == AdminState::Draining)
            && self.overlay.state(backend).keeps_connections()
    }

    /// Returns whether such a drain needs this scan's count for a backend.
    fn awaits(&self, backend: u16) -> bool {
        self.draining.contains(&backend) && self.is_draining(BackendId(backend))
    }

    /// Returns whether a flow's backend is in mode `snat`. A connection from before that mode has no binding, and is lost.
    fn has_source_nat(&self, flow: &Flow) -> bool {
        flow.record.binding.is_bound() || self.is_snat_backend(flow.entry.backend())
    }

    fn is_snat_backend(&self, backend: u16) -> bool {
        self.registry.first_path(backend).is_some_and(|path| path.kind == kind::SNAT)
    }

    /// Returns whether a flow's client has sent a FIN, and this node would not see the backend's.
    fn may_be_half_closed(&self, flow: &Flow) -> bool {
        has_sent_fin(flow.entry) && !self.has_source_nat(flow)
    }

    /// Returns the backend that a flow would reach without its entry.
    fn backend_by_hash(&self, flow: &Flow, tables: &mut MaglevTables, maps: &impl ClusterTables) -> Option<u16> {
        let service = ServiceId(flow.record.service);
        let pool = match self.overlay.pool_overrides.get(&service) {
            Some(pool_override) => PoolId(pool_override.previous_pool),
            None => self.catalog.services.get(&service)?.pool,
        };
        // Any pool may have redispatched flows. There may be thousands of pools, so Maglev tables are read on demand.
        let read = || maps.maglev_entries(&maps.pool(pool.0)?);
        tables.entry(pool).or_insert_with(|| read().unwrap_or_default());
        Some(self.maglev_entry(flow, pool, tables)?.previous_backend())
    }

    /// Returns whether a flow needs its entry: to reach its backend, or to be counted by a drain.
    fn need(&self, flow: &Flow, tables: &mut MaglevTables, maps: &impl ClusterTables) -> EntryNeed {
        let service = ServiceId(flow.record.service);
        if self.waits_for_peer(flow) {
            return EntryNeed::Unreplicated;
        }
        // With source NAT, an entry is closed only after the backend has sent its FIN.
        if self.has_source_nat(flow) {
            return EntryNeed::Redundant;
        }
        let backend = BackendId(flow.entry.backend());
        let is_displaced = self.backend_by_hash(flow, tables, maps).is_some_and(|fallback| fallback != backend.0);
        // A backend on a peer looks dead in a partition, while that peer still serves its connections.
        let is_on_peer = self.catalog.backends.get(&backend).is_some_and(|backend| backend.location == Location::Peer);
        let may_be_open = is_on_peer || self.overlay.state(backend).keeps_connections();
        let is_needed = (is_displaced && may_be_open) || self.is_draining(backend);
        match (self.catalog.pool_of(backend), self.catalog.services.get(&service)) {
            (Some(pool), Some(service)) if is_needed => {
                EntryNeed::Needed(pool.rules.with_service(service).migration_time())
            }
            _ => EntryNeed::Redundant,
        }
    }

    fn is_pickup_on_draining_backend(&self, entry: FlowEntry) -> bool {
        !entry.is_assured() && entry.state() == FlowState::Midstream && self.draining.contains(&entry.backend())
    }

    /// Counts a flow of a migrating pool, a service with a pool override, or a draining backend.
    fn count(&self, flow: &Flow, is_open: bool, tables: &MaglevTables, result: &mut ScanResult) {
        let backend = flow.entry.backend();
        if self.is_scheduled(flow) {
            self.count_scheduled(flow, result);
        } else {
            self.count_hashed(flow, tables, result);
        }
        if let Some(served) = result.drains.served.get_mut(&BackendId(backend)) {
            if self.serves(flow) {
                *served += u64::from(is_open);
            } else if is_open || self.may_be_half_closed(flow) {
                result.drains.with_copies.insert(BackendId(backend));
            }
        }
    }

    /// Returns whether this is the one node that counts a flow, and asks its client.
    fn serves(&self, flow: &Flow) -> bool {
        let Some(slot) = self.slots.get(self.slot(flow) as usize).filter(|_| flow.entry.is_replicated()) else {
            return true;
        };
        let list = NodeList::of(slot, &self.alive, &self.unfit);
        let binding = flow.record.binding;
        if binding.is_bound() && keeps_its_ports(list, &self.unfit, binding.member()) {
            return binding.member() == self.node.id;
        }
        list.is_owner(self.node.id)
    }

    fn slot(&self, flow: &Flow) -> u32 {
        let key = &self.node.hash_key;
        let hash = FlowHash::of(key, &flow.record.tuple, flow.v6);
        let hash = match self.shared_slots.get(&flow.record.service) {
            Some(service) => service.slot_hash(hash, key, &flow.record.tuple, flow.v6),
            None => hash,
        };
        hash.slot(self.node.slot_mask)
    }

    /// Counts a flow of a scheduled service. Any active backend of its pool is right for it. If it were compared with
    /// the Maglev table, no migration would ever end.
    fn count_scheduled(&self, flow: &Flow, result: &mut ScanResult) {
        let service = ServiceId(flow.record.service);
        let Some(backend) = self.catalog.backends.get(&BackendId(flow.entry.backend())) else { return };
        if backend.pool != Some(self.catalog.services[&service].pool) {
            result.in_place.remove(&service);
        }
        // A node that boots learns of a removed backend only from the migration.
        if !backend.admin.is_active()
            && let Some(pool) = backend.pool.and_then(|pool| result.migrating.get_mut(&pool.0))
        {
            let index = self.maglev_index(flow, pool.entries.len());
            pool.entries[index].has_old_flows = true;
        }
    }

    fn count_hashed(&self, flow: &Flow, tables: &MaglevTables, result: &mut ScanResult) {
        let backend = flow.entry.backend();
        let service = ServiceId(flow.record.service);
        if result.in_place.contains(&service)
            && let Some(own) = self.catalog.services.get(&service)
            && self.maglev_entry(flow, own.pool, tables).is_some_and(|entry| entry.backend() != backend)
        {
            result.in_place.remove(&service);
        }
        if let Some(pool) =
            self.registry.backends.get(&backend).and_then(|backend| result.migrating.get_mut(&backend.pool))
        {
            let index = self.maglev_index(flow, pool.entries.len());
            let scanned = &mut pool.entries[index];
            scanned.has_old_flows |= backend != scanned.entry.backend();
        }
    }
}

/// The Maglev tables of the pools whose flows may be elsewhere than the table says.
type MaglevTables = HashMap<PoolId, Vec<MaglevEntry>>;

/// The values of [`FlowExpiry::fill_percent`], by service.
struct Fills {
    all: BTreeMap<u16, u32>,
    /// The same without redundant entries, which a stateless service would not have. It applies to the entries that are
    /// needed, so they last as long as with such a service.
    needed: BTreeMap<u16, u32>,
}

impl Fills {
    fn sample(task: &ScanTask, maps: &impl ClusterTables, flows: &FlowTables) -> Self {
        let all = fill_by_service(flows.usage_by_service(|flow| flow.entry.is_assured()));
        let mut tables = MaglevTables::new();
        let mut is_needed =
            |flow: &Flow| task.is_scheduled(flow) || task.need(flow, &mut tables, maps) != EntryNeed::Redundant;
        let needed = if all.values().any(|fill| *fill > PRESSURE_BEGINS) {
            fill_by_service(flows.usage_by_service(|flow| flow.entry.is_assured() && is_needed(flow)))
        } else {
            BTreeMap::new()
        };
        Self { all, needed }
    }

    fn of(&self, flow: &Flow, need: EntryNeed) -> u32 {
        let fills = if need == EntryNeed::Redundant { &self.all } else { &self.needed };
        fills.get(&flow.record.service).copied().unwrap_or(0)
    }
}

/// A scan in progress.
pub struct FlowScan {
    task: ScanTask,
    part: usize,
    tables: MaglevTables,
    /// The timeouts of the service with most flows, which are the shortest.
    expiry: FlowExpiry,
    fills: Fills,
    idle: IdleConnections,
    /// By backend, whether the scan counts its flows.
    is_counted: Vec<bool>,
    /// By backend, whether a flow or a migrating Maglev entry uses it.
    is_used: Vec<bool>,
    result: ScanResult,
}

impl FlowScan {
    /// A scan takes this many steps, between which its thread can pause.
    pub(crate) const PARTS: usize = 128;

    /// Starts a scan. Fails if a pool or its Maglev table cannot be read.
    pub(crate) fn start(task: ScanTask, maps: &impl ClusterTables, flows: &FlowTables) -> Result<Self, MapsError> {
        let backend_ids = usize::from(u16::MAX) + 1;
        let fills = Fills::sample(&task, maps, flows);
        let mut scan = Self {
            part: 0,
            tables: MaglevTables::new(),
            expiry: FlowExpiry {
                timeouts: task.node.idle,
                fill_percent: fills.all.values().copied().max().unwrap_or(0),
                is_replicated: task.is_replicated,
            },
            fills,
            idle: IdleConnections::new(&task.catalog, &task.registry, flows),
            // A service with a pool override may have flows on any backend.
            is_counted: vec![!task.overlay.pool_overrides.is_empty(); backend_ids],
            is_used: vec![false; backend_ids],
            result: ScanResult::default(),
            task,
        };
        for (&id, pool) in &scan.task.catalog.clone().pools {
            scan.add_if_migrating(id, pool, maps)?;
        }
        for (service, pool_override) in &scan.task.overlay.pool_overrides {
            let Some(own) = scan.task.catalog.services.get(service) else { continue };
            scan.result.in_place.insert(*service);
            for pool in [own.pool, PoolId(pool_override.previous_pool)] {
                if let Entry::Vacant(place) = scan.tables.entry(pool) {
                    place.insert(maps.maglev_entries(&maps.pool(pool.0)?)?);
                }
            }
        }
        scan.result.drains.began_at = scan.task.began_at;
        for &backend in &scan.task.draining {
            scan.is_counted[usize::from(backend)] = true;
            scan.result.drains.served.insert(BackendId(backend), 0);
            // So far, only Maglev entries have marked backends as used.
            if scan.is_used[usize::from(backend)] {
                scan.result.drains.in_maglev_tables.insert(BackendId(backend));
            }
        }
        Ok(scan)
    }

    fn add_if_migrating(&mut self, id: PoolId, spec: &PoolSpec, maps: &impl ClusterTables) -> Result<(), MapsError> {
        let pool = maps.pool(id.0)?;
        // A pool without this time has never migrated.
        let entries = if pool.migrating_until == 0 { Vec::new() } else { maps.maglev_entries(&pool)? };
        if !entries.iter().any(|entry| entry.is_migrating()) {
            return Ok(());
        }
        for backend in entries.iter().flat_map(|entry| [entry.backend(), entry.previous_backend()]) {
            self.is_used[usize::from(backend)] = true;
        }

        let changed_at = pool.migrating_until.saturating_sub(spec.rules.udp_settle.as_nanos() as u64);
        if maps.now() >= changed_at + spec.rules.settle.as_nanos() as u64 {
            let entries = entries.iter().map(|&entry| ScannedEntry { entry, has_old_flows: false }).collect();
            self.result.migrating.insert(id.0, MigratingPool { pool, entries });
            spec.backends.iter().for_each(|backend| self.is_counted[usize::from(backend.0)] = true);
        }
        self.tables.insert(id, entries);
        Ok(())
    }

    /// Stops ending the flows of drained backends that are active again. A scan takes seconds, and would otherwise end
    /// their new connections too.
    pub(crate) fn spare_active_backends(&mut self, is_active: impl Fn(BackendId) -> bool) {
        self.task.overlay.drained.retain(|backend| !is_active(*backend));
    }

    /// Restores the expired flows that a new drain may have to wait for.
    fn restore_half_closed(&mut self, maps: &impl ClusterTables, flows: &FlowTables, time: u64) {
        let Self { task, tables, result, .. } = self;
        if !task.has_new_drain || !task.draining.iter().any(|backend| task.awaits(*backend)) {
            return;
        }
        let has_room = flows.restore_half_closed(&task.node, time, |flow| {
            let backend = task.backend_by_hash(flow, tables, maps)?;
            (task.awaits(backend) && !task.is_snat_backend(backend)).then_some(backend)
        });
        result.is_incomplete |= !has_room;
    }

    /// Scans the next part: deletes flows that have expired or whose backend is drained, and looks at the others.
    /// Returns the result after the last part.
    pub(crate) fn step(
        &mut self,
        maps: &impl ClusterTables,
        flows: &FlowTables,
        inquiries: &mut Inquiries,
        time: u64,
    ) -> Option<ScanResult> {
        if self.part == 0 {
            inquiries.begin_scan(self.task.alive);
            self.restore_half_closed(maps, flows, time);
        }
        let Self { task, part, tables, expiry, fills, idle, is_counted, is_used, result } = self;
        let ScanTask { node, registry, overlay, alive, moved, .. } = &*task;
        let rules = FlowRules {
            task,
            expiry,
            fills,
            idle,
            snat: SnatExpiry { flows, node, registry, overlay, alive, moved, now: time },
            tables: RefCell::new(tables),
            resets: RefCell::default(),
            has_dropped_open_flow: Cell::new(false),
            has_expired_pickups: Cell::new(false),
        };
        flows.coarsen_stamps((*part, Self::PARTS), &longest_timeouts(&node.idle), time);
        let deleted = flows.sweep(
            (*part, Self::PARTS),
            &node.hash_key,
            |entry| is_counted[usize::from(entry.backend())] || rules.needs_record(entry),
            |entry, flow| rules.is_over(entry, flow, maps),
            |v6, entry, flow| {
                result.kept.add(v6, entry);
                is_used[usize::from(entry.backend())] = true;
                let Some(flow) = flow else { return };
                if task.has_new_timeouts {
                    rules.snat.extend_claim(&flow);
                }
                let is_open = match rules.inquire(&flow, inquiries, maps, result) {
                    Some(finding) => finding != Finding::Unresponsive,
                    None => !entry.is_closed() || (entry.is_assured() && entry.idle_s(time) < CLOSED_S),
                };
                if is_counted[usize::from(entry.backend())] {
                    task.count(&flow, is_open, &rules.tables.borrow(), result);
                }
            },
        );
        result.deleted += deleted;
        result.resets.append(&mut rules.resets.into_inner());
        result.is_incomplete |= rules.has_dropped_open_flow.get();
        result.drains.has_expired_pickups |= rules.has_expired_pickups.get();
        *part += 1;
        if *part < Self::PARTS {
            return None;
        }
        let unused = task.removed.iter().copied().filter(|backend| !is_used[usize::from(*backend)]).collect();
        Some(ScanResult { unused, ..std::mem::take(result) })
    }

    /// Scans all flows at once.
    pub fn run(task: ScanTask, tables: &impl ClusterTables, flows: &FlowTables) -> Result<ScanResult, MapsError> {
        Self::run_with(task, tables, flows, &mut Inquiries::default())
    }

    /// As [`Self::run`], but continues the inquiries of earlier scans.
    pub fn run_with(
        task: ScanTask,
        tables: &impl ClusterTables,
        flows: &FlowTables,
        inquiries: &mut Inquiries,
    ) -> Result<ScanResult, MapsError> {
        let mut scan = Self::start(task, tables, flows)?;
        loop {
            if let Some(result) = scan.step(tables, flows, inquiries, tables.now()) {
                return Ok(result);
            }
        }
    }
}

fn has_sent_fin(entry: FlowEntry) -> bool {
    entry.is_assured() && entry.is_closed() && !entry.is_reset()
}

/// Decides which flows one step of a scan deletes or asks about, and collects what follows from that.
struct FlowRules<'a> {
    task: &'a ScanTask,
    expiry: &'a FlowExpiry,
    fills: &'a Fills,
    idle: &'a IdleConnections,
    snat: SnatExpiry<'a>,
    tables: RefCell<&'a mut MaglevTables>,
    resets: RefCell<Vec<Reset>>,
    has_dropped_open_flow: Cell<bool>,
    has_expired_pickups: Cell<bool>,
}

impl FlowRules<'_> {
    /// Returns whether a rule may apply to an assured entry, so that its record must be read.
    fn needs_record(&self, entry: FlowEntry) -> bool {
        self.may_expire_early(entry)
            || self.snat.is_due(entry)
            || has_sent_fin(entry)
            || self.idle.doubt(entry, self.snat.now).is_some()
            || self.task.has_new_timeouts
    }

    /// Returns whether an entry expires if it is redundant. Only then is its record read, which costs a cache miss.
    fn may_expire_early(&self, entry: FlowEntry) -> bool {
        FlowExpiry::is_in_doubt(entry)
            && entry.idle(self.snat.now) > self.expiry.idle_limit_s(entry, EntryNeed::Redundant)
    }

    /// Returns whether a flow is a TCP connection that a drain waits for, unless its client has closed it or vanished.
    fn holds_up_drain(&self, flow: &Flow) -> bool {
        let may_be_open =
            self.task.may_be_half_closed(flow) || matches!(flow.state(), FlowState::Established | FlowState::Midstream);
        may_be_open && self.task.awaits(flow.entry.backend())
    }

    /// Returns why the client of a flow must be asked whether it still has the connection.
    fn doubt(&self, flow: &Flow, inquiries: &Inquiries, maps: &impl ClusterTables) -> Option<Doubt> {
        let task = self.task;
        if self.snat.is_unanswered(flow) {
            Some(Doubt::Unanswered)
        } else if self.holds_up_drain(flow) {
            Some(Doubt::Draining)
        } else if self.task.may_be_half_closed(flow) {
            let is_overdue = flow.entry.expired(&task.node.idle, self.snat.now) || inquiries.contains(flow);
            let is_kept = is_overdue && task.need(flow, &mut self.tables.borrow_mut(), maps) != EntryNeed::Redundant;
            (is_kept && !task.waits_for_peer(flow)).then_some(Doubt::Closing)
        } else {
            self.idle.doubt(flow.entry, self.snat.now)
        }
    }

    /// Returns whether a client's response would change this node's entry. A crowded bucket assures no midstream pickup.
    fn shows_responses(&self, flow: &Flow) -> bool {
        let bucket = self.snat.flows.shared_bucket(flow.v6, flow.place.0);
        flow.entry.is_assured() || bucket.is_some_and(|bucket| !bucket.is_half_assured())
    }

    /// Tickles a flow's client, and acts on the finding. `None` unless the flow is in doubt and this node serves it.
    fn inquire(
        &self,
        flow: &Flow,
        inquiries: &mut Inquiries,
        maps: &impl ClusterTables,
        result: &mut ScanResult,
    ) -> Option<Finding> {
        let SnatExpiry { flows, now, .. } = self.snat;
        let Some(doubt) = self.doubt(flow, inquiries, maps) else {
            // Clear the half-closed mark, or the next connection from the same port would inherit it with the record.
            if flow.record.binding == Binding::HALF_CLOSED && self.task.serves(flow) {
                flows.shared_record(flow.v6, flow.index())?.replace_binding(Binding::HALF_CLOSED, Binding::NONE);
            }
            return None;
        };
        if !self.task.serves(flow) {
            return None;
        }

        let candidate = Candidate { flow, doubt, shows_responses: self.shows_responses(flow) };
        let finding = inquiries.ask(candidate, result, now.into());
        match finding {
            // No FIN or RST will end this flow, and it would keep its port for hours.
            Finding::Unresponsive if doubt == Doubt::Unanswered => result.resets.extend(self.snat.abort(flow)),
            Finding::Unresponsive
                if self.task.may_be_half_closed(flow) && flow.entry.idle_s(now) > UNRESPONSIVE_CLOSE_S =>
            {
                flows.mark_as_reset(flow, now);
            }
            Finding::Open if self.task.may_be_half_closed(flow) => {
                flows.shared_record(flow.v6, flow.index())?.replace_binding(Binding::NONE, Binding::HALF_CLOSED);
            }
            _ => {}
        }
        Some(finding)
    }

    /// Returns whether to delete an entry. `flow` is `None` if its record was not read.
    fn is_over(&self, entry: FlowEntry, flow: Option<&Flow>, maps: &impl ClusterTables) -> bool {
        let task = self.task;
        let time = self.snat.now;
        match flow {
            Some(flow) if SnatExpiry::applies_to(flow) => self.snat.expire(flow, &mut self.resets.borrow_mut()),
            Some(flow) if self.snat.is_answered(flow) => true,
            _ if task.overlay.drained.contains(&BackendId(entry.backend())) => true,
            Some(flow) if self.may_expire_early(entry) => {
                let need = task.need(flow, &mut self.tables.borrow_mut(), maps);
                let fill_percent = self.fills.of(flow, need);
                let is_over = entry.idle(time) > FlowExpiry { fill_percent, ..*self.expiry }.idle_limit_s(entry, need);
                let is_open = !entry.is_closed() && !entry.expired(&task.node.idle, time);
                self.has_dropped_open_flow.update(|before| before || (is_open && is_over));
                if is_over && need == EntryNeed::Redundant && task.may_be_half_closed(flow) {
                    self.snat.flows.mark_half_closed(flow, time);
                }
                is_over
            }
            _ => {
                let is_over = is_over(entry, flow.map(|flow| &flow.record), &task.node.idle, time);
                // A tickle assures the entry of an open connection.
                let is_asked = |flow| self.holds_up_drain(flow) && task.serves(flow) && self.shows_responses(flow);
                if is_over && task.is_pickup_on_draining_backend(entry) && !flow.is_some_and(is_asked) {
                    self.has_expired_pickups.set(true);
                }
                is_over
            }
        }
    }
}
