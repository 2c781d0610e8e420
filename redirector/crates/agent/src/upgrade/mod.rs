//! This member's part of a rolling upgrade. The leader advances the upgrade based on the reports of this module.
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
//! Two releases share the record, the output of the check, and the lines to the guard. These formats may only grow.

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
pub use process::Ending;
use process::Role;
use redirector_config::NodeConfig;
use redirector_health::backend::test_packets::PacketTest;
use redirector_policy::planner::TurnReport;
use redirector_policy::state::{ClusterState, Turn};
use redirector_types::node::NodeId;
use store::Store;
use trial::OnTrial;
use turn::OwnTurn;

use crate::event_log::EventLog;

const NO_QUORUM: &str = "it has no quorum";

/// What a member knows about itself and its peers during its turn.
#[derive(Debug, Default)]
pub(super) struct Condition {
    /// Why the member is not ready, for example because it is still syncing.
    not_ready: Option<String>,
    /// Why the other nodes cannot carry its load now.
    capacity_shortfall: Option<String>,
    /// Why a drain would break connections.
    drain_impact: Option<String>,
    /// Why packets would be lost while the drained node has no data plane.
    unload_impact: Option<String>,
    /// Whether another node could get its slots.
    can_drain: bool,
    /// False for a witness.
    has_data_plane: bool,
    /// `None` while the node does not serve.
    packet_test: Option<PacketTest>,
    packets: PacketCounts,
}

impl Condition {
    /// Returns the condition of a witness.
    pub(super) fn of_witness(has_quorum: bool) -> Self {
        Self { not_ready: (!has_quorum).then(|| NO_QUORUM.to_owned()), ..Self::default() }
    }
}

/// Counters of clients' packets.
#[derive(Clone, Copy, Debug, Default)]
struct PacketCounts {
    /// Packets that XDP has forwarded.
    forwarded: u64,
    /// Packets that it has dropped for a reason that no configuration asks for.
    dropped: u64,
}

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
        self.own_turn(state).is_some() || !matches!(&self.work, Work::OwnTurn(work) if work.is_idle())
    }

    /// Takes the next step. It waits for nothing, and must be called about twice a second while it is due.
    pub(super) fn update(&mut self, state: &ClusterState, condition: Condition) {
        let turn = self.own_turn(state);
        self.report = match &mut self.work {
            Work::OwnTurn(work) => work.update(state, turn, condition),
            Work::OnTrial(work) => work.update(state, turn, condition),
        };
    }

    /// Returns the progress of this member's turn, for the leader.
    pub(super) fn report(&self) -> Option<TurnReport> {
        self.report.clone()
    }

    /// Returns the guard, if the agent must now stop and start it.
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
