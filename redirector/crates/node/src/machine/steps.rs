//! The work queue of a [`Node`](crate::Node). Inputs schedule steps, which always run in the order of [`Step`].

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;

use super::timers::Timer;

/// A unit of work. Of all pending steps, the first in this list runs next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Step {
    /// Uses a scan of the flow tables, before the tables change again.
    FlowScan,
    /// Takes the newest committed state.
    ReadState,
    /// Installs its configuration: on disk, then in the maps.
    Configuration,
    /// Restores its removed backends that may still have flows.
    RemovedBackends,
    /// Configures heartbeats, health checks and flow sync. They use the ids in the maps.
    Checks,
    /// Writes the states of backends, before Maglev entries send flows to them.
    Backends,
    /// Writes the state's slots and Maglev entries.
    Slots,
    Interfaces,
    NextHops,
    Planner,
    Addresses,
    /// Evaluates a measurement, before the next one can replace it.
    Evaluate,
    /// Measures the host, for the tick.
    Measure,
    /// Updates the alive bits and the states of backends, and reports to the leader.
    Tick,
    /// Gives up the addresses that this node cannot serve.
    Unserved,
    /// Tells the holder of addresses which nodes are alive.
    View,
    /// Samples whether this node has a quorum. Most elections end between two samples.
    Quorum,
    /// Emits the events of the steps before.
    Events,
    Audit,
    Drains,
    /// Reverts a configuration that was not confirmed in time.
    Confirmation,
    Timer(Timer),
}

impl Step {
    /// Returns whether the step runs while a background job prepares a change. The others would change what the job is
    /// based on, or get ahead of it.
    fn runs_while_busy(self) -> bool {
        let is_for_failover =
            matches!(self, Self::Checks | Self::Evaluate | Self::Measure | Self::Tick | Self::Unserved | Self::View);
        let is_bookkeeping = matches!(self, Self::Quorum | Self::Events | Self::FlowScan | Self::Drains);
        is_for_failover || is_bookkeeping || matches!(self, Self::Timer(timer) if timer != Timer::Repair)
    }
}

/// The steps that are pending, and those that have failed.
#[derive(Debug, Default)]
pub(super) struct Steps {
    pending: BTreeSet<Step>,
    /// Why the last run has failed. Only a successful run removes an entry.
    failures: BTreeMap<Step, String>,
}

impl Steps {
    pub(super) fn schedule(&mut self, step: Step) {
        self.pending.insert(step);
    }

    /// Schedules the steps that have failed, and those whose events can get lost.
    pub(super) fn schedule_repair(&mut self) {
        self.pending.extend(self.failures.keys());
        self.pending.extend([Step::ReadState, Step::Interfaces, Step::NextHops, Step::Planner, Step::Addresses]);
    }

    /// Returns why the first failed step has failed.
    pub(super) fn problem(&self) -> Option<&String> {
        self.failures.values().next()
    }

    pub(super) fn has_failed(&self, step: Step) -> bool {
        self.failures.contains_key(&step)
    }

    /// Removes and returns the first pending step that can run now.
    pub(super) fn take_next(&mut self, is_busy: bool) -> Option<Step> {
        let step = *self.pending.iter().find(|step| !is_busy || step.runs_while_busy())?;
        self.pending.take(&step)
    }

    pub(super) fn record(&mut self, step: Step, result: Result<()>) {
        let Err(error) = result else {
            self.failures.remove(&step);
            return;
        };
        let problem = format!("{error:#}");
        // Logged once, since a node may try again many times per second.
        if self.failures.get(&step) != Some(&problem) {
            tracing::error!(?step, "cannot apply the committed state, will retry: {problem}");
        }
        self.failures.insert(step, problem);
    }
}
