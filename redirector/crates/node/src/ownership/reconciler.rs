//! Reconciler: applies committed state to this node's maps, and reports to the leader how far it is. Without I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use redirector_config::{BackendConfig, BackendState, Config, ConfigVersion};
use redirector_ebpf::tables::liveness::HeartbeatConfig;
use redirector_ebpf::tables::names::kind;
use redirector_ebpf::tables::{MaglevEntry, NodeSet, Slot};
use redirector_policy::backend::{BackendId, PoolId};
use redirector_policy::maglev::idle_entries::IdleEntries;
use redirector_policy::planner::NodeReport;
use redirector_policy::slots::{Ranks, first_distinct};
use redirector_policy::state::{ClusterState, EntrySet, LogIndex, MigrationPhase, ServingState};
use redirector_tables::committed;
use redirector_tables::committed::ClusterTables;
use redirector_tables::desired::DesiredTables;
use redirector_tables::error::MapsError;
use redirector_tables::liveness::LivenessTables;
use redirector_tables::scan_result::ScanResult;
use redirector_types::node::NodeId;
use redirector_types::time::Time;

use crate::committed_view::CommittedView;
use crate::configuration::reverted_pools;
use crate::flow_sync::FlowSyncStatus;
use crate::heartbeats::controller;
use crate::heartbeats::controller::LivenessController;
use crate::heartbeats::detector::PeerState as Peer;

/// Prepares the desired tables when the agent starts. `present` are the slots in the maps. With committed state, the
/// slots and Maglev entries in the maps stay until a newer state arrives. Otherwise both follow from the configuration.
pub fn adopt(
    committed: bool,
    desired: &mut DesiredTables,
    present: Vec<Slot>,
    liveness: &mut impl LivenessTables,
) -> Result<(), MapsError> {
    let had_state = liveness.local_status().applied.load() != 0;
    if committed && had_state && present.len() == desired.slots.len() {
        desired.slots = present;
        desired.committed_entries = Some(BTreeMap::new());
        return Ok(());
    }
    liveness.local_status().applied.store(0);
    if had_state && !committed {
        // The data directory is lost, and the configuration file may be old. With a new incarnation, this node serves
        // nothing until it has joined again.
        let config = liveness.heartbeat_config()?;
        liveness.set_heartbeat_config(&HeartbeatConfig { incarnation: 0, ..config })?;
    }
    Ok(())
}

/// Takes over the overlay of the `present` tables, after [`adopt`].
pub fn adopt_overlay(desired: &mut DesiredTables, mut present: DesiredTables, now: Time) {
    // Only a committed state can have taken a backend out, or made it the active one.
    if desired.committed_entries.is_none() {
        present.overlay.states.clear();
        Arc::make_mut(&mut present.catalog).backends.clear();
    }
    desired.inherit_overlay(&present, now);
}

/// Records which part of the committed state is in this node's data plane.
#[derive(Default)]
pub struct Reconciler {
    me: NodeId,
    incarnation: u64,
    /// The state from which the slots and Maglev entries in the maps were computed. Empty at first.
    followed: Arc<ClusterState>,
    /// Log index of the last state that was applied completely.
    installed: LogIndex,
    /// Version of the running configuration; 0 if it was not committed.
    running_version: ConfigVersion,
    /// The unconfirmed version that this node has reverted by itself, until the tables of a later version are in use.
    reverted_version: Option<ConfigVersion>,
    resynced: LogIndex,
    entries_with_old_flows: BTreeMap<String, EntrySet>,
    idle_entries: BTreeMap<String, IdleEntries>,
    awaited: Option<DeferredState>,
}

/// A committed state whose slots are held back after an isolation; see [`Reconciler::should_defer`].
struct DeferredState {
    state: Arc<ClusterState>,
    /// Slot table for flow sync, with its digest. It lists the nodes that need this node's flows.
    slots: (Vec<Slot>, u64),
    /// When the cluster set this node to `syncing`.
    since: Option<Time>,
}

/// Time limit for keeping the old slots while the node is `syncing`. The new owners may have failed.
const SYNCING_TIMEOUT: Duration = Duration::from_secs(4);

