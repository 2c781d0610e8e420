//! This member's turn in a rolling upgrade, before and after the trial of the new binary. Before it, the old agent
//! checks the new binary and execs the guard. After it, the next agent reports the guard's verdict to the leader.

use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use redirector_health::backend::test_packets::PacketTest;
use redirector_policy::event::Event;
use redirector_policy::planner::TurnReport;
use redirector_policy::state::{ClusterState, LogIndex, RolloutOptions, Turn};
use redirector_policy::upgrade::Condition;
use redirector_policy::upgrade::turn::{Action, Attempt, Checked, INTERRUPTED, Verdict, changes_layout, next_action};
use tokio::task::{JoinSet, spawn_blocking};

use super::check::Check;
use super::process;
use super::store::{OWN_BINARY, Store, Trial};
use crate::event_log::EventLog;

/// Does the steps of an agent without a guard.
pub(super) struct OwnTurn {
    /// The member's configuration file.
    file: PathBuf,
    store: Store,
    event_log: EventLog,
    /// The turn that the attempt belongs to.
    turn: Option<LogIndex>,
    /// Log index of the state that started the trial. Older states, seen during log replay, are ignored.
    asked_at: LogIndex,
    attempt: Attempt,
    /// Slow work, and the attempt that follows from it. There is one at a time, since each uses the store.
    job: JoinSet<Result<Attempt>>,
    must_restart: bool,
}

impl OwnTurn {
    pub(super) fn new(file: &Path, store: Store, trial: Option<Trial>, event_log: EventLog) -> Self {
        let turn = trial.as_ref().map(|trial| trial.turn);
        let asked_at = trial.as_ref().map_or(LogIndex::NONE, |trial| trial.asked_at);
        let verdict = trial.map(|trial| trial.verdict.unwrap_or_else(|| Verdict::RolledBack(INTERRUPTED.to_owned())));
        match &verdict {
            Some(Verdict::Kept) => event_log.record(Event::UpgradeKept),
            Some(Verdict::RolledBack(reason)) => {
                event_log.record(Event::UpgradeRolledBack { reason: reason.clone() });
            }
            None => {}
        }
        let attempt = verdict.map_or(Attempt::NotBegun, Attempt::Ended);
        Self {
            file: file.to_owned(),
            store,
            event_log,
            turn,
            asked_at,
            attempt,
            job: JoinSet::new(),
            must_restart: false,
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.turn.is_none() && self.job.is_empty()
    }

    /// Returns the binary of the guard, if that must start now.
    pub(super) fn guard(&self) -> Option<&Path> {
        match &self.attempt {
            Attempt::Prepared(guard) if self.must_restart => Some(guard),
            _ => None,
        }
    }

    pub(super) fn update(
        &mut self,
        state: &ClusterState,
        turn: Option<Turn>,
        condition: Condition,
        packet_test: Option<PacketTest>,
    ) -> Option<TurnReport> {
        self.must_restart = false;
        if state.index < self.asked_at || self.poll_job() {
            return None;
        }
        if self.turn.is_some() && self.turn != turn.map(|turn| turn.id) {
            self.end_turn();
            return None;
        }
        let turn = turn?;
        let options = &state.rollout.as_ref()?.options;
        self.turn = Some(turn.id);
        match next_action(turn.step, &self.attempt, &condition, options.force) {
            Action::Check => self.check(state, options, packet_test),
            Action::Prepare => self.prepare(state, turn, options, &condition),
            Action::Restart => self.must_restart = true,
            Action::Report(outcome) => return Some(TurnReport { turn: turn.id, step: turn.step, outcome }),
        }
        None
    }

    /// Collects the result of the job. Returns whether the job is still running.
    fn poll_job(&mut self) -> bool {
        debug_assert!(self.job.len() <= 1, "two jobs would use the store at once");
        match self.job.try_join_next() {
            Some(Ok(Ok(attempt))) => self.attempt = attempt,
            Some(Ok(Err(error))) => self.attempt = Attempt::Refused(format!("{error:#}")),
            Some(Err(_)) => self.attempt = Attempt::Refused("its agent has failed".to_owned()),
            None => {}
        }
        !self.job.is_empty()
    }

    fn check(&mut self, state: &ClusterState, options: &RolloutOptions, packet_test: Option<PacketTest>) {
        let check = Check {
            store: self.store.clone(),
            file: self.file.clone(),
            binary: options.binary.as_ref().map(PathBuf::from),
            cluster_version: state.cluster_version,
            packet_test,
        };
        self.job.spawn(async move { Ok(check.run().await?.map_or(Attempt::Unchanged, Attempt::Checked)) });
    }

    /// Copies the running binary, and stores the trial. From then on, a reboot returns to that copy.
    fn prepare(&mut self, state: &ClusterState, turn: Turn, options: &RolloutOptions, condition: &Condition) {
        let Attempt::Checked(Checked { digest: new, build, reaches }) = self.attempt.clone() else { return };
        self.event_log.record(Event::UpgradeStarted { release: build.release.clone() });
        let store = self.store.clone();
        let asked_at = state.index;
        let changes_layout = changes_layout(&build, condition);
        let turn = turn.id;
        let RolloutOptions { watch, timeout, .. } = *options;
        let prepare = move || {
            let old = store.save_binary(&mut File::open(OWN_BINARY)?)?;
            let trial =
                Trial { turn, asked_at, old: old.clone(), new, changes_layout, watch, timeout, reaches, verdict: None };
            store.choose(trial, &old, &process::installed()).map(|_| store.binary(&old))
        };
        self.job.spawn(async move {
            let guard = spawn_blocking(prepare).await?.context("cannot copy the old binary to the data directory")?;
            Ok(Attempt::Prepared(guard))
        });
    }

    fn end_turn(&mut self) {
        let store = self.store.clone();
        self.turn = None;
        self.job.spawn(async move {
            if let Ok(Err(error)) = spawn_blocking(move || store.end_turn()).await {
                tracing::warn!(%error, "cannot remove the files of an upgrade from the data directory");
            }
            Ok(Attempt::NotBegun)
        });
    }
}
