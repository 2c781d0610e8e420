//! Runs a witness: a voter without a data plane. It stores the log, votes, and responds to commands. It sees no
//! packets, sends no heartbeats, and has no slots or VIPs. With a witness, two nodes still have a quorum when one of
//! them fails.
//!
//! A witness runs on any host, without root. It reads the list of members from the committed configuration.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use redirector_base::breaker::Breakers;
use redirector_base::signals::{ProcessSignal, ProcessSignals};
use redirector_base::systemd;
use redirector_cluster::groups::Groups;
use redirector_cluster::raft::driver;
use redirector_cluster::raft::driver::Handle;
use redirector_cluster::raft::driver::coordinator::PlannerConfig;
use redirector_config::{Config, ConfigVersion};
use redirector_policy::change::SavedConfig;
use redirector_policy::event::Event;
use redirector_policy::planner::NodeReport;
use redirector_policy::state::backup::Backup;
use redirector_policy::state::{ClusterState, SharedConfig};
use redirector_policy::upgrade::Condition;
use redirector_status::consensus::ConsensusStatus;
use redirector_status::snapshot::NodeSnapshot;
use redirector_transport::quic;
use redirector_transport::quic::{Identity, Incoming, Transport};
use redirector_types::node;
use tokio::sync::mpsc;
use tokio::time::interval;

use super::credentials;
use super::data_dir::{self, DISK};
use super::member::connections::members;
use super::member::status::consensus_status;
use super::request::peer::{Gate, PeerRequest};
use super::request::{
    self, Changed, Message, NodesStatus, Operation, Rejection, Status, StatusCache, StatusResponse, send,
};
use super::upgrade::{Ending, Upgrade};
use crate::config::load_running;
use crate::config::writer::ConfigWriter;
use crate::event_log::EventLog;
use crate::event_log::counters::CounterWatch;
use crate::member::raft_client;
use crate::member::transport_faults::add_transport;

/// Interval of checks for new events.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Time limit for the shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

struct Witness {
    config: Config,
    handle: Handle,
    transport: Transport,
    groups: Groups,
    breakers: Breakers,
    writer: ConfigWriter,
    /// Version of the configuration in use.
    version: ConfigVersion,
    /// Revision of the managed objects that the planner has.
    managed_revision: u64,
}

/// Runs the witness of a configuration file until it receives SIGINT or SIGTERM. `serve` is as in [`super::run`].
///
/// # Errors
/// Fails if the witness cannot start. Later errors are only logged.
pub async fn run<S>(path: &Path, serve: impl FnOnce(&Config, request::Handle) -> Result<S>) -> Result<Ending> {
    let mut signals = ProcessSignals::listen()?;
    data_dir::create_private_files();
    let config = load_running(path)?;
    let name = path.display();
    let host = &config.node.name;
    node::set_names(&config.names());
    if !config.is_witness() {
        bail!("{host} is not a [[witness]] in {name}: start it with `redirector run`");
    }
    let Some(identity) = Identity::load(&config.cluster)? else {
        bail!(
            "{name}: a witness needs `ca`, `certificate` and `private_key` in [cluster]: create them with \
             `redirector join --witness`, or `redirector pki issue --node {host}`"
        );
    };
    let data = &config.node.data_dir;
    data_dir::prepare(data);
    crate::config::store::check_format(data)?;
    let (handle, mut messages) = request::Handle::new(StatusCache::default());
    let _server = serve(&config, handle.clone())?;
    let breakers = Breakers::default();
    let event_log = EventLog::start(&config.node.data_dir, breakers.breaker("event log", DISK));
    let mut counters = CounterWatch::new(event_log.clone());
    let mut upgrade = Upgrade::start(path, &config.node, &event_log);
    let (mut witness, mut peer_requests) = Witness::start(config, identity, breakers)?;
    credentials::start(&witness.config, &witness.transport, &witness.handle, &event_log);
    let mut gate = Gate::new(witness.config.cluster.id, event_log.clone());
    let mut events = witness.handle.events();
    let mut state_changes = witness.handle.state();
    let mut checks = interval(CHECK_INTERVAL);
    tracing::info!(witness = witness.config.node.name, "witness started");
    event_log.record(Event::WitnessStarted);
    systemd::ready();
    let ending = loop {
        tokio::select! {
            Some(message) = messages.recv() => witness.respond(message),
            Some(peer_request) = peer_requests.recv() => {
                // All other requests are for nodes.
                if let Some((PeerRequest::Status(status), caller)) = gate.admit(peer_request) {
                    handle.serve_status(status, caller);
                }
            }
            Ok(()) = state_changes.changed() => witness.apply_committed(),
            Ok(event) = events.recv() => event_log.record(Event::Raft(event)),
            _ = checks.tick() => {
                systemd::watchdog();
                witness.breakers.check_timeouts();
                counters.observe_consensus(&witness.handle.overview().borrow());
                counters.observe_transport(&witness.transport.counters());
                witness.update_upgrade(&mut upgrade);
                if let Some(guard) = upgrade.restart() {
                    break guard;
                }
            }
            signal = signals.next() => match signal {
                ProcessSignal::Stop => {
                    systemd::stopping();
                    break Ending::Exit;
                }
                ProcessSignal::Reload => witness.transport.renew(&witness.config.cluster),
            },
        }
    };
    // If this takes too long, peers detect the end of the connection themselves.
    let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, witness.end()).await;
    event_log.record(Event::WitnessStopped);
    event_log.flush();
    tracing::info!("witness stopped");
    Ok(ending)
}

