//! Asks other nodes about configurations: whether they can run a new one, and which version they have applied.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use redirector_base::clock::TimeExt as _;
use redirector_cluster::raft::driver;
use redirector_cluster::raft::node::BootstrapError;
use redirector_config::ConfigVersion;
use redirector_policy::event::Event;
use redirector_policy::state::ClusterState;
use redirector_status::rates::PeerRates;
use redirector_transport::quic::{RequestError, Transport};
use redirector_types::node::NodeId;
use redirector_types::time::Time;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::event_log::EventLog;
use crate::request::applied::LaggingNode;
use crate::request::config::{ConfigRequest, ConfigResponse};
use crate::request::peer::{CallError, call};

/// How long a node may take to check a configuration. A node that times out does not prevent a change.
pub(crate) const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// Replaces [`CHECK_TIMEOUT`] if the BPF verifier must check new programs for the configuration.
pub(crate) const VERIFIER_TIMEOUT: Duration = Duration::from_secs(20);

/// [`ConfigPeers::install_timeout`] of a change that needs no confirmation.
pub(crate) const INSTALL_TIMEOUT: Duration = Duration::from_secs(5);

/// How long removed nodes may take to leave the cluster, before they are reported.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(15);

/// How long a running agent may take to acknowledge a request. QUIC delays acknowledgements by at most 25 ms.
const ACK_TIMEOUT: Duration = Duration::from_millis(300);

/// The reason that the operator sees for a node whose agent is dead.
const DEAD: &str = "its agent does not run, and gets the version when it starts";

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Least interval at which a node asks all others for their versions.
const QUERY_INTERVAL: Duration = Duration::from_secs(1);

/// The interval grows by this much per responding node, so that the request rate does not grow with the cluster.
const QUERY_INTERVAL_PER_NODE: Duration = Duration::from_millis(250);

/// The other nodes of a configuration.
#[derive(Clone, Debug)]
pub(crate) struct ConfigPeers {
    pub(crate) transport: Transport,
    /// Their names, by id.
    pub(crate) nodes: BTreeMap<NodeId, String>,
    /// Those that are down: the cluster has committed it, or they do not reply to heartbeats. Their agents may still
    /// respond.
    pub(crate) down: BTreeSet<NodeId>,
    /// Those whose heartbeats say that their agent is inactive. It may be dead, or only busy.
    pub(crate) unreachable_agents: watch::Receiver<BTreeSet<NodeId>>,
    /// Those whose agent was inactive, and did not acknowledge a request either. They are not asked again while it is
    /// inactive.
    pub(crate) dead: BTreeSet<NodeId>,
    /// Whether the configuration lacks a present voter.
    pub(crate) removes_voter: bool,
    /// Names of the nodes that the configuration removes as soon as it is applied, by id.
    pub(crate) leaving: BTreeMap<NodeId, String>,
    /// The committed state.
    pub(crate) state_changes: watch::Receiver<Arc<ClusterState>>,
    /// How long a node may take to apply the configuration, before it is reported.
    pub(crate) install_timeout: Duration,
}

impl ConfigPeers {
    /// Asks all nodes whether they can run a configuration. Returns the first that cannot, and the names of those that
    /// do not respond.
    pub(crate) async fn check(
        &mut self,
        request: &ConfigRequest,
        timeout: Duration,
    ) -> (Option<LaggingNode>, Vec<String>) {
        let mut incompatible = None;
        let mut unreachable = Vec::new();
        for (id, response) in self.ask(self.nodes.keys().copied().collect(), request, timeout).await {
            match response {
                Ok(response) => {
                    incompatible = incompatible.or_else(|| Some(self.lagging(id, response.report.problem?)))
                }
                Err(_) => unreachable.push(self.nodes[&id].clone()),
            }
        }
        (incompatible, unreachable)
    }

    /// Checks that no node runs a newer version.
    pub(crate) async fn check_newest(mut self, version: ConfigVersion) -> Result<(), BootstrapError> {
        driver::wait_for_peers(&self.transport).await?;
        for (node, response) in self.versions(self.nodes.keys().copied().collect()).await {
            let Ok(response) = response else { continue };
            if response.report.version > version {
                return Err(BootstrapError::Outdated { node, newer: response.report.version, version });
            }
        }
        Ok(())
    }

