//! Finds out what has changed about nodes, backends, services and VIPs, and delivers each [`Event`] to its subscribers.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use redirector_base::breaker::Breakers;
use redirector_base::clock::TimeExt as _;
use redirector_base::event_log::EventLog;
use redirector_base::moment::Moment;
use redirector_config::{Config, ConfigVersion, HookEvent, Prefix};
use redirector_ebpf::tables::names::kind;
use redirector_node::heartbeats::detector::PeerState;
use redirector_policy::backend::BackendId;
use redirector_policy::backend::summary::BackendSummary;
use redirector_policy::event::{Detection, Event};
use redirector_policy::state::{ClusterState, LogIndex, ServingState};
use redirector_tables::liveness::LivenessTables as _;
use redirector_types::node::{NodeId, name};
use redirector_types::time::Time;

use super::NodeHistory;
use super::off_time::LastSeenWriter;
use super::outage_log::OutageLog;
use super::reader::EventReader;
use super::store::{self, OutageLogWriter};
use super::takeovers::Takeovers;
use crate::data_dir::DISK;
use crate::hooks::Hooks;
use crate::member::Cluster;
use crate::request::StatusReply;
use crate::{Agent, vip};

/// A new agent knows the state after this time, in ms. Its checks have had their first results, and it has met the others.
const SETTLING_MS: u64 = 3000;

/// An agent that has not run for this time has observed nothing, in ms.
const PAUSE_MS: u64 = 2000;

/// Interval of saves while nothing changes, in ms. A crash makes at most this time unknown.
const SAVE_INTERVAL_MS: u64 = 60_000;

/// How long after a change of a node the agent looks whether the cluster is redundant again, in ms. Some never are.
const REDUNDANCY_WATCH_MS: u64 = 300_000;

/// What the agent has last seen. All times are uptimes in ms.
pub(crate) struct Observer {
    outage_log: OutageLog,
    /// `None` after the end.
    writer: Option<OutageLogWriter>,
    _last_seen: LastSeenWriter,
    reader: EventReader,
    hooks: Hooks,
    started_at: u64,
    /// `None` until the agent has settled.
    observed_at: Option<u64>,
    save_at: u64,
    /// The running version, and since when.
    version: Option<(ConfigVersion, u64)>,
    /// Whether this node has a quorum. `None` until consensus has reported.
    quorum: Option<bool>,
    /// Log index of the last committed state.
    index: LogIndex,
    /// The nodes that are not down in it.
    present: BTreeSet<NodeId>,
    /// Nodes that are committed as down. Without a quorum, also the suspect ones.
    down_nodes: BTreeSet<NodeId>,
    /// Until when to look whether the cluster is redundant again.
    degraded_until: u64,
    backends: Arc<BackendSummary>,
    takeovers: Takeovers,
}

impl Observer {
    /// Reads the outage log, and starts the hooks.
    pub(crate) fn start(config: &Config, breakers: &Breakers, event_log: &EventLog) -> Result<Self> {
        let mut outage_log = store::read(&config.node.data_dir, event_log);
        outage_log.end_span();
        let writer = OutageLogWriter::start(config.node.data_dir.clone(), breakers.breaker("availability", DISK));
        Ok(Self {
            outage_log,
            writer: Some(writer.context("cannot start the thread that stores downtime")?),
            _last_seen: LastSeenWriter::start(config.node.data_dir.clone())
                .context("cannot start the thread that notes that the data plane runs")?,
            reader: EventReader::start(config.node.data_dir.clone())
                .context("cannot start the thread that reads events")?,
            hooks: Hooks::start(config, breakers, event_log).context("cannot start the thread of the hooks")?,
            started_at: Moment::now().uptime_ms,
            observed_at: None,
            save_at: u64::MAX,
            version: None,
            quorum: None,
            index: LogIndex::NONE,
            present: Default::default(),
            down_nodes: BTreeSet::new(),
            degraded_until: 0,
            backends: Arc::default(),
            takeovers: Takeovers::default(),
        })
    }