impl Reconciler {
    /// Creates the reconciler of a node that starts. `known` is the state in its log, or `None` if the log cannot be
    /// read. `applied` is the log index of the maps, `running_version` the version of the configuration. A node with an empty
    /// log applies the first state that it receives.
    pub fn new(
        me: NodeId,
        incarnation: u64,
        known: Option<&ClusterState>,
        applied: LogIndex,
        running_version: ConfigVersion,
    ) -> Self {
        let has_none = known.is_some_and(|known| known.index == LogIndex::NONE);
        let (installed, running_version) =
            if has_none { (LogIndex::NONE, ConfigVersion::NONE) } else { (applied, running_version) };
        Self { me, incarnation, installed, running_version, ..Self::default() }
    }

    /// Returns whether the data plane needs this state.
    pub fn is_behind(&self, state: &ClusterState) -> bool {
        let is_first = self.followed.index == LogIndex::NONE;
        // A repaired state may have the same index as the wrong one before it.
        let is_repaired = state.index == self.followed.index && *state != *self.followed;
        state.index > self.installed || (is_first && state.index == self.installed) || is_repaired
    }

    /// Forgets all versions after the loss of the log. The node applies the next state that it receives.
    pub fn forget(&mut self) {
        self.installed = LogIndex::NONE;
        self.running_version = ConfigVersion::NONE;
        self.reverted_version = None;
    }

    /// Returns the state from which the slots and Maglev entries in the maps were computed.
    pub fn followed(&self) -> Option<&Arc<ClusterState>> {
        (self.followed.index > LogIndex::NONE).then_some(&self.followed)
    }

