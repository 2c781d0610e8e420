//! The cluster as this node sees it: which nodes are alive, how to reach their agents, what the cluster has committed, and
//! which configuration each node uses.

pub(crate) mod connections;
pub(crate) mod flow_reports;
pub(crate) mod heartbeats;
pub(crate) mod outcome;
pub(crate) mod preflight;
pub(crate) mod raft_client;
pub(crate) mod status;
pub(crate) mod transport_faults;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::Result;
use connections::PeerMessaging;
use heartbeats::Liveness;
use raft_client::ConsensusClient;
use redirector_base::breaker::Breaker;
use redirector_base::clock::TimeExt as _;
use redirector_cluster::raft::commands::is_alone;
use redirector_config::{Config, ConfigVersion};
use redirector_health::link_watch::KnownHosts;
use redirector_node::addresses::liveness::ClusterLiveness;
use redirector_node::configuration::confirm::limit_wait;
use redirector_node::flow_sync::FlowSyncStatus;
use redirector_node::heartbeats::detector::PeerState;
use redirector_node::ownership::reconciler::Reconciler;
use redirector_node::{Input, Node};
use redirector_policy::state::{ClusterState, LogIndex, MemberState};
use redirector_status::consensus::ConsensusStatus;
use redirector_status::local::has_unsynced_flows;
use redirector_status::redundancy::HeartbeatFacts;
use redirector_tables::desired::DesiredTables;
use redirector_tables::liveness::LivenessTables as _;
use redirector_transport::quic::{self, StartError, Transport};
use redirector_types::node::{NodeId, name};
use redirector_types::time::Time;
use tokio::sync::watch;

use self::preflight::{ConfigPeers, INSTALL_TIMEOUT, PeerVersions};
use super::reconcile::installer::DataPlane;
use super::request::config::ConfigResponse;
use super::vip::ReportedMacs;
use crate::config::active::ActiveConfig;
use crate::error::ApplyError;
use crate::event_log::EventLog;
use crate::event_log::counters::CounterWatch;

/// The states of a peer whose data plane answers heartbeats.
pub(crate) const RESPONDING: [PeerState; 3] = [PeerState::Syncing, PeerState::Alive, PeerState::AgentUnreachable];

/// The cluster as this node sees it.
pub(super) struct Cluster {
    pub(crate) node: Node,
    pub(crate) liveness: Liveness,
    /// `None` without peers or without a certificate.
    pub(crate) messaging: Option<PeerMessaging>,
    /// `None` if it could not start. Forwarding does not depend on it.
    pub(crate) consensus: Option<ConsensusClient>,
    /// Why there is no messaging although there are peers, or no consensus.
    pub(super) problem: Option<String>,
    /// The agents' port, if another program had it at the start.
    busy_port: Option<u16>,
    pub(crate) peer_versions: PeerVersions,
}

impl Cluster {
    /// Starts the heartbeats, the kernel timer, messaging and consensus.
    pub(crate) fn start(
        config: &ActiveConfig,
        data_plane: &DataPlane,
        disk: &Arc<Breaker>,
        event_log: &EventLog,
    ) -> Result<Self> {
        let running = &config.running;
        let directory = &data_plane.directory;
        let keys = config.heartbeat_keys();
        let (mut liveness, controller) = Liveness::start(directory, running, &keys, &data_plane.desired, event_log)?;
        data_plane.timer.start()?;

        let mut busy_port = None;
        let (mut messaging, problem) = match PeerMessaging::start(running, directory) {
            Ok(messaging) => (messaging, None),
            Err(error) => {
                tracing::error!("cannot talk to other agents: {error:#}");
                if let Some(StartError::Socket { port, source }) = error.downcast_ref()
                    && source.kind() == std::io::ErrorKind::AddrInUse
                {
                    busy_port = Some(*port);
                }
                (None, Some(format!("this node cannot talk to other agents: {error:#}")))
            }
        };

        let version = if config.saved.is_committed { config.saved.version } else { ConfigVersion::NONE };
        let incarnation = u64::from(liveness.maps.heartbeat_config()?.incarnation);
        let consensus = ConsensusClient::start(running, messaging.as_mut(), incarnation, version, disk.clone())
            .map_err(|error| format!("this node takes no part in the cluster: {error:#}"))
            .inspect_err(|problem| tracing::error!("{problem}"));
        let problem = problem.or(consensus.as_ref().err().cloned());
        let consensus = consensus.ok();

        let logged = consensus.as_ref().and_then(ConsensusClient::logged_state);
        let applied = LogIndex(liveness.maps.local_status().applied.load());
        let reconciler = Reconciler::new(running.node.id, incarnation, logged.as_deref(), applied, version);
        let mut node = Node::new(controller, reconciler, &data_plane.desired, Time::now())
            .with_slot_share(crate::speedup::slot_share());
        node.handle(Input::Resumed(config.saved.version, config.age()), Time::now());
        if config.saved.returned_to.is_some() {
            node.handle(Input::Reverted(version), Time::now());
        }
        if let Some(error) = liveness.start_error.take() {
            node.handle(Input::ChecksConfigured(Err(error)), Time::now());
        }
        Ok(Self { node, liveness, messaging, consensus, problem, busy_port, peer_versions: PeerVersions::default() })
    }

