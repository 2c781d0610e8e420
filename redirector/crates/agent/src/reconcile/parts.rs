//! Records which parts of a node do not have their wanted version.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::Result;
use redirector_policy::state::ClusterState;

/// A part of a node that follows the committed state or this host. Dirty parts are updated in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Part {
    /// The committed configuration: on disk, then in the maps.
    Configuration,
    /// Heartbeats with their keys, checks of backends, and flow sync. They use the ids in the maps.
    Checks,
    /// Slots and Maglev entries, from the state that [`Part::Configuration`] has taken.
    Slots,
    /// The addresses of this host's interfaces in the maps, and the paths that follow its routes.
    Interfaces,
    /// The MAC addresses of next hops in the maps.
    NextHops,
    /// The planner's settings, and proposals that are due.
    Planner,
    /// The list of VIPs, and their planned holders.
    Vips,
    /// The alive bits, the states of backends, and the report to the leader.
    Peers,
    /// What the VIP thread knows about alive nodes.
    VipView,
}

impl Part {
    /// Returns whether the part is updated while slow work prepares a change. Failover needs these. The others would
    /// change what the work is based on, or get ahead of it.
    fn runs_while_waiting(self) -> bool {
        matches!(self, Self::Checks | Self::Peers | Self::VipView)
    }
}

/// The parts that are dirty, and those that have failed.
#[derive(Debug, Default)]
pub struct Parts {
    dirty: BTreeSet<Part>,
    /// Why the last update has failed. Only a successful update removes an entry.
    failures: BTreeMap<Part, String>,
    /// The state for [`Part::Slots`], and whether this node uses its configuration.
    pub(super) next_slots: Option<(Arc<ClusterState>, bool)>,
}

impl Parts {
    /// Marks a part as dirty.
    pub fn mark(&mut self, part: Part) {
        self.dirty.insert(part);
    }

    /// Marks the parts that have failed, and those whose events can get lost.
    pub fn mark_for_repair(&mut self) {
        self.dirty.extend(self.failures.keys());
        self.dirty.extend([Part::Configuration, Part::Interfaces, Part::NextHops, Part::Planner, Part::Vips]);
    }

    /// Returns why this node has not applied the committed state completely.
    pub(crate) fn problem(&self) -> Option<&String> {
        self.failures.values().next()
    }

    /// Returns whether the last update of a part has failed.
    pub(crate) fn has_failed(&self, part: Part) -> bool {
        self.failures.contains_key(&part)
    }

    /// Returns the first dirty part that can be updated now. It is clean from then on.
    pub(super) fn take_dirty(&mut self, is_waiting: bool) -> Option<Part> {
        let part = *self.dirty.iter().find(|part| !is_waiting || part.runs_while_waiting())?;
        self.dirty.take(&part)
    }

    /// Records the result of an update.
    pub(crate) fn record(&mut self, part: Part, result: Result<()>) {
        let Err(error) = result else {
            self.failures.remove(&part);
            return;
        };
        let problem = format!("{error:#}");
        // Logged once, since a node may try again many times per second.
        if self.failures.get(&part) != Some(&problem) {
            tracing::error!(?part, "cannot apply the committed state, will retry: {problem}");
        }
        self.failures.insert(part, problem);
    }
}
