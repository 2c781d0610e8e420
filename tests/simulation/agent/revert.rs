//! Carries out the steps of the product's `Confirmation`, which reverts a version that was not confirmed in time.

use std::time::Duration;

use redirector_cluster::raft::commands;
use redirector_node::Input;
use redirector_node::configuration::confirm::{Confirmation, RunningVersion, Step};
use redirector_policy::state::Origin;
use redirector_types::time::Time;

use super::outputs::DiskWrite;
use super::{Agent, compile};
use crate::MS;
use crate::data_plane::Plane;
use crate::disk::Committed;

/// The number of the agent's own proposals. The operator's changes begin at 1.
const OWN_CHANGE: u64 = 0;

/// What an agent needs to revert its configuration.
#[derive(Default)]
pub(super) struct Revert {
    /// The record of the configuration in the maps. `None` before the first committed one.
    pub(super) running: Option<Committed>,
    confirmation: Confirmation,
}

impl Revert {
    /// Goes on with the configuration on disk.
    pub(super) fn new(saved: Option<Committed>, wall_clock: u64, now: Time) -> Self {
        let Some(saved) = saved else { return Self::default() };
        let age = Duration::from_millis(wall_clock / MS - saved.history.present.at_ms);
        Self { confirmation: Confirmation::resume(saved.version, Some(age), now), running: Some(saved) }
    }

    /// Returns whether the maps have a committed configuration already, since this node has reverted to it.
    pub(super) fn has_reverted_to(&self, committed: &Committed) -> bool {
        let is_same = |running: &Committed| running.is_reverted && running.content == committed.content;
        self.running.as_ref().is_some_and(is_same) && !committed.history.is_unconfirmed()
    }
}

/// Returns the record of a node that has returned to the version before.
fn reverted(running: &Committed) -> Committed {
    let mut history = running.history.clone();
    let (_, content) = history.rewind(&running.content).expect("an unconfirmed version is never the first");
    Committed { version: running.version, content, history, is_reverted: true }
}

impl Agent {
    /// Returns whether the node has reverted its last version by itself.
    pub(crate) fn has_reverted(&self) -> bool {
        self.revert.running.as_ref().is_some_and(|running| running.is_reverted)
    }

    /// Reverts the running version if it was not confirmed in time.
    pub(super) fn check_confirmation(&mut self, now: Time) {
        let Some(saved) = self.revert.running.as_ref().filter(|_| self.write.is_none()) else { return };
        let running = RunningVersion {
            version: saved.version,
            confirm_within: self.config.confirm_within,
            is_reverted: saved.is_reverted,
        };
        let status = self.status();
        let state = self.coordinator.state();
        let content = match self.revert.confirmation.poll(running, state, &status, now) {
            Step::Wait => return,
            Step::RevertLocally => {
                self.write = Some(DiskWrite::begin(reverted(saved), now));
                return;
            }
            Step::Propose => reverted(saved).content,
            Step::ProposeRunning => saved.content.clone(),
        };
        let command = commands::apply(&content, Origin::default(), Some(saved.version), state);
        self.coordinator.propose(&command, OWN_CHANGE);
    }

    /// Writes the previous configuration to the maps, after it is on disk.
    pub(super) fn finish_local_revert(&mut self, saved: Committed, plane: &mut Plane, now: Time) {
        let config = saved.config(&self.config).unwrap_or_else(|wrong| panic!("{wrong}"));
        let mut desired = compile(&config, plane);
        self.node.handle(Input::Reverted(saved.version), now);
        self.node.reconciler().add_reverted(&self.desired, &mut desired);
        self.node.prepare_tables(&self.desired, &mut desired, Some(self.coordinator.state()), now);
        plane.install(&desired);
        self.desired = desired;
        self.config = config;
        self.revert.running = Some(saved);
        self.node.handle(Input::TablesChanged, now);
        self.node.handle(Input::AddressesStale, now);
    }
}
