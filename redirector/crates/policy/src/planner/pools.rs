//! Plans the migrations of pools.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::{NodeReport, Planner};
use crate::state::{
    ClusterState, Command, EntrySelection, EntrySet, LogIndex, MigrationPhase, MigrationStep, Pool, PoolStep,
};

/// Most pools in one command. Each may have a bit for each entry of its table, and commands have a maximum size.
const STEPS_AT_ONCE: usize = 512;

impl Planner {
    /// Plans the next step of each migration whose last step every present node has installed.
    ///
    /// New flows do not wait for long: a node that nobody repairs must not prevent maintenance, and clients lose more
    /// through a failed backend than through nodes that disagree. A late node still sends some flows of a stateless
    /// service to other backends than the rest of the cluster, until it has caught up. The migration ends only after
    /// that, so flows that its slots' owners do not know keep these backends.
    pub(super) fn pools(&mut self, state: &ClusterState, now: Time) -> Option<Command> {
        if self.settled_index == state.index {
            return None;
        }
        let is_unsettled = |pool: &Arc<Pool>| pool.phase() != MigrationPhase::Settled;
        self.settled_at.retain(|name, _| state.pools.get(name).is_some_and(is_unsettled));
        let is_announced = |pool: &Arc<Pool>| pool.phase() == MigrationPhase::Announced;
        self.announced_at.retain(|name, _| state.pools.get(name).is_some_and(is_announced));
        let mut steps = Vec::new();
        if !state.pools.values().any(is_unsettled) {
            self.settled_index = state.index;
            return None;
        }
        for (name, pool) in state.pools.iter().filter(|(_, pool)| is_unsettled(pool)) {
            let last = *self.settled_at.entry(name.clone()).or_insert(now);
            if is_announced(pool) {
                self.announced_at.entry(name.clone()).or_default().entry(pool.since).or_insert(now);
            }
            let mut reports = Vec::new();
            let mut late = Vec::new();
            for (&id, _) in state.members.iter().filter(|(_, member)| member.is_present()) {
                match self.report(id, now).filter(|report| report.installed >= pool.since) {
                    Some(report) => reports.push(report),
                    None => late.push(id),
                }
            }
            let waited = late.iter().map(|id| self.time_behind(*id, name, now)).min();
            if waited.is_some_and(|waited| !self.goes_on_without(&late, pool, waited)) {
                continue;
            }
            let advance = match pool.phase() {
                MigrationPhase::Settled => continue,
                MigrationPhase::Announced => MigrationStep::Switch,
                MigrationPhase::Agreed => MigrationStep::Settle,
                MigrationPhase::Switched => {
                    let may_settle_some = now - last >= self.timeouts.settling;
                    let Some(entries) = drained_entries(name, pool, &reports, may_settle_some) else { continue };
                    self.settled_at.insert(name.clone(), now);
                    MigrationStep::Agree(entries)
                }
            };
            assert!(late.is_empty() || advance == MigrationStep::Switch, "a migration must not end without a node");
            steps.push(PoolStep { pool: name.clone(), since: pool.since, advance });
            if steps.len() == STEPS_AT_ONCE {
                break;
            }
        }
        // One pool at a time, since it takes as long as computing several tables.
        if steps.is_empty()
            && let Some((name, pool)) = state.pools.iter().find(|(_, pool)| pool.needs_folding())
        {
            let advance = MigrationStep::Fold(self.removed_backends_in_use(name, now));
            steps.push(PoolStep { pool: name.clone(), since: pool.since, advance });
        }
        (!steps.is_empty()).then_some(Command::PoolSteps(steps))
    }

    /// Returns the removed backends of a pool that may still have flows on some node.
    fn removed_backends_in_use(&self, pool: &str, now: Time) -> BTreeSet<String> {
        let backends = self.reports.keys().filter_map(|id| self.report(*id, now)?.backends.get(pool)).flatten();
        backends.filter(|(_, report)| report.is_removed).map(|(name, _)| name.clone()).collect()
    }

    /// Returns the age of the first announced change of a pool that a node lacks. Counting from the last one would let
    /// frequent changes postpone the switch without end.
    fn time_behind(&self, id: NodeId, pool: &str, now: Time) -> Duration {
        let installed = self.reports.get(&id).map_or(LogIndex::NONE, |(_, report)| report.installed);
        let Some(changes) = self.announced_at.get(pool) else { return Duration::ZERO };
        // A node that has them all is late if it has stopped reporting.
        let missed = changes.range(installed.next()..).next().or(changes.last_key_value());
        missed.map_or(Duration::ZERO, |(_, &at)| now - at)
    }

    /// Returns whether new flows follow a change although some nodes have not installed it for `waited`.
    fn goes_on_without(&self, late: &[NodeId], pool: &Pool, waited: Duration) -> bool {
        let are_suspect = late.iter().all(|id| self.suspected_since.contains_key(id));
        // A node without an agent uses headless forwarding when a backend has failed.
        let is_away = |id| self.suspected_since.contains_key(id) || self.unreachable_since.contains_key(id);
        let timeout = match (are_suspect, pool.removes_failed_backend()) {
            (_, true) if late.iter().all(is_away) => Duration::ZERO,
            (true, _) | (_, true) => self.timeouts.late_at_failure,
            (false, false) => self.timeouts.late,
        };
        pool.phase() == MigrationPhase::Announced && waited >= timeout
    }
}

/// Returns the migrating entries whose flows are all on their current backend, on every node. `None` if there are none,
/// or if a report is missing. If not all entries are quiet, it returns some only if `may_be_some` is set.
fn drained_entries(name: &str, pool: &Pool, reports: &[&NodeReport], may_be_some: bool) -> Option<EntrySelection> {
    let mut entries_with_old_flows = EntrySet::default();
    for report in reports {
        entries_with_old_flows.extend(report.entries_with_old_flows.get(name)?);
    }
    if entries_with_old_flows.is_empty() {
        return Some(EntrySelection::All);
    }
    if !may_be_some {
        return None;
    }
    let (entries, _) = pool.named_entries();
    let quiet: EntrySet = (0..entries.len())
        .filter(|&entry| entries[entry].is_migrating() && !entries_with_old_flows.contains(entry))
        .collect();
    (!quiet.is_empty()).then_some(EntrySelection::Some(quiet))
}
