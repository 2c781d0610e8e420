//! Plans the steps of a rolling upgrade, from the reports of the member whose turn it is.

use std::time::Duration;

use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::{Planner, PlannerInput, TurnOutcome, track_since};
use crate::state::{ClusterState, Command, Member, Rollout, RolloutProgress, RolloutState, Step, Turn};

/// A member that is away for this long blocks the upgrade. A single late report does not.
const ABSENCE: Duration = Duration::from_secs(3);

/// How long the old agent may need to stop and to start again, besides the time limits of the new one.
const RESTART_TIME: Duration = Duration::from_secs(60);

/// A node in [`Step::Watching`] gets an average node's share of the slots, divided by this number.
const WATCHED_DIVISOR: u32 = 8;

/// What the leader knows about a turn.
struct TurnStatus<'a> {
    /// The member whose turn it is.
    member: &'a Member,
    /// What it reports about the present step.
    outcome: Option<&'a TurnOutcome>,
    /// Whether it has been away for longer than a restart and a roll-back take.
    is_lost: bool,
    /// Whether all members serve and report now.
    are_all_up: bool,
    /// Name of a member that has been away for a while.
    absent: Option<String>,
}

impl Planner {
    /// Plans the next step of a rolling upgrade.
    pub(super) fn rollout(&mut self, input: &PlannerInput<'_>, now: Time) -> Option<Command> {
        let state = input.state;
        let Some(rollout) = state.rollout.as_ref().filter(|rollout| rollout.is_active()) else {
            self.absent_since.clear();
            return None;
        };
        self.absent_since.retain(|id, _| state.members.contains_key(id));
        for (&id, member) in &state.members {
            let is_there = (member.is_witness() || state.is_up(id)) && self.report(id, now).is_some();
            track_since(&mut self.absent_since, id, !is_there, now);
        }
        let mut progress = RolloutProgress { waits_for: None, ..rollout.progress.clone() };
        match progress.turn.map(|turn| (turn, state.members.get(&turn.node))) {
            None => begin_turn(&mut progress, state, input.status.leader),
            Some((_, None)) => progress.turn = None,
            Some((turn, Some(member))) => {
                advance(&mut progress, turn, &self.turn_status(state, rollout, turn, member, now))
            }
        }
        (progress != rollout.progress).then_some(Command::RolloutStep { since: rollout.since, progress })
    }

    fn turn_status<'a>(
        &'a self,
        state: &ClusterState,
        rollout: &Rollout,
        turn: Turn,
        member: &'a Member,
        now: Time,
    ) -> TurnStatus<'a> {
        let report = self.report(turn.node, now).and_then(|report| report.turn.as_ref());
        let report = report.filter(|report| report.turn == turn.id && report.step == turn.step);
        let limit = rollout.options.timeout.saturating_mul(2).saturating_add(RESTART_TIME);
        let absent = self.absent_since.iter().find(|(_, since)| now - **since >= ABSENCE);
        TurnStatus {
            member,
            outcome: report.map(|report| &report.outcome),
            is_lost: self.absent_since.get(&turn.node).is_some_and(|since| now - *since >= limit),
            are_all_up: self.absent_since.is_empty(),
            absent: absent.map(|(id, _)| state.name(*id)),
        }
    }
}

/// Gives the node in [`Step::Watching`] a small share of the slots. The other weights are scaled up to keep all
/// integers.
pub(super) fn add_small_share(state: &ClusterState, weights: &mut Vec<(NodeId, u32)>) {
    let Some(watched) = state.watched_node().filter(|id| state.is_present(*id) && state.members[id].weight > 0) else {
        return;
    };
    let total = weights.iter().fold(0u32, |total, (_, weight)| total.saturating_add(*weight));
    let factor = WATCHED_DIVISOR * weights.len() as u32;
    weights.iter_mut().for_each(|(_, weight)| *weight = weight.saturating_mul(factor));
    weights.push((watched, total));
}