    /// As [`Self::followed`], with `Unknown` if there is no state yet.
    pub fn committed(&self) -> CommittedView<'_> {
        self.followed().map_or(CommittedView::Unknown, |state| CommittedView::Applied(state))
    }

    /// Returns the log index of the last state that was applied completely.
    pub fn installed(&self) -> LogIndex {
        self.installed
    }

    /// Returns the version of the running configuration; 0 if it was not committed.
    pub fn running_version(&self) -> ConfigVersion {
        self.running_version
    }

    /// Returns this node's incarnation.
    pub fn incarnation(&self) -> u64 {
        self.incarnation
    }

    /// Returns whether a state has a newer configuration than the running one.
    pub fn is_newer(&self, state: &ClusterState) -> bool {
        state.config.version > self.running_version
    }

    /// Returns whether to keep the current slot table although a newer one is committed.
    ///
    /// After isolation, the new owners need this node's flows first, and the flows of nodes that were isolated with it.
    /// So this node waits until the cluster lists it as `syncing` and it sees a live owner of each slot. Otherwise it
    /// would serve flows that it does not know. A node that has lost its maps has no flows and does not wait.
    pub(crate) fn should_defer(
        &mut self,
        state: &Arc<ClusterState>,
        slots: &[Slot],
        alive: &NodeSet,
        time: Time,
    ) -> bool {
        let before = self.awaited.take();
        if !self.needs_current_slots(state, slots, alive) {
            return false;
        }
        let mut since = None;
        if state.members.get(&self.me).is_some_and(|member| member.serving_state == ServingState::Syncing) {
            since = before.as_ref().and_then(|awaited| awaited.since).or(Some(time));
        }
        if since.is_some_and(|since| time - since >= SYNCING_TIMEOUT) {
            return false;
        }
        let slots = match before {
            Some(before) if Arc::ptr_eq(&before.state, state) => before.slots,
            _ => self.slots_for_sync(slots, state),
        };
        self.awaited = Some(DeferredState { state: state.clone(), slots, since });
        true
    }

    /// Returns whether this node was isolated, and other nodes cannot serve all its slots yet.
    fn needs_current_slots(&self, state: &ClusterState, slots: &[Slot], alive: &NodeSet) -> bool {
        if !self.has_served() {
            return false;
        }
        match state.members.get(&self.me).map(|member| member.serving_state) {
            Some(ServingState::Down) => true,
            Some(ServingState::Syncing) => slots.iter().zip(&state.slots).any(|(current, next)| {
                self.has_live_owner(current.ranks.map(NodeId), alive) && !self.has_live_owner(next.ranks, alive)
            }),
            Some(ServingState::Up | ServingState::Witness) | None => false,
        }
    }

    fn has_live_owner(&self, ranks: Ranks, alive: &NodeSet) -> bool {
        ranks.iter().any(|&id| id != NodeId::NONE && (id == self.me || alive.is_alive(id.0)))
    }

    /// Returns the slot table for flow sync, with its digest.
    fn slots_for_sync(&self, slots: &[Slot], state: &ClusterState) -> (Vec<Slot>, u64) {
        let merged = slots.iter().zip(&state.slots).map(|(now, next)| Slot {
            ranks: sync_targets(now.ranks.map(NodeId), next.ranks, self.me).map(|id| id.0),
            ..(*next).into()
        });
        let slots: Vec<Slot> = merged.collect();
        let digest = controller::digest(&slots);
        (slots, digest)
    }

    /// Returns whether to mark no further peer alive yet. A node that was isolated with this one may not have sent its
    /// flows to the new owners. If this node forwarded their packets, they could get another backend.
    pub(crate) fn blocks_new_peers(&self) -> bool {
        self.awaited.as_ref().is_some_and(|awaited| awaited.since.is_none())
    }

    /// Returns the log index of the newest committed state that this node knows, applied or not.
    pub fn known(&self) -> Option<LogIndex> {
        let awaited = self.awaited.as_ref().map(|awaited| awaited.state.index);
        awaited.or_else(|| self.followed().map(|state| state.index))
    }

    /// Returns the slot table for flow sync and its digest, while this node keeps an older slot table on purpose.
    pub fn awaited(&self) -> Option<(&[Slot], u64, CommittedView<'_>)> {
        let DeferredState { state, slots: (slots, digest), .. } = self.awaited.as_ref()?;
        Some((slots, *digest, CommittedView::Applied(state)))
    }

    /// Records the version of the running configuration.
    pub(crate) fn set_active_version(&mut self, version: ConfigVersion) {
        self.running_version = version;
    }

    /// Records that this node runs the configuration before this unconfirmed version.
    pub(crate) fn set_reverted_version(&mut self, version: ConfigVersion) {
        self.reverted_version = Some(version);
    }

    /// Returns whether this node's Maglev tables may be ahead of the committed ones, since it has reverted a version by itself.
    pub fn has_reverted(&self) -> bool {
        self.reverted_version.is_some()
    }

    /// Returns the `running` configuration plus the removed backends that may have flows and are not in the maps: this
    /// node has rebooted or joined since. `None` if there is none.
    pub fn with_removed_backends(
        &self,
        state: &ClusterState,
        running: &Config,
        desired: &DesiredTables,
    ) -> Option<Config> {
        // A node that has served already had these backends, and has dropped those that no flow uses.
        if self.has_served() || self.running_version != state.config.version {
            return None;
        }
        let mut complete = None;
        for (index, pool) in running.pools.iter().enumerate() {
            let removed = state.pools.get(&pool.name).into_iter().flat_map(|pool| pool.removed_backends());
            for backend in removed.filter(|backend| desired.backend_id(&pool.name, &backend.name).is_none()) {
                let complete = complete.get_or_insert_with(|| running.clone());
                let draining = BackendConfig { state: BackendState::Draining, ..backend.clone() };
                Arc::make_mut(&mut complete.pools[index]).backends.push(draining);
            }
        }
        complete
    }

    /// Returns whether the last applied state lists this incarnation of the node as up.
    fn has_served(&self) -> bool {
        self.followed().is_some_and(|followed| followed.is_up_as(self.me, self.incarnation))
    }

    /// Adds the slots and Maglev entries of a state to the tables of its configuration. `before` are the tables in the
    /// maps. Their slots stay while the state is deferred.
    pub fn add_committed(&self, state: &ClusterState, before: &DesiredTables, next: &mut DesiredTables) {
        next.slots = match self.awaited {
            Some(_) => before.slots.clone(),
            None => state.slot_table(),
        };
        next.committed_entries = Some(self.maglev_entries(state, next, |name, id| {
            // A removed backend may just have got its id.
            let has_removed = state.pools[name].removed_backends().next().is_some();
            before.pools.get(&id) != next.pools.get(&id) || self.has_changed(state, name) || has_removed
        }));
        next.is_syncing = !state.is_up_as(self.me, self.incarnation) && self.awaited.is_none();
    }

    /// Adds slots and Maglev entries to the tables of the configuration to which this node reverts by itself. `before` are
    /// the tables in the maps. Call it after [`Input::Reverted`](crate::Input::Reverted).
    pub fn add_reverted(&self, before: &DesiredTables, next: &mut DesiredTables) {
        next.slots.clone_from(&before.slots);
        next.committed_entries = Some(self.maglev_entries(&self.followed, next, |_, _| true));
    }

    /// Writes the slots and Maglev entries of a state to the maps. `is_complete` says whether the state's configuration
    /// is applied too.
    ///
    /// # Errors
    /// Fails if the slots or Maglev entries cannot be written to the maps. The state still has to be applied.
    pub(crate) fn apply_state(
        &mut self,
        state: &Arc<ClusterState>,
        is_complete: bool,
        desired: &mut DesiredTables,
        tables: &mut impl ClusterTables,
        liveness: &impl LivenessTables,
    ) -> Result<(), MapsError> {
        assert!(self.awaited.is_none(), "a node that was isolated must hand its flows over before its slots");
        let changed = self.maglev_entries(state, desired, |name, _| self.has_changed(state, name));
        for (&id, entries) in &changed {
            let name = desired.registry.name(kind::POOL, u32::from(id)).unwrap_or_default();
            if let Some(idle) = self.idle_entries.get_mut(name) {
                idle.note_table(entries, Time::from_nanos(tables.now()));
            }
        }
        let has_same_slots = |followed: &Arc<ClusterState>| {
            followed.slots == state.slots && followed.present_nodes().eq(state.present_nodes())
        };
        if !self.followed().is_some_and(has_same_slots) || !changed.is_empty() {
            desired.slots = state.slot_table();
            desired.committed_entries = Some(changed);
            desired.is_syncing = !state.is_up_as(self.me, self.incarnation);
            committed::follow(tables, desired)?;
            liveness.local_status().slots.store(controller::digest(&desired.slots));
            // Later calls write other changes only.
            desired.committed_entries = Some(BTreeMap::new());
        }
        liveness.local_status().applied.store(state.index.0);
        self.set_followed(state.clone(), is_complete);
        Ok(())
    }

    fn set_followed(&mut self, state: Arc<ClusterState>, is_complete: bool) {
        if self.followed.slots != state.slots {
            self.entries_with_old_flows.clear();
        }
        // A node that has left or lost its maps may have been the only one that knew an old flow.
        if self.followed.members != state.members {
            self.idle_entries.clear();
        }
        self.idle_entries
            .retain(|name, _| state.pools.get(name).is_some_and(|pool| pool.phase() != MigrationPhase::Settled));
        let before = &self.followed.pools;
        self.entries_with_old_flows.retain(|name, _| before.get(name) == state.pools.get(name));
        let has_switched = || state.pools.values().all(|pool| pool.phase() != MigrationPhase::Announced);
        self.reverted_version.take_if(|version| *version < state.config.version && has_switched());
        if is_complete {
            self.installed = state.index;
        }
        self.followed = state;
    }

    /// Returns the version of the running configuration, once all its new backends are in the Maglev tables or down.
    pub fn done(&self) -> Option<ConfigVersion> {
        let is_complete = self.installed == self.followed.index && self.installed > LogIndex::NONE;
        let is_pending = self.followed.pools.iter().any(|(name, pool)| {
            let awaits_checks = !pool.joining.is_subset(&pool.down) && !self.followed.pools_in_panic.contains_key(name);
            pool.phase() == MigrationPhase::Announced || awaits_checks
        });
        (is_complete && !is_pending).then_some(self.followed.config.version)
    }

    /// Returns whether a pool's Maglev entries differ from those in the last applied state.
    fn has_changed(&self, state: &ClusterState, pool: &str) -> bool {
        self.followed.pools.get(pool) != state.pools.get(pool)
    }

    /// Returns the Maglev entries of the pools for which `is_needed` returns true, given a pool's name and id.
    pub(super) fn maglev_entries(
        &self,
        state: &ClusterState,
        desired: &DesiredTables,
        is_needed: impl Fn(&str, u16) -> bool,
    ) -> BTreeMap<u16, Vec<MaglevEntry>> {
        let registry = &desired.registry;
        let is_reverted = self.reverted_version == Some(state.config.version);
        let follows_revert = self.reverted_version.is_some_and(|version| version < state.config.version);
        let mut by_pool = BTreeMap::new();
        for (name, pool) in &state.pools {
            let Some(id) = registry.id(kind::POOL, name).map(|id| id as u16) else { continue };
            if !is_needed(name, id) {
                continue;
            }
            let backend_id =
                |backend: &str| registry.id(kind::BACKEND, &format!("{name}/{backend}")).unwrap_or(0) as u16;
            // Until the cluster switches tables, its current one is still that of the reverted version.
            let switched = if follows_revert { pool.switched() } else { None };
            let pool = switched.as_ref().unwrap_or(pool);
            let mut entries = pool.maglev_entries_from(backend_id, &desired.maglev_tables);
            if is_reverted && let Some(running) = desired.pools.get(&id) {
                entries = reverted_pools::migrate(entries, pool, running, backend_id, &desired.maglev_tables);
            }
            for entry in entries.iter_mut().filter(|entry| entry.previous_backend() == 0) {
                // The previous backend does not exist here, so this node has no flow that could stay on it.
                *entry = MaglevEntry::new(entry.backend(), entry.backend(), entry.is_migrating());
            }
            by_pool.insert(id, entries);
        }
        by_pool
    }

    /// Records from a scan which migrating Maglev entries may have flows that are not on the current backend. Ignores
    /// pools that have changed since the scan began.
    pub(crate) fn set_old_flows(
        &mut self,
        scan: &ScanResult,
        tables: &impl ClusterTables,
        desired: &DesiredTables,
    ) -> Result<(), MapsError> {
        self.entries_with_old_flows.clear();
        if self.followed().is_none() {
            return Ok(());
        }
        if scan.is_incomplete {
            self.idle_entries.clear();
        }
        let keeps_connections = |id| desired.overlay.state(BackendId(id)).keeps_connections();
        for (&id, pool) in &scan.migrating {
            let name = desired.registry.name(kind::POOL, u32::from(id));
            let rules = desired.overlay.pool_rules(&desired.catalog, PoolId(id));
            let Some((name, rules)) = name.zip(rules) else { continue };
            let Some(scanned) = pool.entries(&tables.pool(id)?) else { continue };
            let idle = self.idle_entries.entry(name.to_owned()).or_default();
            let mut busy = idle.update(scanned, keeps_connections, rules.idle_time, Time::from_nanos(tables.now()));
            busy.retain(|index| scanned[*index].entry.is_migrating());
            // Thousands of pools may migrate for hours. Reports leave them out while no entry can settle.
            if busy.len() < scanned.iter().filter(|scanned| scanned.entry.is_migrating()).count() {
                self.entries_with_old_flows.insert(name.to_owned(), busy.into_iter().collect());
            }
        }
        Ok(())
    }

    /// Returns this node's report to the leader.
    pub fn report(
        &mut self,
        controller: &LivenessController,
        delivered: Option<&FlowSyncStatus>,
        time: Time,
    ) -> NodeReport {
        let complete_from: Option<&BTreeSet<NodeId>> = delivered.map(|delivered| &delivered.from);
        let unresponsive = controller.peers_in(&[Peer::Suspect, Peer::AgentUnreachable]);
        let unresponsive: BTreeSet<NodeId> =
            unresponsive.chain(controller.outdated_peers(time).map(|(id, _)| id)).collect();
        if let Some(state) = self.followed() {
            // This node is in sync once each serving peer has sent its flows, and is marked alive here. The mark is
            // needed since this node attracts clients once it is up, and must forward their packets to the owners.
            let mut not_yet_alive: BTreeSet<NodeId> = controller.peers_in(&[Peer::Syncing]).collect();
            not_yet_alive.retain(|id| !controller.record().may_serve() && !controller.faulty_peers().contains_key(id));
            let awaits_peer = state.members.iter().any(|(&id, member)| {
                let serves = id != self.me && member.serving_state == ServingState::Up && !unresponsive.contains(&id);
                serves && (not_yet_alive.contains(&id) || complete_from.is_some_and(|from| !from.contains(&id)))
            });
            if !awaits_peer {
                self.resynced = state.index;
            }
        }
        NodeReport {
            incarnation: self.incarnation,
            suspects: controller.peers_in(&[Peer::Suspect, Peer::Unknown]).collect(),
            unreachable_agents: controller.peers_in(&[Peer::AgentUnreachable]).collect(),
            unhealthy_peers: controller.unhealthy_peers(),
            share: controller.share(),
            installed: self.installed,
            resynced: self.resynced,
            entries_with_old_flows: self.entries_with_old_flows.clone(),
            ..NodeReport::default()
        }
    }
}

