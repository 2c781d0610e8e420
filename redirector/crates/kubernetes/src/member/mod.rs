//! Runs the agent in this pod, and keeps the agents' cluster in step with the Nodes.
//!
//! ```text
//!          create, or join                            no quorum, and no leader
//!  pod  ───────────────────► member ──► leader        member ──► recover without the lost members
//!   ▲                          │          │
//!   └── not on the roster ─────┘          └─ keeps a join token in the roster, removes the members of deleted Nodes
//! ```

mod backoff;
mod decide;
mod files;
mod host;
mod join;
mod leader;
mod network;
mod process;
mod roster;

use std::convert::Infallible;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use k8s_openapi::api::core::v1::Node;
use kube::{Api, Client};
use tokio::time::{sleep, timeout};

use self::backoff::Backoff;
pub(crate) use self::decide::JOIN_TIMEOUT;
use self::decide::{AgentState, Situation, Step};
pub(crate) use self::host::{Host, parse_node_config};
pub(crate) use self::network::Uplink;
pub(crate) use self::roster::{Roster, RosterStore};
use crate::api::{self, FailureLog};
use crate::installation::{INCOMPLETE, Installation, Pod};
use crate::lease::{Election, POLL, Role};
use crate::node;
use crate::readiness::{PodState, Readiness};

/// Time between two steps of a ready member. Each makes the agent compute its view of the nodes.
const MEMBER_POLL: Duration = Duration::from_secs(2);

/// Longest pause between two attempts to join.
const JOIN_PAUSE_MAX: Duration = Duration::from_secs(120);

/// How long a member that is not on the roster waits for its peers to remove it.
const REMOVAL_TIMEOUT: Duration = leader::DRAIN_TIMEOUT.saturating_mul(2);

/// How long the pod of a Node that is no longer selected serves after SIGTERM. The chart gives it 90 s.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(70);

pub(crate) struct Member<'a> {
    host: Host,
    store: RosterStore,
    nodes: Api<Node>,
    election: &'a Election,
    installation: &'a Installation,
    joins: Backoff,
    /// Whether this Node existed and was selected, when the API server last responded.
    is_selected: bool,
    /// When this pod last made a join token.
    invited_at: Option<Instant>,
}

impl<'a> Member<'a> {
    pub(crate) fn new(
        client: &Client,
        pod: &Pod,
        host: Host,
        election: &'a Election,
        installation: &'a Installation,
    ) -> Self {
        Self {
            host,
            store: RosterStore::new(client, pod),
            nodes: Api::all(client.clone()),
            election,
            installation,
            joins: Backoff::up_to(JOIN_PAUSE_MAX),
            is_selected: true,
            invited_at: None,
        }
    }

    pub(crate) async fn run(&mut self, readiness: &mut Readiness) -> Infallible {
        let mut failures = FailureLog::default();
        loop {
            // The agent is asked first. A host is on the roster before it joins, so a roster that is read later lists
            // all new members, and the leader removes none of them.
            self.host.supervise().await;
            failures.record(&self.step().await);
            let state = self.pod_state(failures.last());
            let pause = match state {
                PodState::Ready => MEMBER_POLL,
                PodState::Waiting(_) | PodState::Failed(_) => POLL,
            };
            readiness.update(state).await;
            sleep(pause).await;
        }
    }

    /// Stops the agent at the end of the pod. The data plane stays if another pod will take it over.
    pub(crate) async fn shut_down(mut self) -> Result<()> {
        let (is_removed, node) = tokio::join!(self.installation.is_removed(), self.selected_node(&self.host.node));
        if is_removed || self.installation.agents() == Some(0) {
            tracing::info!("Redirector is uninstalled: unloading the data plane");
            self.host.reset().await
        } else if node.map_or(self.is_selected, |node| node.is_some()) {
            self.host.stop().await
        } else {
            if timeout(HANDOVER_TIMEOUT, self.serve_until_removed()).await.is_err() {
                tracing::warn!("no other member has taken over: unloading the data plane");
            }
            self.host.reset().await
        }
    }

