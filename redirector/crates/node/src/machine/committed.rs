//! Applies a committed state: members, configuration, checks and slots, in this order.
//!
//! If a part fails, it is tried again every 5 s. Until it succeeds, `apply` and `get nodes` name the node and the
//! reason. The slots are updated even while an earlier part fails, but the leader does not count such a state as
//! applied.

use anyhow::{Context as _, Result, anyhow};
use redirector_policy::backend::catalog::AdminState;
use redirector_policy::event::Event;
use redirector_tables::liveness::LivenessTables as _;
use redirector_types::time::Time;

use super::Node;
use super::context::{Context, MapTypes};
use super::input::{CommittedState, Installed};
use super::output::Output;
use super::steps::Step;
use crate::configuration::confirm::QuorumRole;

impl Node {
    pub(super) fn read_state(&mut self) {
        self.target = None;
        self.quiet = None;
        self.outputs.push_back(Output::ReadState);
    }

    pub(super) fn handle_state(&mut self, committed: CommittedState) {
        if !self.reconciler.is_behind(&committed.state) {
            return;
        }
        // New keys are saved before the next step, so that no report confirms keys that a restart would lose.
        self.outputs.push_back(Output::ApplyMembers(committed.state.clone()));
        self.target = Some(committed);
        self.steps.schedule(Step::Configuration);
    }

    pub(super) fn apply_configuration(&mut self, context: &Context<'_, impl MapTypes>, now: Time) {
        let Some(CommittedState { state, lacks_running_version, has_new_additions }) = &self.target else { return };

        // An isolated node keeps its slots, but not its configuration: it may need new addresses to reach its peers.
        let was_deferred = self.reconciler.awaited().is_some();
        if !self.reconciler.should_defer(state, &context.desired.slots, &context.liveness.alive(), now) {
            self.steps.schedule(Step::Backends);
            self.steps.schedule(Step::Slots);
        } else if !was_deferred {
            tracing::warn!("node was isolated: keeping the current slot table until peers have its flows");
        }

        // The log has lost the running version. Installing its older one would undo the operator's change.
        if *lacks_running_version {
            return;
        }
        if self.reconciler.is_newer(state) || *has_new_additions {
            self.outputs.push_back(Output::Install(state.clone()));
        } else {
            self.cannot_catch_up = false;
            self.steps.record(Step::Configuration, Ok(()));
        }
        self.steps.schedule(Step::RemovedBackends);
    }

    pub(super) fn handle_installed(&mut self, result: Result<Installed>) {
        let Some(CommittedState { state, .. }) = &self.target else { unreachable!("no installation was requested") };
        let is_listed = state.config.content.objects.lists_member(self.controller.me());
        match result {
            Ok(Installed::Later) => return,
            Ok(installed) => {
                self.is_unlisted = false;
                self.cannot_catch_up = false;
                self.reconciler.set_active_version(state.config.version);
                self.steps.record(Step::Configuration, Ok(()));
                if installed == Installed::Changed {
                    self.steps.schedule(Step::Checks);
                }
                self.steps.schedule(Step::Planner);
                self.steps.schedule(Step::Addresses);
            }
            Err(error) => {
                self.is_unlisted = !is_listed;
                self.cannot_catch_up |= is_listed && !self.record().may_serve();
                let error =
                    if is_listed { error } else { anyhow!("the cluster's configuration has no [[member]] for it") };
                self.steps.record(Step::Configuration, Err(error));
            }
        }
        self.update_membership();
    }

    pub(super) fn check_confirmation(&mut self, context: &Context<'_, impl MapTypes>, now: Time) {
        let Some(raft) = &context.raft else { return };
        let role = if !raft.has_quorum {
            QuorumRole::NoQuorum
        } else if raft.leader == Some(self.controller.me()) {
            QuorumRole::Leader
        } else {
            QuorumRole::Follower
        };
        let revert = self.confirmation.poll(context.running, raft.state.as_deref(), role, now);
        self.outputs.extend(revert.map(Output::Revert));
    }

    /// A node that is no longer a member gives up its VIPs, and leadership.
    pub(super) fn update_membership(&mut self) {
        let is_removed = self.is_unlisted || self.is_refused;
        if is_removed && !self.record().is_removed {
            self.outputs.push_back(Output::Event(Event::Removed));
        }
        self.controller.set_removed(is_removed);
        if is_removed {
            self.outputs.push_back(Output::Resign);
        }
    }

    pub(super) fn restore_removed_backends(&mut self) {
        let Some(CommittedState { state, lacks_running_version: false, .. }) = &self.target else { return };
        if state.pools.values().any(|pool| pool.removed_backends().next().is_some()) {
            self.outputs.push_back(Output::RestoreRemovedBackends(state.clone()));
        }
    }

    pub(super) fn handle_checks_configured(&mut self, result: Result<()>) {
        if result.is_ok() && self.steps.has_failed(Step::Checks) {
            // The leader and clients still wait for the state that was incomplete.
            self.steps.schedule(Step::ReadState);
        }
        self.steps.record(Step::Checks, result);
    }

    /// Writes slots and Maglev entries, also if an earlier step has failed: packets must follow the cluster's owners.
    pub(super) fn write_slots(&mut self, context: &mut Context<'_, impl MapTypes>) {
        // The step may have been scheduled for an older state, which was not deferred.
        if self.reconciler.awaited().is_some() {
            return;
        }
        let Some(CommittedState { state, lacks_running_version, .. }) = self.target.take() else { return };
        assert!(state.index >= self.reconciler.installed(), "the maps must not return to an older state");

        let followed = self.reconciler.followed();
        if followed.is_none_or(|followed| followed.vips != state.vips || followed.vip_moves != state.vip_moves) {
            self.steps.schedule(Step::Addresses);
        }

        let has_failed = self.steps.has_failed(Step::Configuration) || self.steps.has_failed(Step::Checks);
        let is_complete = !lacks_running_version && !has_failed;
        assert!(!is_complete || !self.reconciler.is_newer(&state), "a state is complete only with its configuration");
        let result =
            self.reconciler.apply_state(&state, is_complete, context.desired, context.tables, context.liveness);
        if result.is_ok() {
            self.outputs.push_back(Output::StateApplied(self.problem().filter(|_| !is_complete).cloned()));
        }
        // The state may have switched a pool away from a draining backend.
        if context.desired.catalog.backends.values().any(|backend| backend.admin == AdminState::Draining) {
            self.steps.schedule(Step::Drains);
        }
        self.steps.record(Step::Slots, result.context("cannot write slots and Maglev entries"));
    }
}