    /// Adds the events on the disk to a history, and responds with it.
    pub(crate) fn respond_with_events(&self, history: NodeHistory, response: StatusReply) {
        self.reader.respond(history, response);
    }

    /// Stores the outage log for the next agent.
    pub(crate) fn end(&mut self) {
        self.outage_log.outages.append(&mut self.takeovers.in_doubt);
        if self.observed_at.is_some() {
            self.save(Moment::now());
        }
        self.writer.take().into_iter().for_each(OutageLogWriter::end);
    }

    /// The outage log as a subscriber.
    fn count_downtime(&mut self, event: &Event, now: Moment) {
        match event {
            // The first span begins with the services that are down then.
            _ if self.observed_at.is_none() => return,
            Event::ServicesDown(services) => {
                // The spans of the last agent may be near, but this one knows nothing from before it has settled.
                let settled_at = self.started_at + SETTLING_MS;
                self.outage_log
                    .open(services.iter().map(|(name, at)| (name.clone(), at.as_millis().max(settled_at))), now);
            }
            Event::ServicesBack { up, removed } => self.outage_log.close(&up.iter().chain(removed).cloned().collect()),
            _ => return,
        }
        self.save_at = 0;
    }

    fn save(&mut self, now: Moment) {
        self.outage_log.tidy(now);
        self.writer.iter().for_each(|writer| writer.save(self.outage_log.clone()));
        self.save_at = now.uptime_ms + SAVE_INTERVAL_MS;
    }
}

impl Agent {
    /// Publishes what has changed since the last call. `all` includes what needs no check in each tick.
    pub(crate) fn observe(&mut self, all: bool) {
        let now = Moment::now();
        // A node in a drill sees faults that do not exist. They must run no hooks, and count as no downtime.
        if self.drills.is_away() {
            self.observe_vips(now);
            return self.deliver_events(now);
        }
        self.observe_time(now);
        self.observe_version(now);
        self.observe_quorum();
        self.observe_nodes(now);
        self.observe_vips(now);
        if !Arc::ptr_eq(&self.observer.backends, self.cluster.node.backends().policy.summary()) {
            let before =
                std::mem::replace(&mut self.observer.backends, self.cluster.node.backends().policy.summary().clone());
            self.observe_backends(&before);
            self.observe_services(&before);
        }
        self.deliver_events(now);

        if all {
            self.observe_redundancy(now);
            for outage in self
                .observer
                .takeovers
                .confirm(now, self.cluster.node.backends().policy.isolated_at().map(Time::as_millis))
            {
                self.observer.outage_log.outages.push(outage);
                self.observer.save_at = 0;
            }
            if now.uptime_ms >= self.observer.save_at {
                self.observer.save(now);
            }
        }
    }

    fn deliver_events(&mut self, now: Moment) {
        for event in self.events.undelivered.drain(..) {
            self.observer.hooks.handle(&event);
            self.observer.count_downtime(&event, now);
        }
    }

    /// Returns what this node remembers, without its events.
    pub(crate) fn history(&self) -> NodeHistory {
        let observer = &self.observer;
        let unreachable =
            self.cluster.node.controller().peers_in(&[PeerState::Suspect, PeerState::Syncing, PeerState::Unknown]);
        let own = self.drills.is_away().then_some(self.config.running.node.id);
        let nodes = unreachable.chain(observer.down_nodes.iter().copied()).chain(own).map(name);
        let held_temporarily = observer.takeovers.held_temporarily.iter().map(IpAddr::to_string);
        NodeHistory {
            node: name(self.config.running.node.id),
            now: Moment::now(),
            events: Vec::new(),
            failing: nodes
                .chain(held_temporarily)
                .chain(observer.backends.backends.keys().chain(&observer.backends.down_services).cloned())
                .collect(),
            has_quorum: observer.quorum == Some(true),
            outage_log: observer.outage_log.clone(),
        }
    }