    fn lagging(&self, id: NodeId, reason: String) -> LaggingNode {
        LaggingNode { node: self.nodes[&id].clone(), reason, is_down: self.down.contains(&id) }
    }

    /// Waits until a version is applied on all nodes that are not down, and whose agents run. Returns the nodes on
    /// which it is not.
    pub(crate) async fn wait_for(&mut self, version: ConfigVersion) -> Vec<LaggingNode> {
        let deadline = Time::now() + self.install_timeout;
        let mut waiting: BTreeSet<NodeId> = self.nodes.keys().copied().collect();
        loop {
            let mut lagging = Vec::new();
            for (id, response) in self.versions(waiting.clone()).await {
                match reason(response, version) {
                    Some(reason) => lagging.push(self.lagging(id, reason)),
                    None => drop(waiting.remove(&id)),
                }
            }
            if waiting.iter().all(|id| self.down.contains(id) || self.dead.contains(id)) || Time::now() > deadline {
                return lagging;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until the agent of a node that is not down turns out to be dead. The cluster then cannot finish a migration
    /// until it marks that node down.
    pub(crate) async fn wait_for_dead_agent(&mut self) {
        loop {
            let is_live = |id: &NodeId| self.nodes.contains_key(id) && !self.down.contains(id);
            let unreachable: BTreeSet<NodeId> =
                self.unreachable_agents.borrow().iter().copied().filter(is_live).collect();
            self.versions(unreachable.clone()).await;
            if !self.dead.is_disjoint(&unreachable) {
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until the removed nodes have left the cluster. Returns those that have not.
    pub(crate) async fn wait_for_removal(&self) -> Vec<LaggingNode> {
        let mut state_changes = self.state_changes.clone();
        let has_left = |state: &Arc<ClusterState>| self.leaving.keys().all(|id| !state.members.contains_key(id));
        // A timeout is no error: the nodes that are still members are reported below.
        let _ = timeout(REMOVAL_TIMEOUT, state_changes.wait_for(has_left)).await;
        let state = state_changes.borrow();
        let remaining = self.leaving.iter().filter(|(id, _)| state.members.contains_key(id));
        let reason = "it still votes: let it run until `redirector get nodes` shows no role for it";
        remaining
            .map(|(_, node)| LaggingNode { node: node.clone(), reason: reason.to_owned(), is_down: false })
            .collect()
    }

    /// Asks nodes which version they run.
    async fn versions(&mut self, nodes: BTreeSet<NodeId>) -> Vec<(NodeId, Result<ConfigResponse, String>)> {
        self.ask(nodes, &ConfigRequest::Version, CHECK_TIMEOUT).await
    }

    /// Asks nodes at the same time. Does not wait for dead agents.
    async fn ask(
        &mut self,
        nodes: BTreeSet<NodeId>,
        request: &ConfigRequest,
        timeout: Duration,
    ) -> Vec<(NodeId, Result<ConfigResponse, String>)> {
        self.dead.retain(|id| self.unreachable_agents.borrow().contains(id));
        let mut queries = JoinSet::new();
        for &node in nodes.difference(&self.dead) {
            let peers = self.clone();
            let request = request.clone();
            queries.spawn(async move { (node, peers.query_node(node, request, timeout).await) });
        }
        let mut responses = Vec::new();
        for (node, response) in queries.join_all().await {
            match response {
                Some(response) => responses.push((node, response)),
                None => drop(self.dead.insert(node)),
            }
        }
        responses.extend(nodes.intersection(&self.dead).map(|node| (*node, Err(DEAD.to_owned()))));
        responses
    }

    /// Sends a request to a node. Returns `None` if its agent is dead.
    async fn query_node(
        &self,
        node: NodeId,
        request: ConfigRequest,
        timeout: Duration,
    ) -> Option<Result<ConfigResponse, String>> {
        let is_unreachable = || self.unreachable_agents.borrow().contains(&node);
        // Dead: heartbeats show the agent as inactive, and not even a QUIC ACK has arrived since the request.
        let is_dead = async {
            let received = self.transport.datagrams_from(node);
            sleep(ACK_TIMEOUT).await;
            while !is_unreachable() || self.transport.datagrams_from(node) != received {
                sleep(POLL_INTERVAL).await;
            }
        };
        let response = tokio::select! {
            response = call(&self.transport, node, request, timeout) => response,
            () = is_dead => return None,
        };
        match response {
            Ok(response) => Some(Ok(response)),
            Err(CallError::Transport(RequestError::Away(_))) if is_unreachable() => None,
            Err(error) => Some(Err(error.to_string())),
        }
    }
}

/// The versions that the other nodes have applied, from their last responses.
#[derive(Debug, Default)]
pub(crate) struct PeerVersions {
    responses: BTreeMap<NodeId, ConfigResponse>,
    /// Unlike `responses`, it keeps the members that have stopped responding.
    last_known: BTreeMap<NodeId, ConfigResponse>,
    queried_at: Option<Time>,
    waiting: JoinSet<BTreeMap<NodeId, ConfigResponse>>,
    /// The rates from their responses of the last minutes.
    pub(crate) rates: PeerRates,
}

impl PeerVersions {
    /// Returns the last response of a node.
    pub(crate) fn of(&self, node: NodeId) -> Option<&ConfigResponse> {
        self.responses.get(&node)
    }

    /// Returns the last response of each member, also if its agent has stopped since.
    pub(crate) fn last_known(&self) -> &BTreeMap<NodeId, ConfigResponse> {
        &self.last_known
    }

    /// Returns how often the nodes ask each other.
    pub(crate) fn interval(&self) -> Duration {
        QUERY_INTERVAL.max(QUERY_INTERVAL_PER_NODE * self.responses.len() as u32)
    }

    /// Returns whether to ask the nodes again.
    pub(crate) fn is_due(&self) -> bool {
        self.waiting.is_empty() && self.queried_at.is_none_or(|at| at.elapsed() >= self.interval())
    }

    /// Asks all nodes for their versions.
    pub(crate) fn ask(&mut self, mut peers: ConfigPeers) {
        debug_assert!(self.waiting.is_empty(), "an older round could replace the responses of a newer one");
        self.queried_at = Some(Time::now());
        self.last_known.retain(|node, _| peers.nodes.contains_key(node));
        self.waiting.spawn(async move {
            let responses = peers.versions(peers.nodes.keys().copied().collect()).await.into_iter();
            responses.filter_map(|(node, response)| Some((node, response.ok()?))).collect()
        });
    }

    /// Collects new responses, and logs which nodes cannot use the newest version any more, or can again.
    pub(crate) fn poll_responses(&mut self, event_log: &EventLog) {
        let Some(Ok(responses)) = self.waiting.try_join_next() else { return };
        for (&node, response) in &responses {
            let version = response.report.version;
            let had_problem = self.of(node).is_some_and(|before| before.report.problem.is_some());
            match response.report.problem.clone() {
                Some(problem) if !had_problem => event_log.record(Event::PeerLagging { node, version, problem }),
                None if had_problem => event_log.record(Event::PeerCaughtUp { node, version }),
                _ => {}
            }
        }
        let latest = responses.iter().map(|(node, response)| (*node, response.rates.as_slice()));
        self.rates.update(&latest.collect(), Time::now());
        self.last_known.extend(responses.clone());
        self.responses = responses;
    }
}

/// Returns why a version is not applied on the node that responded. `None` if it is.
fn reason(response: Result<ConfigResponse, String>, version: ConfigVersion) -> Option<String> {
    match response {
        Ok(response) if response.report.version >= version => None,
        Ok(response) => Some(
            response.report.problem.unwrap_or_else(|| format!("it still uses version {}", response.report.version)),
        ),
        Err(error) => Some(error),
    }
}

#[cfg(test)]
mod tests {
    use redirector_status::redundancy::MemberReport;

    use super::*;

    #[test]
    fn node_lags_until_it_has_the_version() {
        let response = |version, problem: Option<&str>| {
            let report = MemberReport { version, problem: problem.map(str::to_owned), ..MemberReport::default() };
            Ok(ConfigResponse { report, ..ConfigResponse::default() })
        };
        assert_eq!(reason(response(ConfigVersion(7), None), ConfigVersion(7)), None);
        assert_eq!(reason(response(ConfigVersion(6), None), ConfigVersion(7)).unwrap(), "it still uses version 6");
        assert_eq!(
            reason(response(ConfigVersion(6), Some("no interface `eth9`")), ConfigVersion(7)).unwrap(),
            "no interface `eth9`"
        );
        assert_eq!(reason(Err("no response".to_owned()), ConfigVersion(7)).unwrap(), "no response");
    }
}
