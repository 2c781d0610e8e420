//! Plans the states of nodes: down, syncing, up and drained.
//!
//! After a partition, the nodes of the minority stay down until all of them have sent their flows to the owners, for at
//! most 8 s. Until then they keep their own slots, so no packet reaches an owner before its flow does.

use std::cmp::Reverse;

use redirector_types::time::Time;

use super::{Planner, has_lasted, track_since};
use crate::state::{ClusterState, Command, ServingState};

impl Planner {
    /// Updates since when each node is suspect, healthy, or without an agent.
    pub(super) fn watch(&mut self, state: &ClusterState, now: Time) {
        for &id in state.members.keys() {
            let is_suspect = self.quorum_reports(state, id, now, |report| &report.suspects);
            let mut reports = state.members.keys().filter_map(|&other| self.report(other, now));
            let is_suspect_to_anyone = reports.any(|report| report.suspects.contains(&id));
            track_since(&mut self.suspected_since, id, is_suspect, now);
            let is_healthy = !is_suspect_to_anyone && self.report(id, now).is_some();
            track_since(&mut self.healthy_since, id, is_healthy, now);
            let is_unreachable = self.quorum_reports(state, id, now, |report| &report.unreachable_agents);
            track_since(&mut self.unreachable_since, id, is_unreachable, now);
        }
    }

    /// Plans the next change of a node's [`ServingState`].
    pub(super) fn serving_state(&mut self, state: &ClusterState, now: Time) -> Option<Command> {
        self.set_target(state, now);
        let mut nodes = state.members.iter().filter(|(_, member)| !member.is_witness());
        let dead = state.present_nodes().filter(|id| has_lasted(&self.suspected_since, id, self.timeouts.down, now));
        // Two nodes that cannot reach each other suspect each other. The one that reports and is healthier stays.
        if let Some(id) = dead.min_by_key(|&id| (self.report(id, now).map(|report| report.share), Reverse(id))) {
            return Some(Command::NodeDown { id, incarnation: state.members[&id].incarnation });
        }

        let back = if self.awaits_returning_nodes(state, now) { self.timeouts.back_max } else { self.timeouts.back };
        nodes.find_map(|(&id, member)| {
            let incarnation = member.incarnation;
            let report = self.report(id, now)?;
            let is_back = member.serving_state == ServingState::Down && has_lasted(&self.healthy_since, &id, back, now);
            // A node with a new incarnation has lost its maps, and must sync even if it was never marked down.
            if report.incarnation > incarnation || (is_back && report.incarnation == incarnation) {
                return Some(Command::NodeSyncing { id, incarnation: report.incarnation });
            }
            let is_ready = member.serving_state == ServingState::Syncing && report.incarnation == incarnation;
            let is_up =
                is_ready && self.has_its_flows(state, id, report) && self.has_all_pool_overrides(state, report, now);
            is_up.then_some(Command::NodeUp { id, incarnation })
        })
    }

    /// Returns whether a node that returns from a partition may have flows that the owners lack. Each pair of agents
    /// reconnects after its own backoff, and a syncing node from the same side would forward these flows too early.
    fn awaits_returning_nodes(&self, state: &ClusterState, now: Time) -> bool {
        let down = state.members.iter().filter(|(_, member)| member.serving_state == ServingState::Down);
        let mut returning = down.map(|(id, _)| *id).filter(|id| !self.suspected_since.contains_key(id));
        returning.any(|id| {
            // A node learns that it was down only when it has caught up with the log.
            let has_caught_up = has_lasted(&self.healthy_since, &id, self.timeouts.report, now);
            !has_caught_up || self.report(id, now).is_none_or(|report| report.is_sending_flows)
        })
    }

    /// Finds a node that has completed its drain, or a drained one that serves again.
    pub(super) fn draining(&mut self, state: &ClusterState, now: Time) -> Option<Command> {
        for (&id, member) in &state.members {
            let report = self.report(id, now);
            if member.drained && report.is_some_and(|report| report.serves_while_draining) {
                return Some(Command::ResumeDrain(id));
            }
            // The withdrawal must last too: a last resort loses its VIPs for a moment when a faulty peer's agent restarts.
            let has_withdrawn = report.is_some_and(|report| report.has_withdrawn);
            let is_idle =
                member.draining && !member.drained && state.watched_node() != Some(id) && state.owns_nothing(id);
            track_since(&mut self.idle_since, id, is_idle && has_withdrawn, now);
        }
        self.idle_since.retain(|id, _| state.members.contains_key(id));
        self.idle_since.iter().find_map(|(&id, &since)| {
            (!state.holds_lease(id) && now - since >= self.timeouts.draining).then_some(Command::CompleteDrain(id))
        })
    }
}