    /// Extends the observed time, or starts a new span after the agent's start or a pause.
    fn observe_time(&mut self, now: Moment) {
        let observer = &mut self.observer;
        if now.uptime_ms < observer.started_at + SETTLING_MS {
            return;
        }
        let before = observer.observed_at.replace(now.uptime_ms);
        let down = observer.backends.down_services.iter().map(|service| (service.clone(), now.uptime_ms));
        match before {
            Some(before) if now.uptime_ms <= before + PAUSE_MS => return observer.outage_log.advance(now),
            Some(_) => observer.outage_log.resume(down, now),
            None => {
                observer.outage_log.begin_span(now);
                observer.outage_log.open(down, now);
            }
        }
        observer.save_at = 0;
        if before.is_none() {
            self.publish_present(now);
        }
    }

    fn observe_version(&mut self, now: Moment) {
        let version = self.config.saved.running_version();
        if self.observer.version.is_some_and(|(known, _)| known == version) {
            return;
        }
        self.observer.version = Some((version, now.uptime_ms));
        self.events.publish(Event::VersionInstalled(version));
        // Hooks get it as a change, before they get it as a part of the present state.
        self.deliver_events(now);
        if self.observer.observed_at.is_some() {
            self.publish_present(now);
        }
    }

    /// Gives the outage log and the hooks the objects of the running configuration.
    fn publish_present(&mut self, now: Moment) {
        let services = self.config.running.services.iter().map(|service| &service.name);
        if self.observer.outage_log.set_services(services, now) {
            // After a power loss, a new service would else be unknown for the time in which all nodes were off.
            self.observer.save_at = 0;
        }
        if !self.config.running.hooks.is_empty() {
            self.observer.hooks.set_present(self.present_state());
        }
    }

    /// Returns the state of each object, as the event that leads to it.
    fn present_state(&self) -> Vec<(HookEvent, String)> {
        use HookEvent::*;
        let config = &self.config.running;
        let observer = &self.observer;
        let mut state = vec![
            (VersionInstalled, self.config.saved.running_version().to_string()),
            (if observer.quorum == Some(true) { QuorumRestored } else { QuorumLost }, String::new()),
        ];
        if let Ok(held) = vip::held(&self.data_plane.maps) {
            let vips = config.vips.iter().filter(|vip| vip.has_holder()).map(|vip| vip.address.address());
            state
                .extend(vips.map(|vip| (if held.contains(&vip) { VipAcquired } else { VipReleased }, vip.to_string())));
        }
        for node in config.members.iter().map(|member| member.id) {
            state.push((if observer.down_nodes.contains(&node) { NodeDown } else { NodeUp }, name(node)));
        }
        for service in config.services.iter().map(|service| service.name.clone()) {
            state.push((
                if observer.backends.down_services.contains(&service) { ServiceDown } else { ServiceUp },
                service,
            ));
        }
        for pool in &config.pools {
            let backends = self.config.saved.resolved.backends_of(pool);
            for backend in backends.map(|backend| format!("{}/{}", pool.name, backend.name)) {
                state.push((if observer.backends.is_down(&backend) { BackendDown } else { BackendUp }, backend));
            }
        }
        state
    }

    fn observe_quorum(&mut self) {
        let before = std::mem::replace(&mut self.observer.quorum, self.events.quorum());
        match (before, self.observer.quorum) {
            (Some(true), Some(false)) => self.events.publish(Event::QuorumLost),
            (Some(false), Some(true)) => self.events.publish(Event::QuorumRestored),
            _ => {}
        }
    }