    async fn serve_until_removed(&mut self) {
        let mut failures = FailureLog::default();
        while self.host.identity.is_some() {
            self.host.supervise().await;
            failures.record(&self.step().await);
            sleep(POLL).await;
        }
    }

    /// `failure` is the error of the last step.
    fn pod_state(&self, failure: Option<&str>) -> PodState {
        if self.election.is_deleted() || self.store.is_deleted {
            PodState::Failed(INCOMPLETE.to_owned())
        } else if self.host.identity.is_some() {
            self.host.pod_state(self.election.state().has_leader)
        } else if let Some(error) = self.joins.error() {
            PodState::Failed(error.to_owned())
        } else {
            PodState::Waiting(failure.unwrap_or("waiting to join the cluster of the agents").to_owned())
        }
    }

    async fn step(&mut self) -> Result<()> {
        self.store.read().await?;
        let situation = Situation {
            node: &self.host.node,
            address: self.host.address,
            identity: self.host.identity.as_ref(),
            agent: self.host.agent_state(),
            roster: self.store.roster(),
            roster_unchanged_for: self.store.unchanged_for(),
            lease: self.election.state(),
        };
        match situation.next_step() {
            Step::Wait => Ok(()),
            Step::Create => self.create().await,
            Step::Join => self.join().await,
            Step::Serve => self.serve().await,
            Step::Restore => self.restore_roster().await,
            Step::Recover => self.recover().await,
            Step::Leave(reason) => self.leave(reason).await,
        }
    }

    async fn serve(&mut self) -> Result<()> {
        let node = self.selected_node(&self.host.node).await?;
        self.is_selected = node.is_some();
        self.store.update(|roster| roster.set_leaving(&self.host.node, !self.is_selected)).await?;
        // A member cannot remove itself. So one that is leaving leads only until another one has joined.
        let roster = self.store.roster();
        let has_successor = roster.staying().any(|node| roster.joining.as_ref() != Some(node));
        self.election.set_eligible(self.is_selected || !has_successor);

        self.finish_joining().await?;
        let drain = self.host.follow_cordon(node.as_ref().is_none_or(node::is_cordoned)).await;
        if self.election.state().role == Role::Leader {
            self.lead().await?;
        }
        drain
    }

    /// Continues without the lost members. The dry run succeeds only on the survivor with the longest log.
    async fn recover(&mut self) -> Result<()> {
        let Some(membership) = &self.host.membership else { return Ok(()) };
        // A peer that forwards without its agent would not learn of its removal, and would keep its VIPs.
        let lost: Vec<_> = membership.lost_peers().collect();
        ensure!(!lost.is_empty(), "no quorum: waiting for the agents of peers that still forward");
        let mut command = vec!["unsafe-recover"];
        command.extend(lost.iter().flat_map(|peer| ["--remove", &peer.name]));
        process::run(&[&command[..], &["--dry-run"]].concat()).await?;

        // The update is a compare-and-swap, so of two survivors that cannot reach each other, only one continues.
        let addresses = lost.iter().filter_map(|peer| peer.address());
        self.store.update(|roster| addresses.for_each(|address| roster.remove(address))).await?;
        tracing::warn!(command = command.join(" "), "the quorum is lost: continuing without the lost members");
        process::run(&command).await.map(drop)
    }

    async fn leave(&mut self, reason: &str) -> Result<()> {
        tracing::info!(reason, "leaving the cluster");
        self.election.set_eligible(false);
        // Until the peers have removed this member, they send frames that only its data plane accepts.
        let started = Instant::now();
        while self.host.agent_state() == AgentState::InQuorum && started.elapsed() < REMOVAL_TIMEOUT {
            self.host.supervise().await;
            sleep(POLL).await;
        }
        self.invited_at = None;
        self.host.reset().await
    }

    /// Returns a Node, unless it is deleted or the DaemonSet does not select it.
    async fn selected_node(&self, name: &str) -> Result<Option<Node>> {
        let node =
            api::request(self.nodes.get_opt(name)).await.with_context(|| format!("cannot read the Node {name}"))?;
        Ok(node.filter(|node| node::has_agent_label(node) && self.installation.allows(node)))
    }
}
