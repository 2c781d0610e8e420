//! Plans the moves of slots to their target owners.
//!
//! A node gets a slot only after it has the slot's flows. A new first or second owner is first ranked behind the
//! present ones, so that it receives copies of the flows. It takes its rank when it reports that it has them.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::{NodeReport, Planner, rollout};
use crate::slots;
use crate::slots::{FULL_SHARE, Ranks};
use crate::state::{ClusterState, Command, LogIndex, Slot};

/// One command moves at most the number of all slots divided by this.
const MAX_FRACTION: usize = 16;

/// The target ranks of all slots. Cached, since they take a while to compute.
#[derive(Default)]
pub(super) struct Target {
    weights: Vec<(NodeId, u32)>,
    ranks: Vec<Ranks>,
}

/// Log indexes of recent slot changes with their times, while packets are forwarded to previous owners.
#[derive(Default)]
pub(super) struct Forwarding {
    changed: VecDeque<(LogIndex, Time)>,
    /// The nodes that stay previous owners.
    kept: BTreeSet<NodeId>,
}

impl Planner {
    /// Plans the next move of slots towards their target.
    pub(super) fn slots(&mut self, state: &ClusterState, now: Time) -> Option<Command> {
        self.set_target(state, now);
        let with_targets = || state.slots.iter().zip(&self.target.ranks);
        // Compare with the target first: that is cheap, and nearly all slots are on target nearly always.
        let first = with_targets().position(|(slot, target)| {
            slot.ranks != *target && self.next_ranks(state, slot, *target, now) != slot.ranks
        })?;

        let batch = with_targets().skip(first).take(state.slots.len().div_ceil(MAX_FRACTION));
        let ranks: Vec<Ranks> = batch.map(|(slot, target)| self.next_ranks(state, slot, *target, now)).collect();
        for (slot, [owner, ..]) in state.slots[first..].iter().zip(&ranks) {
            assert!(slot.ranks[0] == NodeId::NONE || slot.ranks.contains(owner), "a new owner must have had replicas");
        }
        Some(Command::MoveSlots { first: first as u32, ranks })
    }

    /// Returns whether a node is ranked in every slot where it should be first or second, and has the flows of all its
    /// slots.
    pub(super) fn has_its_flows(&self, state: &ClusterState, id: NodeId, report: &NodeReport) -> bool {
        state.slots.iter().zip(&self.target.ranks).all(|(slot, target)| {
            if slot.ranks.contains(&id) { report.resynced >= slot.since } else { !target[..2].contains(&id) }
        })
    }

    /// Updates the target ranks. Nodes with an unreachable agent get no slots, unless all agents are unreachable. Each
    /// node's weight is reduced by its health, unless all nodes are unhealthy.
    pub(super) fn set_target(&mut self, state: &ClusterState, now: Time) {
        let mut weights = state.weights();
        // Nodes that reach no backend pass their packets on to the other nodes of a slot, so these must keep their slots.
        let all_abstain = self.evaluators(state, now).is_empty();
        weights.retain(|(id, _)| {
            self.unreachable_since.get(id).is_none_or(|&at| now - at < self.timeouts.agent_down)
                || (all_abstain && self.target.weights.iter().any(|(kept, _)| kept == id))
        });
        if weights.is_empty() {
            weights = state.weights();
        }
        let shares: Vec<u8> = weights.iter().map(|&(id, _)| self.share(state, id, now)).collect();
        if shares.iter().any(|share| *share != 0) && shares.iter().any(|share| *share != FULL_SHARE) {
            weights.iter_mut().zip(shares).for_each(|((_, weight), share)| *weight *= u32::from(share));
            weights.retain(|&(_, weight)| weight != 0);
        }
        rollout::add_small_share(state, &mut weights);
        if (&self.target.weights, self.target.ranks.len()) != (&weights, state.slots.len()) {
            self.target.ranks = slots::target(&weights, state.slots.len());
            self.target.weights = weights;
        }
    }

