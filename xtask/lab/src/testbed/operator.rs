//! An operator's commands, in a cluster that may have faults.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use xtask::step;

use super::Lab;

/// Time limit for the recovery. A node that has failed often is held out for half a minute.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(90);

impl Lab {
    /// Starts a command on the first node with an agent. It may fail, for example without a quorum.
    pub(super) fn operate(&self, args: &[&str]) -> Result<()> {
        let has_agent = |node: &String| self.process(&format!("{node}-agent")).is_ok_and(|agent| agent.alive());
        let Some(node) = self.nodes().into_iter().find(has_agent) else { return Ok(()) };
        let label = format!("operator{}", self.processes()?.len());
        self.spawn(&node, &label, self.redirector(&node, args)?).map(drop)
    }

    /// Repeats a command until it succeeds.
    pub(super) fn insist(&self, args: &[&str]) -> Result<()> {
        retry(|| step::read(&mut self.redirector("n1", args)?).map(drop))
    }

    /// Kills the commands of [`Lab::operate`] that still wait.
    pub(super) fn cancel_operations(&self) -> Result<()> {
        let mut commands = self.processes()?.into_iter().filter(|process| process.label.contains("-operator"));
        commands.try_for_each(|command| command.kill())
    }
}

/// Repeats an attempt until it succeeds, or the time for a recovery is over.
pub fn retry<T>(mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let started = Instant::now();
    while started.elapsed() < RECOVERY_TIMEOUT {
        if let Ok(value) = attempt() {
            return Ok(value);
        }
        thread::sleep(Duration::from_millis(300));
    }
    attempt().with_context(|| format!("the cluster has not recovered within {RECOVERY_TIMEOUT:?}"))
}