    /// Returns whether a configuration needs peer messaging, and the one at the start did not.
    pub(super) fn lacks_messaging(&self, config: &Config) -> bool {
        self.messaging.is_none() && self.problem.is_none() && PeerMessaging::is_needed(config)
    }

    /// Returns whether the agents' port was in use at the start, and is free now.
    pub(super) fn has_port_become_free(&self) -> bool {
        self.busy_port.is_some_and(|port| quic::bind(port).is_ok())
    }

    /// Returns the connections to the peers' agents. `None` without messaging.
    pub(crate) fn transport(&self) -> Option<&Transport> {
        self.messaging.as_ref().map(PeerMessaging::transport)
    }

    /// Returns whether consensus runs, and this node is part of a quorum.
    pub(crate) fn has_quorum(&self) -> bool {
        self.consensus.as_ref().is_some_and(ConsensusClient::has_quorum)
    }

    /// Checks that all other members are connected.
    pub(super) fn check_all_connected(&self, state: &ClusterState) -> Result<(), ApplyError> {
        let transport = self.transport().ok_or(ApplyError::NoCluster)?;
        let connected = transport.connected();
        match state.members.keys().find(|id| **id != transport.own_id() && !connected.contains(id)) {
            Some(id) => Err(ApplyError::NotConnected(state.name(*id))),
            None => Ok(()),
        }
    }

    /// Returns consensus.
    pub(crate) fn consensus(&self) -> Result<&ConsensusClient, ApplyError> {
        self.consensus.as_ref().ok_or(ApplyError::NoCluster)
    }

    /// Checks that this node may still ask for changes.
    pub(super) fn check_membership(&self) -> Result<(), ApplyError> {
        if self.node.record().is_removed { Err(ApplyError::NotAMember) } else { Ok(()) }
    }

    /// Checks that the voters that a change leaves still have a reachable quorum. Without it, the change could not
    /// be undone.
    ///
    /// # Errors
    /// [`ApplyError::LosesQuorum`] if the change removes a voter, and at least half of the others are unreachable.
    pub(super) fn check_remaining_voters(&self, next: &Config) -> Result<(), ApplyError> {
        let (Some(consensus), Some(state)) = (&self.consensus, self.state()) else { return Ok(()) };
        if !consensus.has_quorum() {
            // Raft will reject the change, with a more helpful error.
            return Ok(());
        }
        let staying: Vec<NodeId> = state.voters().filter(|id| next.voters().any(|(next, _)| next == *id)).collect();
        let transport = consensus.transport_counters();
        let alive = self.liveness.maps.alive();
        let responds = |id: NodeId| {
            let is_connected = transport.peers.get(&id).is_some_and(|peer| peer.connected);
            // A witness sends no heartbeats, so its connection is enough.
            id == next.node.id || (is_connected && (alive.is_alive(id.0) || !state.is_node(id)))
        };
        let unreachable: Vec<String> = staying.iter().filter(|id| !responds(**id)).map(|id| name(*id)).collect();
        let removes_any = staying.len() < state.voters().count();
        if removes_any && !unreachable.is_empty() && unreachable.len() * 2 >= staying.len() {
            return Err(ApplyError::LosesQuorum(unreachable.join(" and ")));
        }
        Ok(())
    }

    /// Returns whether some peers do not have all flows of this node, so that its failure would break connections.
    pub(super) fn has_unsynced_flows(&self, me: NodeId) -> bool {
        self.state()
            .is_some_and(|state| has_unsynced_flows(me, &self.liveness.maps.alive(), &state, &self.sync_status()))
    }

    /// Returns which peers are in sync. None are without messaging.
    pub(super) fn sync_status(&self) -> FlowSyncStatus {
        self.messaging.as_ref().and_then(PeerMessaging::last_sync_status).unwrap_or_default()
    }

