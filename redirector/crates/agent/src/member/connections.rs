//! Messaging between agents: the transport, and the services that use it.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use redirector_base::error::with_causes;
use redirector_base::netlink;
use redirector_base::signals::{ProcessSignal, ProcessSignals};
use redirector_cluster::flow_sync;
use redirector_cluster::flow_sync::targets::{SyncTargets, sync_status};
use redirector_cluster::flow_sync::{Counters, Received, Replication};
use redirector_config::Config;
use redirector_dataplane::host_addresses;
use redirector_node::flow_report::{FlowReport, PeerFlowReports};
use redirector_node::flow_sync::{FlowSync, FlowSyncStatus, SyncInput};
use redirector_policy::access::PeerRole;
use redirector_policy::codec::{self, Kind};
use redirector_policy::state::ClusterState;
use redirector_transport::quic;
use redirector_transport::quic::{Channel, Identity, Incoming, Member, Transport};
use redirector_types::node::NodeId;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use crate::member::flow_reports::{self, ReceivedReports};

/// How often to check whether this host has the address of its member, or a peer has accepted it.
const ADDRESS_POLL_INTERVAL: Duration = Duration::from_millis(200);

const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Connections to the peers' agents.
pub(crate) struct PeerMessaging {
    transport: Transport,
    replication: Option<Replication>,
    sync_targets: SyncTargets,
    consensus: Option<mpsc::Receiver<Incoming>>,
    flow_reports: ReceivedReports,
    requests: Option<mpsc::Receiver<Incoming>>,
}

/// Returns all members. Removed ones count until they have left the cluster, since their votes do.
pub(crate) fn members(config: &Config, state: Option<&ClusterState>) -> Vec<Member> {
    let configured = config.voters().map(|(id, address)| (id, SocketAddr::new(address, config.cluster.agent_port)));
    let mut members: BTreeMap<NodeId, SocketAddr> = BTreeMap::new();
    for (&id, member) in state.into_iter().flat_map(|state| &state.members) {
        if let (Some(_), Ok(address)) = (member.membership, member.address.parse()) {
            members.insert(id, address);
        }
    }
    members.extend(configured);
    members.into_iter().map(|(id, address)| Member { id, address, role: role(id, config, state) }).collect()
}

/// Returns a member's role. If the running configuration and the committed state differ, the less privileged one wins.
fn role(id: NodeId, config: &Config, state: Option<&ClusterState>) -> PeerRole {
    if config.witnesses.iter().any(|witness| witness.id == id) {
        return PeerRole::Witness;
    }
    let Some(state) = state else { return PeerRole::Node };
    let objects = &state.config.content.objects;
    if objects.lists_witness(id) || state.members.get(&id).is_some_and(|member| member.is_witness()) {
        PeerRole::Witness
    } else if objects.lists_member(id) {
        PeerRole::Node
    } else {
        PeerRole::LeavingNode
    }
}

/// Waits until this host has its member's address, or a peer accepts it at a new address. This stops a cloned host,
/// which would otherwise take over the flows and the vote of the original.
pub(crate) async fn wait_for_member_address(config: &Config) -> Result<()> {
    let missing = async || anyhow::Ok(host_addresses::check_member(config, &netlink::interfaces().await?).err());
    let Some(problem) = missing().await?.filter(|_| config.voters().count() > 1) else { return Ok(()) };
    let Some(identity) = Identity::load(&config.cluster)? else { return Ok(()) };
    tracing::warn!("{problem}. The agent starts when another node accepts this host, or when it has the address");
    let port = config.cluster.agent_port;
    let (transport, _inboxes) = quic::start(identity, config.node.id, port, members(config, None))?;
    let mut signals = ProcessSignals::listen()?;
    while transport.connected().is_empty() && missing().await?.is_some() {
        tokio::select! {
            () = sleep(ADDRESS_POLL_INTERVAL) => {}
            signal = signals.next() => if signal == ProcessSignal::Stop { bail!("stopped: {problem}") },
        }
    }
    // If this takes too long, peers detect the end of the connection themselves.
    let _ = timeout(CLOSE_TIMEOUT, transport.close()).await;
    Ok(())
}

impl PeerMessaging {
    /// Returns the sync status for reports. A peer that was in sync still counts while the sender applies a new slot
    /// table: most changes need no further replicas, so `status` must not show that delay as a fault.
    pub(super) fn last_sync_status(&self) -> Option<FlowSyncStatus> {
        let replication = self.replication.as_ref()?;
        let received = replication.receiver_status();
        replication.read_peers(|peers| {
            let mut status = sync_status(peers, received);
            status.to.extend(peers.iter().filter(|(_, peer)| peer.was_in_sync).map(|(id, _)| id));
            Some(status)
        })
    }

