//! Plans the migrations of pools, in which Maglev entries move to other backends.
//!
//! | phase | the migrating entries | next step |
//! |---|---|---|
//! | announced | still name their previous backends | `Switch` |
//! | switched | name their new backends; old flows stay on the previous ones | `Agree`, on entries without old flows |
//! | agreed | are about to end their migration, all or some | `Settle` |
//!
//! Each further change adds to a pool's list of steps. `Fold` replaces a long list by one step with the same result.

use std::collections::BTreeSet;
use std::time::Duration;

use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::{NodeReport, Planner};
use crate::state::{ClusterState, Command, EntrySelection, EntrySet, MigrationPhase, MigrationStep, Pool, PoolStep};

/// Maximum pools per command. Each may have a bit for each entry of its table, and commands have a maximum size.
const STEPS_AT_ONCE: usize = 512;

impl Planner {
    /// Plans the next step of each migration whose last step every present node has installed.
    ///
    /// The switch of new flows waits only briefly for late nodes. A broken node must not block maintenance, and a
    /// failed backend costs clients more than nodes that disagree.
    ///
    /// The end of a migration waits for all nodes: a late node still opens untracked flows on the previous backends,
    /// and these must stay there.
    pub(super) fn pools(&mut self, state: &ClusterState, now: Time) -> Option<Command> {
        // No pool migrated in this state at the last call, so there is no need to look at all pools again.
        if self.settled_index == state.index {
            return None;
        }
        self.agreed_at.retain(|name, _| state.pools.get(name).is_some_and(|pool| pool.is_migrating()));
        self.announced_at.retain(|name, _| state.pools.get(name).is_some_and(|pool| pool.is_announced()));
        if !state.pools.values().any(|pool| pool.is_migrating()) {
            self.settled_index = state.index;
            return None;
        }

        let mut steps = Vec::new();
        for (name, pool) in state.pools.iter().filter(|(_, pool)| pool.is_migrating()) {
            let Some(advance) = self.next_migration_step(state, name, pool, now) else { continue };
            steps.push(PoolStep { pool: name.clone(), since: pool.since, advance });
            if steps.len() == STEPS_AT_ONCE {
                break;
            }
        }
        // Fold one pool at a time, since that costs as much as computing several tables.
        if steps.is_empty()
            && let Some((name, pool)) = state.pools.iter().find(|(_, pool)| pool.needs_folding())
        {
            let advance = MigrationStep::Fold(self.removed_backends_in_use(name, now));
            steps.push(PoolStep { pool: name.clone(), since: pool.since, advance });
        }
        (!steps.is_empty()).then_some(Command::PoolSteps(steps))
    }

    fn next_migration_step(
        &mut self,
        state: &ClusterState,
        name: &str,
        pool: &Pool,
        now: Time,
    ) -> Option<MigrationStep> {
        let last = *self.agreed_at.entry(name.to_owned()).or_insert(now);
        if pool.is_announced() {
            self.announced_at.entry(name.to_owned()).or_default().entry(pool.since).or_insert(now);
        }
        let mut reports = Vec::new();
        let mut late = Vec::new();
        for id in state.present_nodes() {
            match self.report(id, now).filter(|report| report.installed >= pool.since) {
                Some(report) => reports.push(report),
                None => late.push(id),
            }
        }
        let waited = late.iter().map(|id| self.time_behind(*id, name, now)).min();
        if waited.is_some_and(|waited| !self.may_switch_without(&late, pool, waited)) {
            return None;
        }

        let advance = match pool.phase() {
            MigrationPhase::Settled => return None,
            MigrationPhase::Announced => MigrationStep::Switch,
            MigrationPhase::Agreed => MigrationStep::Settle,
            MigrationPhase::Switched => {
                let may_settle_some = now - last >= self.timeouts.settling;
                let entries = quiet_entries(name, pool, &reports, may_settle_some)?;
                self.agreed_at.insert(name.to_owned(), now);
                MigrationStep::Agree(entries)
            }
        };
        assert!(late.is_empty() || advance == MigrationStep::Switch, "a migration must not end without a node");
        Some(advance)
    }

    /// Returns the removed backends of a pool that may still have flows on some node.
    fn removed_backends_in_use(&self, pool: &str, now: Time) -> BTreeSet<String> {
        let backends = self.reports.keys().filter_map(|id| self.report(*id, now)?.backends.get(pool)).flatten();
        backends.filter(|(_, report)| report.is_removed).map(|(name, _)| name.clone()).collect()
    }

    /// Returns the age of the first announced change of a pool that a node lacks. Counting from the last one would let
    /// frequent changes postpone the switch without end.
    fn time_behind(&self, id: NodeId, pool: &str, now: Time) -> Duration {
        let Some(changes) = self.announced_at.get(pool) else { return Duration::ZERO };
        // A node that has installed all changes is late only because it has stopped reporting. Use the last change.
        let missed = changes.range(self.installed_by(id).next()..).next().or(changes.last_key_value());
        missed.map_or(Duration::ZERO, |(_, &at)| now - at)
    }

    /// Returns whether new flows follow a change although some nodes have not installed it for `waited`.
    fn may_switch_without(&self, late: &[NodeId], pool: &Pool, waited: Duration) -> bool {
        let are_suspect = late.iter().all(|id| self.suspected_since.contains_key(id));
        let are_away = late.iter().all(|id| self.is_away(*id));
        let is_failover = pool.removes_failed_backend();
        let timeout = if is_failover && are_away {
            // A node without an agent chooses no backends, so do not wait for it.
            Duration::ZERO
        } else if is_failover || are_suspect {
            self.timeouts.late_at_failure
        } else {
            self.timeouts.late
        };
        pool.phase() == MigrationPhase::Announced && waited >= timeout
    }
}

/// Returns the migrating entries whose flows are all on their current backend, on every node. `None` if there are none,
/// or if a report is missing. If not all entries are quiet, it returns some only if `may_settle_some` is set.
fn quiet_entries(name: &str, pool: &Pool, reports: &[&NodeReport], may_settle_some: bool) -> Option<EntrySelection> {
    let mut entries_with_old_flows = EntrySet::default();
    for report in reports {
        entries_with_old_flows.extend(report.entries_with_old_flows.get(name)?);
    }
    if entries_with_old_flows.is_empty() {
        return Some(EntrySelection::All);
    }
    if !may_settle_some {
        return None;
    }
    let (entries, _) = pool.named_entries();
    let quiet: EntrySet = (0..entries.len())
        .filter(|&entry| entries[entry].is_migrating() && !entries_with_old_flows.contains(entry))
        .collect();
    (!quiet.is_empty()).then_some(EntrySelection::Some(quiet))
}