/// Chooses the next member. Nodes come before witnesses, since only they can find a faulty data plane. The leader is last.
fn begin_turn(progress: &mut RolloutProgress, state: &ClusterState, leader: Option<NodeId>) {
    let remaining =
        state.members.keys().filter(|id| !progress.upgraded.contains(id) && !progress.unchanged.contains(id));
    let next = remaining.copied().min_by_key(|id| (Some(*id) == leader, !state.is_node(*id)));
    match next {
        Some(node) => progress.turn = Some(Turn { id: state.index, node, step: Step::Checking, drains: false }),
        None => progress.state = RolloutState::Complete,
    }
}

/// Takes a turn one step further, if it can.
fn advance(progress: &mut RolloutProgress, turn: Turn, status: &TurnStatus<'_>) {
    use Step::{Checking, Draining, Keeping, Restarting, RollingBack, Serving, Watching};
    use TurnOutcome::{Done, Failed, Ready, RolledBack, Unchanged, Waiting};
    let is_running = progress.state == RolloutState::Running;
    let node = turn.node;
    progress.turn = match (turn.step, status.outcome) {
        (_, Some(RolledBack(reason))) | (Checking | Draining, Some(Failed(reason))) => {
            stop(progress, node, reason, None)
        }
        (Restarting | Watching | Serving, Some(Failed(reason))) => {
            stop(progress, node, reason, Some(Turn { step: RollingBack, ..turn }))
        }
        (Checking | Draining, _) if !is_running => None,
        (Restarting | Watching | Serving, _) if !is_running || status.is_lost => {
            stop(progress, node, "it has not come back after its restart", Some(Turn { step: RollingBack, ..turn }))
        }
        (Keeping, _) if !is_running && status.is_lost => None,
        (_, Some(Unchanged { release } | Ready { release, .. })) if is_other_release(progress, release) => {
            let first = progress.release.as_deref().unwrap_or_default();
            let reason = format!("its binary is release {release}, but the members before it have {first}");
            stop(progress, node, &reason, None)
        }
        (_, Some(Unchanged { release })) => {
            progress.release = Some(release.clone());
            progress.unchanged.insert(node);
            None
        }
        (Checking, Some(Ready { release, needs_drain })) if status.are_all_up => {
            progress.release = Some(release.clone());
            let step = if *needs_drain { Draining } else { Restarting };
            Some(Turn { step, drains: *needs_drain && !status.member.draining, ..turn })
        }
        // The cluster needs this node while another one is away.
        (Draining, _) if status.absent.is_some() || !status.member.draining => {
            Some(Turn { step: Checking, drains: false, ..turn })
        }
        (Draining, Some(Done)) if status.member.drained && status.are_all_up => Some(Turn { step: Restarting, ..turn }),
        (Restarting, Some(Done)) if turn.drains => Some(Turn { step: Watching, ..turn }),
        (Restarting | Watching, Some(Done)) => Some(Turn { step: Serving, ..turn }),
        (Serving, Some(Done)) => Some(Turn { step: Keeping, ..turn }),
        (Keeping, Some(Done)) => {
            progress.upgraded.insert(node);
            None
        }
        (step, outcome) => {
            // In these steps, the member itself is away for a while.
            let absent = status.absent.as_ref().filter(|_| !matches!(step, Restarting | Keeping));
            progress.waits_for = match (absent, outcome) {
                (Some(absent), _) => Some(format!("{absent} does not respond, or does not serve yet")),
                (None, Some(Waiting(reason))) => Some(reason.clone()),
                (None, _) => None,
            };
            Some(turn)
        }
    };
}

fn is_other_release(progress: &RolloutProgress, release: &str) -> bool {
    progress.release.as_ref().is_some_and(|first| first != release)
}

/// Stops the upgrade, and returns `next`. If it is stopped already, the first reason is kept.
fn stop(progress: &mut RolloutProgress, node: NodeId, reason: &str, next: Option<Turn>) -> Option<Turn> {
    if progress.state == RolloutState::Running {
        progress.state = RolloutState::Stopped { node, reason: reason.to_owned() };
    }
    next
}