    /// Returns whether this node has peers, or hosts can join it.
    pub(super) fn is_needed(config: &Config) -> bool {
        let is_member = config.voters().any(|(id, _)| id == config.node.id);
        is_member && (config.voters().count() > 1 || config.accepts_joins())
    }

    /// Starts the transport and flow replication. Returns `None` without peers, unless hosts can join.
    ///
    /// # Errors
    /// The certificate cannot be used, or the agent's port. Forwarding does not depend on it.
    pub(crate) fn start(config: &Config, directory: &Path) -> Result<Option<Self>> {
        if !Self::is_needed(config) {
            return Ok(None);
        }
        let identity = Identity::load(&config.cluster)?.context("no certificate is configured")?;
        let (transport, inboxes) =
            quic::start(identity, config.node.id, config.cluster.agent_port, members(config, None))?;
        let is_alone = config.members.len() < 2 && !config.accepts_joins();
        let replication = if config.replication.enabled && !is_alone {
            flow_sync::start(directory, transport.clone(), inboxes.flows)
                .map_err(|error| tracing::error!("cannot start flow replication: {}", with_causes(&error)))
                .ok()
        } else {
            None
        };
        let (flow_reports, requests) = flow_reports::start(config.cluster.id, inboxes.control);
        let sync_targets = SyncTargets::default();
        let consensus = Some(inboxes.consensus);
        Ok(Some(Self { transport, replication, sync_targets, consensus, flow_reports, requests: Some(requests) }))
    }

    /// Returns the transport and the inbox for consensus. Returns `None` on the second call.
    pub(super) fn take_consensus_inbox(&mut self) -> Option<(Transport, mpsc::Receiver<Incoming>)> {
        Some((self.transport.clone(), self.consensus.take()?))
    }

    /// Returns the inbox for requests of other agents. Returns `None` on the second call.
    pub(crate) fn take_requests(&mut self) -> Option<mpsc::Receiver<Incoming>> {
        self.requests.take()
    }

    pub(crate) fn transport(&self) -> &Transport {
        &self.transport
    }

    /// Sends this node's flow report to all nodes.
    pub(crate) fn send_flow_report(&self, config: &Config, report: &FlowReport) {
        let bytes = codec::seal(Kind::Tally, config.cluster.id.into(), report);
        for member in config.members.iter().filter(|member| member.id != config.node.id) {
            self.transport.send(member.id, Channel::Control, bytes.clone());
        }
    }

    /// Connects to the members of a configuration, and of the committed state.
    pub(crate) fn set_members(&self, config: &Config, state: Option<&ClusterState>) {
        self.transport.set_members(members(config, state));
        if let Some(state) = state {
            self.transport.set_config_version(state.config.version);
        }
    }

    /// Applies a configuration after its maps are written.
    pub(crate) fn configure(&mut self) {
        self.sync_targets.forget();
        if let Some(replication) = &self.replication {
            replication.names_changed();
        }
    }

    /// Returns the counters of flow replication, without those of removed members.
    pub(crate) fn counters(&self) -> Option<Counters> {
        let mut counters = self.replication.as_ref()?.counters();
        let members = self.transport.counters().peers;
        counters.peers.retain(|id, _| members.contains_key(id));
        Some(counters)
    }

    /// Returns the counters of flows from peers.
    pub(crate) fn received_flows(&self) -> Option<Received> {
        self.replication.as_ref().map(Replication::received)
    }

    /// Returns the number of flow events that wait for replication, and the queue's capacity. `None` without
    /// replication.
    pub(crate) fn queue(&self) -> Option<(u64, u64)> {
        self.replication.as_ref().map(Replication::queue)
    }

    /// Stops, and closes the connections to peers.
    pub(crate) async fn end(self) {
        drop(self.replication);
        self.transport.close().await;
    }
}

impl FlowSync for PeerMessaging {
    fn set_targets(&mut self, input: SyncInput<'_>) {
        let pool_changes = input.pool_changes;
        let view = self.sync_targets.poll_view(input);
        let Some(replication) = &self.replication else { return };
        replication.set_pool_changes(pool_changes);
        if let Some(view) = view {
            replication.set_view(view);
        }
    }

    fn delivered(&self) -> Option<FlowSyncStatus> {
        let replication = self.replication.as_ref()?;
        let received = replication.receiver_status();
        Some(replication.read_peers(|peers| sync_status(peers, received)))
    }

    fn peer_reports(&self) -> PeerFlowReports {
        self.flow_reports.lock().clone()
    }
}