impl Witness {
    /// Returns the witness, and the inbox for requests of other agents.
    fn start(config: Config, identity: Identity, breakers: Breakers) -> Result<(Self, mpsc::Receiver<Incoming>)> {
        let members = members(&config, None);
        ensure!(
            members.iter().any(|member| member.id == config.node.id),
            "the configuration does not list this witness"
        );
        let (transport, inboxes) = quic::start(identity, config.node.id, config.cluster.agent_port, members)?;
        let settings =
            raft_client::settings(&config, 0, ConfigVersion::NONE, breakers.breaker("data directory", DISK))?;
        let handle = driver::start(settings, Some((transport.clone(), inboxes.consensus)))?;
        let groups = Groups::start(&transport, handle.clone());
        let writer = ConfigWriter::new(&config.node.data_dir, breakers.breaker("saved configuration", DISK));
        let mut witness = Self {
            config,
            handle,
            transport,
            groups,
            breakers,
            writer,
            version: ConfigVersion::NONE,
            managed_revision: 0,
        };
        witness.apply_committed();
        Ok((witness, inboxes.control))
    }

    /// Applies the committed configuration to the planner and the list of peers, and saves each new version.
    fn apply_committed(&mut self) {
        let state = self.state();
        let SharedConfig { version, content } = &state.config;
        if *version == ConfigVersion::NONE {
            return;
        }
        node::set_names(&state.all_names());
        let managed_revision = state.managed.revision;
        if *version != self.version || managed_revision != self.managed_revision {
            self.managed_revision = managed_revision;
            self.version = *version;
            match content.for_node(&self.config, &format!("version {version}")) {
                Ok(mut next) => {
                    next.confirm_within = state.history.present.confirm_within;
                    let planner = crate::speedup::planner(&state.managed.add_to(next.clone()), *version);
                    self.handle.configure(PlannerConfig { managed_revision, ..planner });
                    self.config = next;
                    self.save(&state);
                }
                Err(mistakes) => {
                    tracing::error!(%version, %mistakes, "invalid committed configuration, keeping the last one");
                }
            }
        }
        self.transport.set_members(members(&self.config, Some(&state)));
    }

    /// Writes the committed configuration to disk, so that the next start needs no shared tables in the files.
    fn save(&self, state: &ClusterState) {
        let written = self.writer.commit(&SavedConfig::of(state));
        tokio::spawn(async move {
            if let Err(error) = written.await {
                tracing::warn!(%error, "cannot save the running configuration");
            }
        });
    }

    /// Takes the next step of a rolling upgrade, and reports it to the leader.
    fn update_upgrade(&self, upgrade: &mut Upgrade) {
        let state = self.state();
        if upgrade.is_due(&state) {
            let has_quorum = self.handle.overview().borrow().status.has_quorum;
            upgrade.update(&state, Condition::of_witness(has_quorum), None);
            // If the queue is full, the next call repeats the report.
            self.handle.report(NodeReport { turn: upgrade.report(), ..NodeReport::default() });
        }
    }

    fn state(&self) -> Arc<ClusterState> {
        self.handle.state().borrow().clone()
    }

    fn status(&self) -> ConsensusStatus {
        let overview = self.handle.overview().borrow().clone();
        consensus_status(&overview, &self.state(), &self.transport.counters(), BTreeMap::new(), None)
    }

    fn respond(&self, message: Message) {
        match message {
            Message::Status { part, reply, .. } => send(reply, self.status_response(part)),
            Message::Execute { operation: Operation::Reload, reply, .. } => {
                self.transport.renew(&self.config.cluster);
                send(reply, Ok(Changed::nothing(self.config.node.name.clone(), self.version)));
            }
            Message::Backup(reply) => send(reply, self.backup()),
            Message::Execute { reply, .. } => send(reply, Err(self.witness_rejection())),
            Message::IsDraining(_, reply) => send(reply, Err(self.witness_rejection())),
            Message::Managed(reply) => send(reply, Err(self.witness_rejection())),
            Message::ManagedRevision(reply) => send(reply, Err(self.witness_rejection())),
            Message::ControllerHeartbeat(reply) => send(reply, Err(self.witness_rejection())),
        }
    }

    fn status_response(&self, part: Status) -> StatusResponse {
        let name = &self.config.node.name;
        match part {
            Status::Version => request::Version { node: name.clone(), version: self.version }.into(),
            Status::Nodes => NodesStatus { liveness: None, consensus: Some(Box::new(self.status())) }.into(),
            Status::Snapshot => {
                let mut snapshot = NodeSnapshot {
                    groups: self.groups.status(),
                    ungranted_leases: self.groups.ungranted_leases(),
                    ..NodeSnapshot::default()
                };
                add_transport(&mut snapshot, name, "redirector-witness", &self.transport, &BTreeMap::new());
                snapshot.into()
            }
            Status::Breakers => self.breakers.statuses().into(),
            _ => StatusResponse::Rejected(self.witness_rejection()),
        }
    }

    fn backup(&self) -> Result<Backup, Rejection> {
        if self.version == ConfigVersion::NONE {
            let reason = format!("{} has not joined a cluster yet: there is nothing to back up", self.config.node.name);
            return Err(Rejection::permanent(reason));
        }
        Ok(Backup::of(self.config.cluster.id, &self.state()))
    }

    fn witness_rejection(&self) -> Rejection {
        Rejection::permanent(format!("{} is a witness, which only votes: run this on a node", self.config.node.name))
    }

    async fn end(&self) {
        self.handle.resign(BTreeSet::new());
        self.handle.end().await;
        self.transport.close().await;
    }
}
