//! Lets the leader skip recounting the nodes' votes on backend health while nothing has changed.

use std::collections::{BTreeMap, BTreeSet};

use redirector_types::node::NodeId;

use super::PlannerInput;
use crate::state::{ClusterState, LogIndex, PoolWeights};

#[derive(Default)]
pub(super) struct VoteCache {
    /// Pools whose backends were all alive at the last check, with their definition. They need no other check until a
    /// node reports a dead backend.
    healthy: BTreeMap<String, PoolWeights>,
    /// Log index of the state at that check.
    checked_at: LogIndex,
    /// Whether all pools were healthy at that check.
    are_all_healthy: bool,
    /// The last count of the votes on backends, if it has changed nothing and no vote has changed since.
    settled_count: Option<SettledCount>,
}

/// The inputs of a vote count, besides the votes. While none changes, the count is skipped: thousands of backends may
/// be dead for days, and counting them in each round would keep the leader busy.
struct SettledCount {
    index: LogIndex,
    evaluators: usize,
    reporters: Vec<NodeId>,
    panic_thresholds: BTreeMap<String, u8>,
}

impl VoteCache {
    /// Records the inputs of a count. Returns false if it would only repeat the last one.
    pub(super) fn begin_count(&mut self, input: &PlannerInput<'_>, evaluators: usize, reporters: Vec<NodeId>) -> bool {
        if let Some(settled) = &self.settled_count
            && settled.index == input.state.index
            && settled.evaluators == evaluators
            && settled.reporters == reporters
            && settled.panic_thresholds == input.times.panics
        {
            return false;
        }
        let panic_thresholds = input.times.panics.clone();
        self.settled_count = Some(SettledCount { index: input.state.index, evaluators, reporters, panic_thresholds });
        true
    }

    pub(super) fn count_again(&mut self) {
        self.settled_count = None;
    }

    /// Returns the pools with failed backends, and the healthy ones that are new or have changed, and marks them as
    /// checked. There may be thousands of others. `None`: all is as healthy as at the last check.
    pub(super) fn take_due_pools<'a>(
        &mut self,
        state: &'a ClusterState,
        mut failing: BTreeSet<String>,
    ) -> Option<Vec<&'a String>> {
        failing.retain(|name| state.pools.get(name).is_some_and(|pool| pool.one_active.is_none()));
        let is_same_state = self.checked_at == state.index;
        if is_same_state && self.are_all_healthy && failing.is_empty() {
            return None;
        }

        self.checked_at = state.index;
        self.are_all_healthy = true;
        let mut names = Vec::new();
        for (name, pool) in state.pools.iter().filter(|(_, pool)| pool.one_active.is_none()) {
            let has_failed_backends = !pool.down.is_empty() || !pool.unreachable.is_empty();
            if failing.contains(name) || has_failed_backends || state.pools_in_panic.contains_key(name) {
                self.are_all_healthy = false;
                self.healthy.remove(name);
                names.push(name);
            } else if self.healthy.get(name).is_none_or(|known| !is_same_state && *known != pool.configured) {
                self.healthy.insert(name.clone(), pool.configured.clone());
                names.push(name);
            }
        }
        Some(names)
    }

    pub(super) fn forget_removed_pools(&mut self, state: &ClusterState) {
        self.healthy.retain(|name, _| state.pools.contains_key(name));
    }
}
