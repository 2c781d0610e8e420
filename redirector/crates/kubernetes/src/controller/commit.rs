//! Commits changed bundles (the TOML of one Service each) through the agent. A rejected bundle blocks no other.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use tokio::time::sleep;

use super::plan::Plan;
use crate::agent::{Agent, Change, Committed, Decision};
use crate::events::Reason;

/// How long a follower may take to apply a change that the Raft leader has committed.
const APPLY_TIMEOUT: Duration = Duration::from_secs(2);
const APPLY_POLL: Duration = Duration::from_millis(20);

/// Time until a refused change is tried again. Finding it among others takes many requests.
const RETRY: Duration = Duration::from_secs(25);

pub(crate) struct Committer<'a> {
    agent: &'a Agent,
    revision: u64,
    /// The changes that the agent has rejected, by the name of their bundle.
    refusals: BTreeMap<String, Refusal>,
}

struct Refusal {
    change: Change,
    reason: String,
    at: Instant,
}

impl<'a> Committer<'a> {
    pub(crate) fn new(agent: &'a Agent, revision: u64) -> Self {
        Self { agent, revision, refusals: BTreeMap::new() }
    }

    /// Returns the revision that this controller expects. The agent has a higher one if another controller has written.
    pub(crate) fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the bundles with all changes of this controller. A plan from older ones could assign an address twice.
    pub(crate) async fn committed(&self) -> Result<Committed> {
        let committed = self.agent.committed().await?;
        ensure!(committed.revision == self.revision, "the agent does not have revision {}", self.revision);
        Ok(committed)
    }

    /// Commits all changes that the agent accepts. A refused batch is halved until the changes at fault are alone.
    pub(crate) async fn commit(&mut self, mut changes: Vec<Change>) -> Result<()> {
        self.refusals.retain(|_, refusal| refusal.at.elapsed() < RETRY && changes.contains(&refusal.change));
        changes.retain(|change| !self.refusals.contains_key(&change.bundle));
        if changes.is_empty() {
            return Ok(());
        }

        let mut batches = vec![changes.as_slice()];
        while let Some(batch) = batches.pop() {
            match (self.agent.change(self.revision, batch).await?, batch) {
                (Decision::Accepted, _) => {
                    self.revision += 1;
                    tracing::info!(revision = self.revision, first = batch[0].bundle, count = batch.len(), "committed");
                    self.wait_until_applied().await?;
                }
                (Decision::Refused(reason), [change]) => {
                    let refusal = Refusal { change: change.clone(), reason, at: Instant::now() };
                    self.refusals.insert(change.bundle.clone(), refusal);
                }
                (Decision::Refused(_), _) => {
                    let (first, second) = batch.split_at(batch.len() / 2);
                    batches.extend([second, first]);
                }
            }
        }
        Ok(())
    }

    async fn wait_until_applied(&self) -> Result<()> {
        let started = Instant::now();
        while self.agent.status().await?.revision < self.revision {
            ensure!(started.elapsed() < APPLY_TIMEOUT, "the agent has not applied revision {}", self.revision);
            sleep(APPLY_POLL).await;
        }
        Ok(())
    }

    /// Adds the agent's reasons to the problems of the Services that they affect.
    pub(crate) fn add_refusals(&self, plan: &mut Plan) {
        for (name, refusal) in &self.refusals {
            if plan.services.contains_key(name) {
                plan.problems.entry((name.clone(), Reason::Refused)).or_insert_with(|| refusal.reason.clone());
            }
        }
    }
}