/// Returns the nodes that need a slot's flows while this node defers the committed slot table. They are the next owners
/// in both tables, since packets still reach some nodes by the old table.
fn sync_targets(now: Ranks, next: Ranks, me: NodeId) -> Ranks {
    first_distinct(next[..2].iter().chain(&now).chain(&next[2..]).copied().filter(|id| *id != me))
}

#[cfg(test)]
mod tests {
    use redirector_policy::state::{self, Member};

    use super::*;

    fn committed(index: LogIndex, serving_state: ServingState, ranks: [Ranks; 2]) -> ClusterState {
        let member = |id: NodeId| Member {
            serving_state: if id == NodeId(4) { serving_state } else { ServingState::Up },
            ..Member::voter(String::new(), 1, id.0.into(), 1)
        };
        ClusterState {
            index,
            members: NodeId::up_to(5).map(|id| (id, member(id))).collect(),
            slots: ranks.map(|ranks| state::Slot { ranks, previous: NodeId::NONE, since: index }).into(),
            ..ClusterState::default()
        }
    }

    /// Node 4 was isolated together with node 5.
    #[test]
    fn isolated_node_waits_for_flow_sync() {
        let before = committed(LogIndex(3), ServingState::Up, [[4, 1, 2, 3].map(NodeId), [1, 2, 5, 3].map(NodeId)]);
        let mut reconciler = Reconciler::new(NodeId(4), 1, Some(&before), LogIndex(3), ConfigVersion(1));
        let slots: Vec<Slot> = before.slots.iter().map(|slot| (*slot).into()).collect();
        let after = |serving_state| {
            Arc::new(committed(LogIndex(9), serving_state, [[1, 2, 3, 0].map(NodeId), [1, 2, 3, 0].map(NodeId)]))
        };
        let sees = |nodes: &[u8]| {
            let mut alive = NodeSet::default();
            nodes.iter().for_each(|node| alive.set(*node, true));
            alive
        };
        assert!(
            !reconciler.should_defer(&after(ServingState::Down), &slots, &sees(&[5]), Time::ZERO),
            "a node without state does not wait"
        );
        reconciler.set_followed(Arc::new(before.clone()), true);
        for (serving_state, alive, should_wait) in [
            (ServingState::Down, &[5][..], true),
            (ServingState::Syncing, &[4, 5], true),
            (ServingState::Down, &[], true),
            (ServingState::Down, &[3, 5], true),
            (ServingState::Syncing, &[3, 5], false),
            (ServingState::Up, &[5], false),
        ] {
            let waited = reconciler.should_defer(&after(serving_state), &slots, &sees(alive), Time::ZERO);
            assert_eq!(waited, should_wait, "{serving_state:?}, {alive:?} alive");
        }
        let no_nodes = sees(&[]);
        let down = after(ServingState::Down);
        let returning = after(ServingState::Syncing);
        assert!(reconciler.should_defer(&down, &slots, &no_nodes, Time::ZERO));
        assert!(reconciler.should_defer(&down, &slots, &no_nodes, Time::ZERO + 2 * SYNCING_TIMEOUT));
        assert_eq!(reconciler.awaited().unwrap().0[0].ranks, [1, 2, 3, 0], "nodes that need its flows");
        let targets = sync_targets([5, 4, 3, 1].map(NodeId), [1, 2, 3, 0].map(NodeId), NodeId(4));
        assert_eq!(targets, [1, 2, 5, 3].map(NodeId));
        assert!(reconciler.blocks_new_peers(), "node 5 may not have sent its flows yet");
        let at = |reconciler: &mut Reconciler, time| reconciler.should_defer(&returning, &slots, &no_nodes, time);
        assert!(
            at(&mut reconciler, Time::ZERO + SYNCING_TIMEOUT)
                && at(&mut reconciler, Time::ZERO + 2 * SYNCING_TIMEOUT - Duration::from_nanos(1)),
            "node 5 still has its flows"
        );
        assert!(!reconciler.blocks_new_peers());
        assert!(!at(&mut reconciler, Time::ZERO + 2 * SYNCING_TIMEOUT), "the new owners have failed");
        assert!(reconciler.awaited().is_none());
        let mut rejoined = Reconciler::new(NodeId(4), 2, Some(&before), LogIndex(3), ConfigVersion(1));
        rejoined.set_followed(Arc::new(before), true);
        assert!(!at(&mut rejoined, Time::ZERO), "its flows are lost");
    }
}
