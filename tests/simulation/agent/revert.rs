//! Reverts a version that was not confirmed in time, when the node asks for it.

use redirector_cluster::raft::commands;
use redirector_node::Input;
use redirector_node::configuration::confirm::{Revert, RunningVersion};
use redirector_policy::state::Origin;
use redirector_types::time::Time;

use super::outputs::DiskWrite;
use super::{Agent, compile};
use crate::data_plane::Plane;
use crate::disk::Committed;

/// The number of the agent's own proposals. The operator's changes begin at 1.
const OWN_CHANGE: u64 = 0;

/// Returns the record of a node that has returned to the version before.
fn reverted(running: &Committed) -> Committed {
    let mut history = running.history.clone();
    let (_, content) = history.rewind(&running.content).expect("an unconfirmed version is never the first");
    Committed { version: running.version, content, history, is_reverted: true }
}

impl Agent {
    /// Returns whether the node has reverted its last version by itself.
    pub(crate) fn has_reverted(&self) -> bool {
        self.running.as_ref().is_some_and(|running| running.is_reverted)
    }

    /// Returns whether the maps have a committed configuration already, since this node has reverted to it.
    pub(super) fn has_reverted_to(&self, committed: &Committed) -> bool {
        let is_same = self.running.as_ref().is_some_and(|running| running.content == committed.content);
        self.has_reverted() && is_same && !committed.history.is_unconfirmed()
    }

    pub(super) fn running_version(&self) -> RunningVersion {
        let Some(Committed { version, is_reverted, .. }) = self.running else { return RunningVersion::default() };
        RunningVersion { version, confirm_within: self.config.confirm_within, is_reverted }
    }

    pub(super) fn revert(&mut self, revert: Revert, now: Time) {
        let saved = self.running.as_ref().expect("only a committed version awaits a confirmation");
        let content = match revert {
            Revert::Locally => {
                self.write = Some(DiskWrite::begin(reverted(saved), now));
                return;
            }
            Revert::Propose => reverted(saved).content,
            Revert::ProposeRunning => saved.content.clone(),
        };
        let command = commands::apply(&content, Origin::default(), Some(saved.version), self.coordinator.state());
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
        self.running = Some(saved);
        self.node.handle(Input::TablesChanged, now);
        self.node.handle(Input::AddressesStale, now);
    }
}