    fn observe_nodes(&mut self, now: Moment) {
        let state = self.cluster.state().unwrap_or_default();
        let suspects: BTreeSet<NodeId> = self.cluster.node.controller().peers_in(&[PeerState::Suspect]).collect();
        if self.observer.index != state.index {
            self.observe_commits(&state, &suspects);
        }

        let observer = &mut self.observer;
        let mut down = BTreeSet::new();
        for node in state.members.keys().copied().filter(|id| state.is_node(*id)) {
            let was_down = observer.down_nodes.contains(&node);
            let is_down = if was_down {
                // It stays down while it syncs, and while a new quorum has not committed its death yet.
                !state.is_up(node) || suspects.contains(&node)
            } else {
                !observer.present.contains(&node) || observer.quorum != Some(true) && suspects.contains(&node)
            };
            if is_down != was_down {
                self.events.publish(if is_down { Event::NodeDown(node) } else { Event::NodeUp(node) });
            }
            down.extend(is_down.then_some(node));
        }
        if down != observer.down_nodes || !suspects.is_subset(&down) {
            observer.degraded_until = now.uptime_ms + REDUNDANCY_WATCH_MS;
        }
        observer.down_nodes = down;
    }

    /// Publishes the nodes that a new committed state has as down.
    fn observe_commits(&mut self, state: &ClusterState, suspects: &BTreeSet<NodeId>) {
        let (down, present): (BTreeSet<NodeId>, _) =
            state.members.keys().partition(|id| state.members[id].serving_state == ServingState::Down);
        let before = std::mem::replace(&mut self.observer.present, present);
        self.observer.index = state.index;
        // A new agent goes through commits that were made without it.
        if self.observer.observed_at.is_none() {
            return;
        }
        for &node in down.intersection(&before).filter(|id| **id != self.config.running.node.id) {
            let last_seen =
                suspects.get(&node).map(|_| Time::from_millis(self.cluster.contact_loss(node).last_heartbeat_ms));
            if let Some(last_seen) = last_seen {
                self.events.failover_times.committed.record(last_seen.elapsed().as_millis() as u64);
            }
            self.events.publish(Event::NodeEjected { node, last_seen });
        }
    }

    fn observe_redundancy(&mut self, now: Moment) {
        if now.uptime_ms >= self.observer.degraded_until {
            return;
        }
        let status = self.cluster.consensus_status(self.config.running.node.id, &self.config_response(), &self.view());
        if status.is_some_and(|status| status.redundant) {
            self.observer.degraded_until = 0;
            self.events.publish(Event::Redundant);
        }
    }

    fn observe_vips(&mut self, now: Moment) {
        for change in self.vips.iter().flat_map(vip::Vips::changes) {
            // The VIP thread has logged it, with the exact time.
            let event = if change.is_held { Event::VipAcquired(change.vip) } else { Event::VipReleased(change.vip) };
            self.events.undelivered.push(event);
            self.observer.takeovers.observe(change, now, &self.config.running, &self.cluster, &mut self.events);
        }
    }

    fn observe_backends(&mut self, before: &BackendSummary) {
        let present = self.observer.backends.clone();
        let mut backends = keys_not_in(&present.backends, &before.backends);
        backends.retain(|backend| !self.is_on_draining_node(backend));
        if let Some(last_seen) = backends.iter().filter_map(|backend| self.backend_last_seen(backend)).min() {
            let services = services_of_backends(&self.config.running, &backends);
            let fault = Detection { last_seen, detected_at: Time::now(), services };
            self.events.publish(Event::BackendsSuspected { backends, fault });
        }
        for event in present.decisions_since(before, |backend| self.configured_backend(backend).is_some()) {
            match &event {
                Event::BackendEjected(backend) if self.is_on_draining_node(backend) => {}
                _ => self.events.publish(event),
            }
        }
        let recovered = keys_not_in(&before.backends, &present.backends);
        if !recovered.is_empty() {
            self.events.publish(Event::BackendsRecovered(recovered));
        }
    }

    fn observe_services(&mut self, before: &BackendSummary) {
        let down = &self.observer.backends.down_services;
        if !before.down_services.is_subset(down) {
            let back = before.down_services.difference(down).cloned();
            let (up, removed) =
                back.partition(|name| self.data_plane.desired.registry.id(kind::SERVICE, name).is_some());
            self.events.publish(Event::ServicesBack { up, removed });
        }

        // The running version may have taken the last working backend away, long after the others had failed.
        let changed_at = Time::from_millis(self.observer.version.map_or(0, |(_, since)| since));
        let mut services = BTreeMap::new();
        for service in down.difference(&before.down_services) {
            services.insert(service.clone(), self.service_last_seen(service).unwrap_or_default().max(changed_at));
        }
        if !services.is_empty() {
            self.events.publish(Event::ServicesDown(services));
        }
    }

