//! Sends changes to the agent, so that a refused one holds up no other.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::Result;

use crate::agent::{Agent, Decision};
use crate::controller::plan::{Change, EXCLUDE_LABEL, Problems, Services, WORKERS, is_local};

/// Time until a refused change is tried again. Finding it among others takes many requests.
const RETRY: Duration = Duration::from_secs(25);

pub(crate) struct Committer<'a> {
    agent: &'a Agent,
    revision: u64,
    /// By bundle.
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

    /// Returns the revision of the bundles, unless another controller has written.
    pub(crate) fn revision(&self) -> u64 {
        self.revision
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

    /// Adds the agent's reasons to the problems of the Services that they affect.
    pub(crate) fn add_refusals(&self, services: &Services, problems: &mut Problems) {
        for (name, service) in services {
            let problem = match (self.refusals.get(WORKERS), self.refusals.get(name)) {
                (Some(Refusal { reason, .. }), _) if !is_local(service) => {
                    format!("a worker cannot be used: correct this, or give it the label {EXCLUDE_LABEL}: {reason}")
                }
                (_, Some(Refusal { reason, .. })) => reason.clone(),
                _ => continue,
            };
            problems.entry(name.clone()).or_insert(problem);
        }
    }
}
