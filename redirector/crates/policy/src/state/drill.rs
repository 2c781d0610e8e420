//! The record of the last failover drill. A drill is committed before it begins, so two never begin at the same time.

use redirector_types::node::NodeId;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{ClusterState, CommandError, LogIndex};

/// A drill: a node becomes unreachable on purpose.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Drill {
    /// The node.
    pub node: NodeId,
    /// The log index of its start. In a proposal: that of the drill before it.
    pub index: LogIndex,
    /// When it was proposed, by that node's wall clock, in ms since 1970.
    pub started_at_ms: u64,
    /// How long the node is unreachable.
    pub duration_ms: u64,
    /// `None` while it runs, or if the agent that watched it has ended.
    pub result: Option<DrillResult>,
}

/// What a drill has shown. Times count from the start of the outage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DrillResult {
    /// Time until another node suspected it. `None`: none did.
    pub detect_ms: Option<u64>,
    /// Time until other nodes served its traffic, and no client's packet was lost on it any more.
    pub gap_ms: Option<u64>,
    /// Whether the node has come back, and the cluster is redundant again.
    pub is_redundant_again: bool,
}

impl ClusterState {
    pub(super) fn start_drill(&mut self, drill: Drill, index: LogIndex) -> Result<(), CommandError> {
        if drill.index != self.drill.map_or(LogIndex::NONE, |last| last.index) {
            return Err(CommandError::OtherDrill);
        }
        if !self.is_up(drill.node) {
            return Err(CommandError::Stale(drill.node));
        }
        self.drill = Some(Drill { index, ..drill });
        Ok(())
    }

    pub(super) fn report_drill(&mut self, node: NodeId, result: DrillResult) -> Result<(), CommandError> {
        let drill = self.drill.as_mut().filter(|drill| drill.node == node && drill.result.is_none());
        drill.ok_or(CommandError::OtherDrill)?.result = Some(result);
        Ok(())
    }
}