    /// Plans the end of forwarding to previous owners. `new_flows` is the timeout of flows that are not assured.
    pub(super) fn previous_owners(&mut self, state: &ClusterState, new_flows: Duration, now: Time) -> Option<Command> {
        if self.has_owner_without_replicas(state) {
            return None;
        }
        // A node without an agent has not replicated its newest connections. It stays a previous owner, or they would
        // break.
        self.forwarding.keep(self.unreachable_since.keys().copied().collect());
        self.forwarding.step(state, now, self.timeouts.forwarding.max(new_flows))
    }

    /// Returns whether some slot's owner has no agent, and so lacks the newest flows of the previous owner. The
    /// previous owner must keep serving them until the agent is back or the slot has moved again.
    fn has_owner_without_replicas(&self, state: &ClusterState) -> bool {
        let mut moved = state.slots.iter().filter(|slot| slot.previous != NodeId::NONE);
        !self.unreachable_since.is_empty() && moved.any(|slot| self.unreachable_since.contains_key(&slot.ranks[0]))
    }

    /// Returns the share of slots that a node's health allows, in quarters. A failing disk may delay a node's report,
    /// so its heartbeats to other nodes count too.
    fn share(&self, state: &ClusterState, id: NodeId, now: Time) -> u8 {
        if self.quorum_reports(state, id, now, |report| &report.unhealthy_peers) {
            return 0;
        }
        self.report(id, now).map_or(FULL_SHARE, |report| report.share.min(FULL_SHARE))
    }

    /// Returns whether a node is a slot's primary, or has confirmed that it has replicas of the slot's flows.
    fn has_flows(&self, state: &ClusterState, slot: &Slot, id: NodeId, now: Time) -> bool {
        let is_replica = slot.ranks.contains(&id) && state.is_up(id);
        id == slot.ranks[0] || (is_replica && self.report(id, now).is_some_and(|report| report.resynced >= slot.since))
    }

    /// Returns the next ranks of a slot on the way to `target`.
    fn next_ranks(&self, state: &ClusterState, slot: &Slot, target: Ranks, now: Time) -> Ranks {
        let [primary, secondary, ..] = slot.ranks;
        if target[0] == NodeId::NONE {
            return slot.ranks;
        }
        let is_ready = |id: &NodeId| *id == NodeId::NONE || self.has_flows(state, slot, *id, now);
        if primary == NodeId::NONE || target[..2].iter().all(is_ready) {
            return target;
        }

        // Rank the new owners behind the present ones, so that they receive the flows.
        let ranks = slots::first_distinct([primary, secondary].into_iter().chain(target));
        // If only ranks behind the second differ, a change gains nothing.
        if target[..2].iter().all(|id| slot.ranks.contains(id)) { slot.ranks } else { ranks }
    }
}

impl Forwarding {
    /// Sets the nodes that stay previous owners. A change restarts the time, since a returned agent must send its flows.
    fn keep(&mut self, nodes: BTreeSet<NodeId>) {
        if self.kept != nodes {
            self.kept = nodes;
            self.changed.clear();
        }
    }

    /// Clears the previous owners of slots that changed at least `min_age` ago.
    fn step(&mut self, state: &ClusterState, now: Time, min_age: Duration) -> Option<Command> {
        let mut clearable =
            state.slots.iter().filter(|slot| slot.previous != NodeId::NONE && !self.kept.contains(&slot.previous));
        let Some(newest) = clearable.clone().map(|slot| slot.since).max() else {
            self.changed.clear();
            return None;
        };
        if self.changed.back().is_none_or(|&(version, _)| version < newest) {
            self.changed.push_back((newest, now));
        }
        // Take all changes that are due. Slots move faster than the planner ticks, so one change per tick would lag by
        // seconds.
        let due = self.changed.partition_point(|(_, at)| now - *at >= min_age);
        let (unchanged_since, _) = self.changed.drain(..due).next_back()?;
        let is_due = clearable.any(|slot| slot.since <= unchanged_since);
        is_due.then(|| Command::ClearPreviousOwners { unchanged_since, except: self.kept.clone() })
    }
}