    /// Returns whether a backend such as `web/n1` may stop without an incident, since it gets no new flows.
    fn is_on_draining_node(&self, name: &str) -> bool {
        let Some((pool, backend)) = name.split_once('/') else { return false };
        let Some(state) = self.cluster.state() else { return false };
        state.pools.get(pool).is_some_and(|pool| pool.last_resort.contains(backend))
    }

    fn configured_backend(&self, name: &str) -> Option<BackendId> {
        let id = self.data_plane.desired.registry.id(kind::BACKEND, name)? as u16;
        self.data_plane.desired.backends.contains_key(&id).then_some(BackendId(id))
    }

    /// Returns when a backend such as `web/b1` last passed its checks. `None` if this node reaches it.
    fn backend_last_seen(&self, name: &str) -> Option<Time> {
        let id = self.configured_backend(name)?;
        let failure = self.cluster.node.backends().policy.records().get(&id)?.failure?;
        Some(
            self.cluster
                .liveness
                .paths
                .states
                .alive_at(&self.data_plane.desired.backends[&id.0].paths, None, Time::now())
                .min(failure.since),
        )
    }

    /// Returns when a backend of a service's pool or of its backup last passed the checks for the service.
    fn service_last_seen(&self, name: &str) -> Option<Time> {
        let desired = &self.data_plane.desired;
        let service = desired.registry.id(kind::SERVICE, name)? as u16;
        let own = desired.service_pools.get(&service)?;
        let pools = [own].into_iter().chain(desired.backups.get(own)).filter_map(|pool| desired.pools.get(pool));
        let backends = pools.flat_map(|pool| &pool.members).filter_map(|member| desired.backends.get(&member.id));
        backends
            .map(|backend| self.cluster.liveness.paths.states.alive_at(&backend.paths, Some(service), Time::now()))
            .max()
    }
}

fn keys_not_in<V>(one: &BTreeMap<String, V>, other: &BTreeMap<String, V>) -> Vec<String> {
    one.keys().filter(|key| !other.contains_key(*key)).cloned().collect()
}

/// Returns the services whose packets pass a node that has just timed out. Those are all, except the stateless ones at
/// VIPs that other nodes hold. `None` if the node is drained.
pub(crate) fn services_of_node(config: &Config, cluster: &Cluster, node: NodeId) -> Option<Vec<String>> {
    let Some(state) = cluster.followed() else { return Some(Vec::new()) };
    match state.members.get(&node) {
        None => return Some(Vec::new()),
        Some(member) if member.drained => return None,
        Some(_) => {}
    }

    let alive = cluster.liveness.maps.alive();
    let could_hold = |id: &&NodeId| **id == node || **id == config.node.id || alive.is_alive(id.0);
    let elsewhere = state.vips.iter().filter(|(_, ranks)| ranks.iter().find(could_hold).is_some_and(|id| *id != node));
    let elsewhere: HashSet<Prefix> =
        elsewhere.filter_map(|(vip, _)| Some(vip.parse::<IpAddr>().ok()?.into())).collect();
    let touched = config.services.iter().filter(|service| service.stateful || !elsewhere.contains(&service.vip));
    Some(touched.map(|service| service.name.clone()).collect())
}

/// Returns the services whose pools have one of these backends.
fn services_of_backends(config: &Config, backends: &[String]) -> Vec<String> {
    let pools: HashSet<&str> = backends.iter().filter_map(|backend| Some(backend.split_once('/')?.0)).collect();
    let touched = config.services.iter().filter(|service| {
        pools.contains(service.pool.as_str()) || service.canary.as_ref().is_some_and(|it| pools.contains(&*it.pool))
    });
    touched.map(|service| service.name.clone()).collect()
}
