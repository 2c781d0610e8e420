//! Carries a validated change through the cluster: preflight checks on all nodes, Raft commit, wait until applied.

use redirector_base::error::with_causes;
use redirector_config::ConfigVersion;
use redirector_policy::change::Loss;

use super::preflight::{CHECK_TIMEOUT, ConfigPeers, VERIFIER_TIMEOUT};
use super::raft_client::Proposal;
use crate::config::writer::ConfigWriter;
use crate::error::ApplyError;
use crate::reconcile::new_programs::NewPrograms;
use crate::request::applied::{Applied, LaggingNode};
use crate::request::config::ConfigRequest;

/// The result of a request for a change.
pub(crate) enum Change {
    /// There is nothing to change: this version keeps running.
    Unchanged(ConfigVersion),
    /// The cluster has to decide.
    Asked(Box<PendingChange>),
}

impl Change {
    /// Waits for the cluster's decision, if one is needed.
    pub(crate) async fn decide(self) -> Result<Applied, ApplyError> {
        match self {
            Self::Unchanged(version) => {
                Ok(Applied { version, changes: Vec::new(), durability: None, lagging: Vec::new() })
            }
            Self::Asked(pending) => pending.decide().await,
        }
    }

    /// Waits for the decision, and logs it. `what` describes a success.
    pub(crate) async fn log(self, what: &'static str) {
        match self.decide().await {
            Ok(applied) => tracing::info!(version = %applied.version, changes = applied.changes.len(), "{what}"),
            Err(error) => {
                tracing::error!(
                    "the change is not applied, keeping the running configuration: {}",
                    with_causes(&error)
                );
            }
        }
    }
}

/// A change that waits for the cluster's decision.
pub(crate) struct PendingChange {
    pub(crate) proposal: Proposal,
    pub(crate) changes: Vec<String>,
    /// The losses that the change causes. The operator has consented to them.
    pub(crate) losses: Vec<Loss>,
    /// The request to check a new configuration, and the nodes that must be able to use it.
    pub(crate) configuration: Option<(ConfigRequest, ConfigPeers)>,
    /// Makes a test write first, since this host could not persist the change with a failing disk.
    pub(crate) disk: Option<ConfigWriter>,
    /// New XDP programs. They are loaded before the proposal, so that a verifier rejection only fails the change.
    pub(crate) programs: Option<NewPrograms>,
}

impl PendingChange {
    /// Creates a change that leaves the configuration as it is, and so needs no checks.
    pub(crate) fn of(proposal: Proposal, change: String) -> Self {
        Self { changes: vec![change], ..Self::empty(proposal) }
    }

    /// Creates a request that only waits for its proposal.
    pub(crate) fn empty(proposal: Proposal) -> Self {
        Self { proposal, changes: Vec::new(), losses: Vec::new(), configuration: None, disk: None, programs: None }
    }

    /// Proposes the change, and waits for the decision. For a new configuration, it first checks that the other nodes
    /// can run it, and afterwards waits until they have applied it.
    pub(crate) async fn decide(mut self) -> Result<Applied, ApplyError> {
        if let Some(disk) = self.disk {
            disk.write().await?;
        }
        let mut timeout = CHECK_TIMEOUT;
        if let Some(programs) = self.programs.filter(|programs| !programs.is_empty()) {
            programs.load().await?;
            timeout = VERIFIER_TIMEOUT;
        }

        if let Some((request, peers)) = &mut self.configuration {
            let (incompatible, unreachable) = peers.check(request, timeout).await;
            if let Some(LaggingNode { node, reason, .. }) = incompatible {
                return Err(ApplyError::Incompatible { node, reason });
            }
            // The nodes that remain are the peers and this node. More than half of them must be reachable.
            let remaining = peers.nodes.len() + 1;
            if peers.removes_voter && unreachable.len() * 2 >= remaining {
                return Err(ApplyError::LosesQuorum(unreachable.join(" and ")));
            }
        }

        let is_stuck = async {
            match &mut self.configuration {
                Some((_, peers)) => peers.wait_for_dead_agent().await,
                None => std::future::pending().await,
            }
        };
        let (version, durability, problem) = self.proposal.decide(is_stuck).await?;
        let own = problem.map(|reason| LaggingNode { node: "this node".to_owned(), reason, is_down: false });
        let mut lagging: Vec<LaggingNode> = own.into_iter().collect();
        if let Some((_, peers)) = &mut self.configuration {
            lagging.extend(peers.wait_for(version).await);
            lagging.extend(peers.wait_for_removal().await);
        }
        Ok(Applied { version, changes: self.changes, durability, lagging })
    }
}
