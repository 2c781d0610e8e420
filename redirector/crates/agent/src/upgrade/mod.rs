//! This member's part of a rolling upgrade. The leader gives one member at a time its *turn*. The new binary then runs
//! *on trial*, as the child of a *guard* process that keeps it or rolls back.
//!
//! ```text
//! old agent ─ exec ─► guard, of the old binary ─ exec ─► agent of the binary that has won
//!                       └─► child: new agent, on trial
//! ```
//!
//! The process keeps its pid, so any process manager works. Binaries come from this host's disk only.
//!
//! | file | part |
//! |---|---|
//! | `node.rs` | whether this node and its peers are ready for the upgrade |
//! | `turn.rs` | the steps of an agent without a guard: check, restart, and the result |
//! | `trial.rs` | the steps of an agent on trial: validate, watch, keep or give up |
//! | `check.rs` | the check of a binary before it runs |
//! | `guard.rs` | the guard, and which binary runs after a start |
//! | `process.rs` | how these processes start each other |
//! | `store.rs` | copies of binaries, and the record that outlives a reboot |
//!
//! Both releases read the record, the check's output and the messages to the guard: keep these formats compatible.

mod check;
mod guard;
mod node;
mod process;
mod store;
#[cfg(test)]
mod tests;
mod trial;
mod turn;

use std::path::Path;

pub use check::check_own_binary;
pub use guard::launch;
pub(crate) use node::NodeReadiness;
pub use process::Ending;
use process::Role;
use redirector_config::NodeConfig;
use redirector_health::backend::test_packets::PacketTest;
use redirector_policy::planner::TurnReport;
use redirector_policy::state::{ClusterState, Turn};
use redirector_policy::upgrade::Condition;
use redirector_types::node::NodeId;
use store::Store;
use trial::OnTrial;
use turn::OwnTurn;

use crate::event_log::EventLog;

/// This member's part of a rolling upgrade.
pub(super) struct Upgrade {
    me: NodeId,
    work: Work,
    report: Option<TurnReport>,
}

enum Work {
    OwnTurn(Box<OwnTurn>),
    OnTrial(Box<OnTrial>),
}

impl Upgrade {
    /// Continues from the record in the data directory. `file` is the node's configuration file.
    pub(super) fn start(file: &Path, node: &NodeConfig, event_log: &EventLog) -> Self {
        let store = Store::new(&node.data_dir);
        let work = match store.read().trial {
            Some(trial) if Role::own() == Role::OnTrial => Work::OnTrial(Box::new(OnTrial::new(trial))),
            trial => Work::OwnTurn(Box::new(OwnTurn::new(file, store, trial, event_log.clone()))),
        };
        Self { me: node.id, work, report: None }
    }

    /// Returns whether [`Self::update`] has something to do.
    pub(super) fn is_due(&self, state: &ClusterState) -> bool {
        let is_idle = matches!(&self.work, Work::OwnTurn(work) if work.is_idle());
        self.own_turn(state).is_some() || !is_idle
    }

    /// Takes the next step. It waits for nothing, and must be called about twice a second while it is due.
    pub(super) fn update(&mut self, state: &ClusterState, condition: Condition, packet_test: Option<PacketTest>) {
        let turn = self.own_turn(state);
        self.report = match &mut self.work {
            Work::OwnTurn(work) => work.update(state, turn, condition, packet_test),
            Work::OnTrial(work) => work.update(state, turn, condition, packet_test),
        };
    }

    /// Returns the progress of this member's turn, for the leader.
    pub(super) fn report(&self) -> Option<TurnReport> {
        self.report.clone()
    }

    /// Returns the command that execs the guard, if the agent must stop for it now.
    pub(super) fn restart(&self) -> Option<Ending> {
        match &self.work {
            Work::OwnTurn(work) => work.guard().map(|binary| Ending::replace(binary, Role::Guard)),
            Work::OnTrial(_) => None,
        }
    }

    fn own_turn(&self, state: &ClusterState) -> Option<Turn> {
        state.turn().filter(|turn| turn.node == self.me)
    }
}
