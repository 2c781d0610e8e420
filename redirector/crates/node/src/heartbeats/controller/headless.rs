//! Decides when peers without an agent must use [headless forwarding](redirector_ebpf::pipeline::headless).

use std::time::Duration;

use redirector_policy::state::LogIndex;
use redirector_tables::desired::DesiredTables;
use redirector_tables::liveness::LivenessTables;
use redirector_types::node::{NodeId, name};
use redirector_types::time::Time;

use super::readiness::FLOW_SYNC_TIMEOUT;
use super::{CommittedView, LivenessController};
use crate::flow_sync::FlowSyncStatus;
use crate::heartbeats::detector::AGENT_TIMEOUT;

impl LivenessController {
    /// Returns whether a peer replies, and its agent is active.
    pub(crate) fn has_active_agent(&self, peer: NodeId) -> bool {
        self.node_status.get(&peer).is_some_and(|status| Duration::from_millis(status.agent_age.into()) < AGENT_TIMEOUT)
    }

    /// Asks for headless forwarding when a peer without an agent may use a failed backend. The request ends when the
    /// peer's agent is back, and has the committed state and the flows of this node.
    pub(crate) fn update_headless_peers(
        &mut self,
        maps: &impl LivenessTables,
        desired: &DesiredTables,
        delivered: Option<&FlowSyncStatus>,
        committed: CommittedView<'_>,
        time: Time,
    ) {
        let before = std::mem::take(&mut self.headless_peers);
        let alive = maps.alive();
        for &node in self.node_status.keys().filter(|node| alive.is_alive(node.0)) {
            let is_away = !self.has_active_agent(node);
            if !is_away && !before.contains_key(&node) {
                continue;
            }
            let heard = self.live_links(maps, time).filter(|(peer, _)| *peer == node);
            let applied = heard.map(|(_, heard)| heard.applied.load()).max().unwrap_or(0);
            let has_caught_up = applied >= maps.local_status().applied.load()
                && delivered.is_none_or(|delivered| delivered.to.contains(&node));
            let last_away = match before.get(&node) {
                Some(_) if is_away => time,
                Some(&at) if !has_caught_up && time - at < FLOW_SYNC_TIMEOUT => at,
                Some(_) => continue,
                None if !may_use_failed_backend(LogIndex(applied), desired, committed) => continue,
                None => {
                    tracing::warn!(
                        node = name(node),
                        "a backend has failed: the node without an agent must forward headless"
                    );
                    time
                }
            };
            self.headless_peers.insert(node, last_away);
        }
    }
}

/// Returns whether tables from the log index `applied` may send new flows to a backend that this node avoids.
fn may_use_failed_backend(applied: LogIndex, desired: &DesiredTables, committed: CommittedView<'_>) -> bool {
    let has_substitutes =
        desired.overlay.pool_overrides.values().any(|pool_override| pool_override.substitutes[0] != 0);
    let has_changed = matches!(committed, CommittedView::On(state) if state.has_failure_since(applied));
    has_changed || has_substitutes || !desired.overlay.on_backup.is_empty()
}