    /// Returns whether all these peers have the flows of this node.
    pub(super) fn are_in_sync<'a>(&self, mut peers: impl Iterator<Item = &'a NodeId>) -> bool {
        let status = self.sync_status();
        peers.all(|peer| status.to.contains(peer))
    }

    /// Checks that this node can ask the others whether there is a cluster.
    pub(super) fn check_messaging(&self) -> Result<(), ApplyError> {
        self.problem.clone().map_or(Ok(()), |problem| Err(ApplyError::NoMessaging(problem)))
    }

    /// Returns a warning if no other member of the configuration can be asked whether there is a cluster already.
    pub(super) fn bootstrap_warning(&self, config: &Config) -> Option<String> {
        let is_reached =
            |consensus: &ConsensusClient| consensus.transport_counters().peers.values().any(|peer| peer.connected);
        let can_ask = is_alone(config) || self.consensus.as_ref().is_some_and(is_reached);
        let warning = "no other member answers: if they are in a cluster already, there are two now, and `redirector get \
                       nodes` says so as soon as they answer";
        (!can_ask).then(|| warning.to_owned())
    }

    /// Returns the peers whose heartbeats show committed state, except those that lost their Raft log and ask to join.
    fn bootstrapped_peers(&self) -> Vec<NodeId> {
        let mut peers = self.peers_with_state();
        if let Some(overview) = self.consensus.as_ref().map(ConsensusClient::overview) {
            peers.retain(|id| !overview.status.candidates.contains(id));
        }
        peers
    }

    /// Checks that nodes to remove without a quorum are really lost.
    ///
    /// # Errors
    /// [`ApplyError::NotAMember`] if this node was removed. [`ApplyError::NotLost`] if a node in `lost` is alive.
    pub(super) fn check_lost(&self, lost: &BTreeSet<NodeId>) -> Result<(), ApplyError> {
        self.check_membership()?;
        let alive = self.alive_peers().into_iter().find(|(node, _)| lost.contains(node));
        alive.map_or(Ok(()), |(node, _)| Err(ApplyError::NotLost(name(node))))
    }

    /// Passes an event to the node.
    pub(crate) fn handle(&mut self, input: Input) {
        self.node.handle(input, Time::now());
    }

    /// Reports to the node whether the members refuse its connections.
    pub(super) fn check_refusal(&mut self) {
        self.handle(Input::Refused(self.consensus.as_ref().is_some_and(ConsensusClient::is_refused)));
    }

    /// Returns the committed state, or `None` if this node knows of none.
    pub(crate) fn state(&self) -> Option<Arc<ClusterState>> {
        self.consensus.as_ref().and_then(ConsensusClient::state)
    }

    /// Returns a receiver that changes with the committed state.
    pub(super) fn state_changes(&self) -> watch::Receiver<Arc<ClusterState>> {
        self.consensus.as_ref().map_or_else(|| watch::channel(Arc::default()).1, |consensus| consensus.handle().state())
    }

    /// Returns the committed state that the maps follow.
    pub(super) fn followed(&self) -> Option<&Arc<ClusterState>> {
        self.node.reconciler().followed()
    }

    /// Applies a configuration after its maps are written.
    pub(crate) fn configure(&mut self, config: &ActiveConfig, desired: &DesiredTables) -> Result<()> {
        self.connect_members(&config.running);
        if let Some(messaging) = &mut self.messaging {
            messaging.configure();
        }
        // Last, since flow sync must know the new tables also if this fails.
        self.liveness.configure(&mut self.node, &config.running, &config.heartbeat_keys(), desired)
    }

    /// Connects to all members, and closes the connections to nodes that have left.
    pub(super) fn connect_members(&self, config: &Config) {
        if let Some(messaging) = &self.messaging {
            messaging.set_members(config, self.state().as_deref());
        }
    }

    /// Returns the other members of a configuration that have joined the cluster. `None` without messaging.
    pub(super) fn config_peers(&self, next: &Config) -> Option<ConfigPeers> {
        let transport = self.transport()?.clone();
        let state = self.state().unwrap_or_default();
        let others = next.members.iter().map(|member| member.id).filter(|id| *id != next.node.id);
        // Before there is a cluster, all nodes of the file may be asked.
        let has_joined = |id: &NodeId| state.index == LogIndex::NONE || state.members.contains_key(id);
        let nodes: BTreeMap<NodeId, String> = others.filter(has_joined).map(|id| (id, state.name(id))).collect();
        let suspects: BTreeSet<NodeId> = self.node.controller().peers_in(&[PeerState::Suspect]).collect();
        let is_marked_down =
            |id: &NodeId| state.members.get(id).is_some_and(|member| member.state() == MemberState::Down);
        let down = nodes.keys().copied().filter(|id| suspects.contains(id) || is_marked_down(id)).collect();

        let is_removed_by_next = |id: &NodeId| next.voters().all(|(next, _)| next != *id);
        let removes_voter = state.voters().any(|id| is_removed_by_next(&id));
        let leaving = if next.confirm_within.is_zero() {
            state.members.keys().filter(|id| is_removed_by_next(id)).map(|id| (*id, state.name(*id))).collect()
        } else {
            BTreeMap::new()
        };

        Some(ConfigPeers {
            transport,
            nodes,
            down,
            state_changes: self.state_changes(),
            install_timeout: limit_wait(INSTALL_TIMEOUT, next.confirm_within),
            unreachable_agents: self.liveness.unreachable_agents.subscribe(),
            dead: BTreeSet::new(),
            removes_voter,
            leaving,
        })
    }

    /// Asks the other nodes regularly which version they use.
    pub(super) fn update_peer_versions(&mut self, config: &Config, event_log: &EventLog) {
        self.peer_versions.poll_responses(event_log);
        if self.peer_versions.is_due()
            && let Some(peers) = self.config_peers(config)
        {
            self.peer_versions.ask(peers);
        }
    }

    /// Returns the MAC addresses that the peers have reported.
    pub(super) fn reported_macs(&self) -> ReportedMacs {
        let peers = self.peer_versions.last_known().iter();
        peers.flat_map(|(id, peer)| peer.macs.iter().map(|mac| (*mac, (*id, peer.addresses.clone())))).collect()
    }

    /// Returns the hosts that the peers have reported, and those that this node no longer reaches.
    pub(super) fn known_hosts(&self) -> KnownHosts {
        let reports = self.peer_versions.last_known();
        KnownHosts {
            peers: reports.iter().flat_map(|(id, peer)| peer.addresses.iter().map(|address| (*address, *id))).collect(),
            clients: reports.values().flat_map(|peer| &peer.clients).copied().collect(),
            unreachable: self.node.links().unreachable_targets().collect(),
        }
    }

    /// Returns whether a peer answers heartbeats, and its first report is still to come.
    pub(super) fn awaits_report(&self) -> bool {
        let mut peers = self.node.controller().peers_in(&RESPONDING);
        self.messaging.is_some() && peers.any(|peer| !self.peer_versions.last_known().contains_key(&peer))
    }

    /// Returns the status of consensus. `own` is what this node reports about its configuration.
    pub(crate) fn consensus_status(
        &self,
        me: NodeId,
        own: &ConfigResponse,
        view: &ClusterLiveness,
    ) -> Option<ConsensusStatus> {
        let Some(consensus) = &self.consensus else {
            return Some(ConsensusStatus { problem: Some(self.problem.clone()?), ..ConsensusStatus::default() });
        };
        let state = self.state().unwrap_or_default();
        let of_peers = state.members.keys().filter_map(|&id| Some((id, &self.peer_versions.of(id)?.report)));
        let reports = of_peers.chain([(me, &own.report)]).collect();
        let heartbeats = Some(HeartbeatFacts::of(self.node.controller(), view.clone()));
        let transport = consensus.transport_counters();
        let mut status = status::consensus_status(&consensus.overview(), &state, &transport, reports, heartbeats);
        status.applied = self.node.reconciler().installed();

        // Its heartbeats show a peer's cluster even if its agent cannot be reached.
        let clustered =
            self.bootstrapped_peers().into_iter().map(name).filter(|_| status.version == ConfigVersion::NONE);
        status.rivals.extend(clustered);
        status.rivals.sort_unstable();
        status.rivals.dedup();
        status.problem.clone_from(&self.problem);
        if status.version == ConfigVersion::NONE && own.report.cannot_vote {
            status.disk_problem.clone_from(&own.report.problem);
        }
        Some(status)
    }

    /// Logs the errors that consensus, the transport and flow sync have counted.
    pub(super) fn log_counters(&self, counters: &mut CounterWatch) {
        if let Some(consensus) = &self.consensus {
            counters.observe_consensus(&consensus.overview());
            counters.observe_transport(&consensus.transport_counters());
            if let Some(groups) = &consensus.groups {
                counters.observe_group_repairs(groups.own_repairs());
            }
        }
        if let Some(received) = self.messaging.as_ref().and_then(PeerMessaging::received_flows) {
            counters.observe_received_flows(&received);
        }
    }

    /// Reads the certificate files again.
    pub(super) fn renew_certificate(&self, config: &Config) {
        match (self.transport(), &self.problem) {
            (Some(transport), _) => transport.renew(&config.cluster),
            (None, Some(problem)) => tracing::error!("{problem}; restart the agent after you have corrected this"),
            (None, None) => {}
        }
    }

    /// Stops consensus and the connections to peers.
    pub(super) async fn end(&mut self) {
        if let Some(consensus) = self.consensus.take() {
            consensus.end().await;
        }
        if let Some(messaging) = self.messaging.take() {
            messaging.end().await;
        }
    }
}
