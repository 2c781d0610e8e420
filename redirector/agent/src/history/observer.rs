//! Finds out what has changed about nodes, backends, services and VIPs. The event log, the ledger and the hooks all learn
//! it here, so they agree.

use std::collections::{BTreeSet, HashSet};
use std::net::IpAddr;

use anyhow::{Context as _, Result};
use redirector_base::breaker::Breakers;
use redirector_base::event_log::{EventLog, Fact, FactKind, Kind};
use redirector_base::moment::Moment;
use redirector_base::node::{NodeId, name};
use redirector_config::{Config, ConfigVersion, HookEvent, Prefix};
use redirector_dataplane::maps::peers::LivenessTables as _;
use redirector_health::heartbeat::PeerState;
use redirector_policy::state::{ClusterState, LogIndex, ServingState};

use super::NodeHistory;
use super::ledger::Ledger;
use super::reader::EventReader;
use super::store::{self, LedgerWriter};
use super::takeovers::Takeovers;
use crate::change::outcome::summary;
use crate::data_dir::DISK;
use crate::hooks::Hooks;
use crate::member::Cluster;
use crate::request::Reply;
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
    ledger: Ledger,
    /// `None` after the end.
    writer: Option<LedgerWriter>,
    reader: EventReader,
    hooks: Hooks,
    started_at: u64,
    /// `None` until the agent has settled.
    observed_at: Option<u64>,
    save_at: u64,
    /// The version in force, and since when.
    version: Option<(ConfigVersion, u64)>,
    has_majority: bool,
    /// Log index of the last committed state, and the nodes that are not down in it.
    present: (LogIndex, BTreeSet<NodeId>),
    /// Nodes that are committed as down. Without a majority, also the suspect ones.
    down_nodes: BTreeSet<NodeId>,
    /// Until when to look whether the cluster is redundant again.
    degraded_until: u64,
    /// The tracker's revision of the next three.
    revision: u64,
    /// Backends that this node does not reach, or that are down.
    troubled_backends: BTreeSet<String>,
    down_backends: BTreeSet<String>,
    down_services: BTreeSet<String>,
    takeovers: Takeovers,
}

impl Observer {
    /// Reads the ledger, and starts the hooks.
    pub(crate) fn start(config: &Config, breakers: &Breakers, event_log: &EventLog) -> Result<Self> {
        let mut ledger = store::read(&config.node.data_dir, event_log);
        ledger.end_span();
        let writer = LedgerWriter::start(config.node.data_dir.clone(), breakers.breaker("availability", DISK));
        Ok(Self {
            ledger,
            writer: Some(writer.context("cannot start the thread that stores downtime")?),
            reader: EventReader::start(config.node.data_dir.clone())
                .context("cannot start the thread that reads events")?,
            hooks: Hooks::start(config, breakers, event_log).context("cannot start the thread of the hooks")?,
            started_at: Moment::now().uptime_ms,
            observed_at: None,
            save_at: u64::MAX,
            version: None,
            has_majority: false,
            present: Default::default(),
            down_nodes: BTreeSet::new(),
            degraded_until: 0,
            revision: 0,
            troubled_backends: BTreeSet::new(),
            down_backends: BTreeSet::new(),
            down_services: BTreeSet::new(),
            takeovers: Takeovers::default(),
        })
    }

    /// Adds the events on the disk to a history, and answers with it.
    pub(crate) fn answer_with_events(&self, history: NodeHistory, answer: Reply) {
        self.reader.answer(history, answer);
    }

    /// Stores the ledger for the next agent.
    pub(crate) fn end(&mut self) {
        self.ledger.outages.append(&mut self.takeovers.in_doubt);
        if self.observed_at.is_some() {
            self.save(Moment::now());
        }
        self.writer.take().into_iter().for_each(LedgerWriter::end);
    }

    fn save(&mut self, now: Moment) {
        self.ledger.tidy(now);
        self.writer.iter().for_each(|writer| writer.save(self.ledger.clone()));
        self.save_at = now.uptime_ms + SAVE_INTERVAL_MS;
    }
}

impl Agent {
    /// Records what has changed since the last call. `all` includes what needs no check in each tick.
    pub(crate) fn observe(&mut self, all: bool) {
        let now = Moment::now();
        // A node in a drill sees faults that do not exist. They must run no hooks, and count as no downtime.
        if self.drills.is_away() {
            return self.observe_vips(now);
        }
        self.observe_time(now);
        self.observe_version(now);
        self.observe_nodes(now);
        self.observe_vips(now);
        if self.observer.revision != self.backends.revision() {
            self.observer.revision = self.backends.revision();
            self.observe_backends(now);
            self.observe_services(now);
        }
        if all {
            self.observe_redundancy(now);
            for outage in self.observer.takeovers.confirm(now, self.backends.cut_off_at_ms()) {
                self.observer.ledger.outages.push(outage);
                self.observer.save_at = 0;
            }
            if now.uptime_ms >= self.observer.save_at {
                self.observer.save(now);
            }
        }
    }

    /// Returns what this node remembers, without its events.
    pub(crate) fn history(&self) -> NodeHistory {
        let observer = &self.observer;
        let silent =
            self.cluster.liveness.controller.peers_in(&[PeerState::Suspect, PeerState::Syncing, PeerState::Unknown]);
        let own = self.drills.is_away().then_some(self.config.in_force.node.id);
        let nodes = silent.chain(observer.down_nodes.iter().copied()).chain(own).map(name);
        let stood_in = observer.takeovers.stood_in.iter().map(IpAddr::to_string);
        NodeHistory {
            node: name(self.config.in_force.node.id),
            now: Moment::now(),
            events: Vec::new(),
            failing: nodes
                .chain(stood_in)
                .chain(observer.troubled_backends.union(&observer.down_services).cloned())
                .collect(),
            has_majority: observer.has_majority,
            ledger: observer.ledger.clone(),
        }
    }

    /// Extends the observed time, or starts a new span after the agent's start or a pause.
    fn observe_time(&mut self, now: Moment) {
        let observer = &mut self.observer;
        if now.uptime_ms < observer.started_at + SETTLING_MS {
            return;
        }
        let before = observer.observed_at.replace(now.uptime_ms);
        let down = observer.down_services.iter().map(|service| (service.clone(), now.uptime_ms));
        match before {
            Some(before) if now.uptime_ms <= before + PAUSE_MS => return observer.ledger.advance(now),
            Some(_) => observer.ledger.resume(down, now),
            None => {
                observer.ledger.begin_span(now);
                observer.ledger.open(down, now);
            }
        }
        observer.save_at = 0;
        if before.is_none() {
            self.publish_present(now);
        }
    }

    fn observe_version(&mut self, now: Moment) {
        let version = self.config.saved.version_in_force();
        if self.observer.version.is_some_and(|(known, _)| known == version) {
            return;
        }
        self.observer.version = Some((version, now.uptime_ms));
        self.observer.hooks.notify(HookEvent::VersionInstalled, [version.to_string()]);
        if self.observer.observed_at.is_some() {
            self.publish_present(now);
        }
    }

    /// Gives the ledger and the hooks the objects of the configuration in force.
    fn publish_present(&mut self, now: Moment) {
        let services = self.config.in_force.services.iter().map(|service| &service.name);
        self.observer.ledger.set_services(services, now);
        if !self.config.in_force.hooks.is_empty() {
            self.observer.hooks.set_present(self.present_state());
        }
    }

    /// Returns the state of each object, as the event that leads to it.
    fn present_state(&self) -> Vec<(HookEvent, String)> {
        use HookEvent::*;
        let (config, observer) = (&self.config.in_force, &self.observer);
        let mut state = vec![
            (VersionInstalled, self.config.saved.version_in_force().to_string()),
            (if observer.has_majority { MajorityBack } else { MajorityLost }, String::new()),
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
            state.push((if observer.down_services.contains(&service) { ServiceDown } else { ServiceUp }, service));
        }
        for pool in &config.pools {
            let backends = pool.backends.iter().chain(self.config.saved.resolved.added_to(pool));
            for backend in backends.map(|backend| format!("{}/{}", pool.name, backend.name)) {
                state.push((if observer.down_backends.contains(&backend) { BackendDown } else { BackendUp }, backend));
            }
        }
        state
    }

    fn observe_nodes(&mut self, now: Moment) {
        let (state, has_majority) = (self.cluster.state().unwrap_or_default(), self.events.has_quorum());
        if self.observer.present.0 != state.index {
            self.observe_commits(&state, now);
        }
        let (observer, controller) = (&mut self.observer, &self.cluster.liveness.controller);
        if std::mem::replace(&mut observer.has_majority, has_majority) != has_majority {
            let event = if has_majority { HookEvent::MajorityBack } else { HookEvent::MajorityLost };
            observer.hooks.notify(event, [String::new()]);
        }
        let silent: BTreeSet<NodeId> = controller.peers_in(&[PeerState::Suspect]).collect();
        // A node that is down stays so while it syncs, and while a new majority has not committed it yet.
        let is_down = |id: &NodeId| match observer.down_nodes.contains(id) {
            true => !state.is_up(*id) || silent.contains(id),
            false => !observer.present.1.contains(id) || !has_majority && silent.contains(id),
        };
        let down: BTreeSet<NodeId> =
            state.members.keys().copied().filter(|id| state.is_node(*id)).filter(is_down).collect();
        let back = observer.down_nodes.difference(&down).filter(|id| state.members.contains_key(id));
        observer.hooks.notify(HookEvent::NodeUp, back.map(|id| name(*id)));
        observer.hooks.notify(HookEvent::NodeDown, down.difference(&observer.down_nodes).map(|id| name(*id)));
        if down != observer.down_nodes || silent.iter().any(|id| !down.contains(id)) {
            observer.degraded_until = now.uptime_ms + REDUNDANCY_WATCH_MS;
        }
        observer.down_nodes = down;
    }

    /// Logs the nodes that a new committed state has as down.
    fn observe_commits(&mut self, state: &ClusterState, now: Moment) {
        let (down, present): (BTreeSet<NodeId>, _) =
            state.members.keys().partition(|id| state.members[id].serving_state == ServingState::Down);
        let (_, before) = std::mem::replace(&mut self.observer.present, (state.index, present));
        // A new agent goes through commits that were made without it.
        if self.observer.observed_at.is_none() {
            return;
        }
        let is_suspect = |id| self.cluster.liveness.controller.peers_in(&[PeerState::Suspect]).any(|peer| peer == id);
        for &node in down.intersection(&before).filter(|id| **id != self.config.in_force.node.id) {
            let mut fact = Fact::new(FactKind::NodeDown, [name(node)]);
            if is_suspect(node) {
                fact.silent_ms = now.uptime_ms.saturating_sub(self.cluster.liveness.silence(node).heard_at_ms);
                self.events.failover_times.committed.record(fact.silent_ms);
            }
            self.events.event_log.note_fact(Kind::Peer, Some(node), "committed as down", fact);
        }
    }

    fn observe_redundancy(&mut self, now: Moment) {
        if now.uptime_ms >= self.observer.degraded_until {
            return;
        }
        let status = self.cluster.consensus_status(self.config.in_force.node.id, &self.config_answer(), &self.view());
        if status.is_some_and(|status| status.redundant) {
            self.observer.degraded_until = 0;
            let fact = Fact::new(FactKind::Redundant, []);
            self.events.event_log.note_fact(Kind::Consensus, None, "each slot and VIP has a second node again", fact);
        }
    }

    fn observe_vips(&mut self, now: Moment) {
        for change in self.vips.iter().flat_map(vip::Vips::changes) {
            let event = if change.is_held { HookEvent::VipAcquired } else { HookEvent::VipReleased };
            self.observer.hooks.notify(event, [change.vip.to_string()]);
            self.observer.takeovers.observe(change, now, &self.config.in_force, &self.cluster, &mut self.events);
        }
    }

    fn observe_backends(&mut self, now: Moment) {
        let (config, desired, paths) = (&self.config.in_force, &self.data_plane.desired, &self.cluster.liveness.paths);
        let (observer, event_log) = (&mut self.observer, &self.events.event_log);
        let (troubled, down) = (self.backends.troubled_backends(), self.backends.down_backends());
        let new: Vec<String> = troubled.difference(&observer.troubled_backends).cloned().collect();
        let alive_at = new.iter().filter_map(|backend| self.backends.backend_alive_at_ms(backend, desired, paths));
        if let Some(alive_at) = alive_at.min() {
            let silent_ms = now.uptime_ms.saturating_sub(alive_at);
            let (what, services) =
                (format!("{}: suspected, no path works", summary(&new)), services_of_backends(config, &new));
            let fact = Fact { services, silent_ms, ..Fact::new(FactKind::BackendSuspected, new) };
            event_log.note_fact(Kind::Backend, None, what, fact);
        }
        let back: Vec<String> = observer.troubled_backends.difference(&troubled).cloned().collect();
        if !back.is_empty() {
            let what = format!("{}: no longer suspect", summary(&back));
            event_log.note_fact(Kind::Backend, None, what, Fact::new(FactKind::BackendBack, back));
        }
        let is_configured = |backend: &&String| {
            let id = backend.split_once('/').and_then(|(pool, backend)| desired.backend_id(pool, backend));
            id.is_some_and(|id| desired.backends.contains_key(&id))
        };
        let up = observer.down_backends.difference(&down).filter(is_configured);
        observer.hooks.notify(HookEvent::BackendUp, up.cloned());
        observer.hooks.notify(HookEvent::BackendDown, down.difference(&observer.down_backends).cloned());
        (observer.troubled_backends, observer.down_backends) = (troubled, down);
    }

    fn observe_services(&mut self, now: Moment) {
        let (desired, paths) = (&self.data_plane.desired, &self.cluster.liveness.paths);
        let (observer, event_log, down) = (&mut self.observer, &self.events.event_log, self.backends.down_services());
        let back: BTreeSet<String> = observer.down_services.difference(down).cloned().collect();
        if !back.is_empty() {
            observer.ledger.close(&back);
            let configured = self.config.in_force.services.iter().map(|service| &service.name);
            observer.hooks.notify(HookEvent::ServiceUp, configured.filter(|service| back.contains(*service)).cloned());
            let fact = Fact::new(FactKind::ServiceBack, back);
            event_log.note_fact(Kind::Service, None, format!("{}: no longer down", summary(&fact.subjects)), fact);
        }
        // The version in force may have taken the last working backend away, long after the others had failed.
        let changed_at = observer.version.map_or(0, |(_, since)| since);
        let alive_at = |service: &String| self.backends.service_alive_at_ms(service, desired, paths).max(changed_at);
        let new: Vec<_> = down.difference(&observer.down_services).map(|one| (one.clone(), alive_at(one))).collect();
        if let Some(alive_at) = new.iter().map(|(_, at)| *at).min() {
            let fact = Fact::new(FactKind::ServiceDown, new.iter().map(|(service, _)| service.clone()));
            let fact =
                Fact { silent_ms: now.uptime_ms.saturating_sub(alive_at), services: fact.subjects.clone(), ..fact };
            observer.hooks.notify(HookEvent::ServiceDown, fact.subjects.iter().cloned());
            let what = format!("{}: down, no backend passes its checks", summary(&fact.subjects));
            event_log.note_fact(Kind::Service, None, what, fact);
        }
        if observer.observed_at.is_some() && observer.down_services != *down {
            // The spans of the last agent may be near, but this one knows nothing about the time before it has settled.
            let settled_at = observer.started_at + SETTLING_MS;
            observer.ledger.open(new.into_iter().map(|(service, alive_at)| (service, alive_at.max(settled_at))), now);
            observer.save_at = 0;
        }
        observer.down_services.clone_from(down);
    }
}

/// Returns the services whose packets pass a node that has just fallen silent. Those are all, except the stateless ones at
/// VIPs that other nodes hold.
pub(crate) fn services_of_node(config: &Config, cluster: &Cluster, node: NodeId) -> Vec<String> {
    let (Some(state), alive) = (cluster.followed(), cluster.liveness.maps.alive()) else { return Vec::new() };
    if state.members.get(&node).is_none_or(|member| member.drained) {
        return Vec::new();
    }
    let could_hold = |id: &&NodeId| **id == node || **id == config.node.id || alive.is_alive(id.0);
    let elsewhere = state.vips.iter().filter(|(_, ranks)| ranks.iter().find(could_hold).is_some_and(|id| *id != node));
    let elsewhere: HashSet<Prefix> =
        elsewhere.filter_map(|(vip, _)| Some(vip.parse::<IpAddr>().ok()?.into())).collect();
    let touched = config.services.iter().filter(|service| service.stateful || !elsewhere.contains(&service.vip));
    touched.map(|service| service.name.clone()).collect()
}

/// Returns the services whose pools have one of these backends.
fn services_of_backends(config: &Config, backends: &[String]) -> Vec<String> {
    let pools: HashSet<&str> = backends.iter().filter_map(|backend| Some(backend.split_once('/')?.0)).collect();
    let touched = config.services.iter().filter(|service| {
        pools.contains(service.pool.as_str()) || service.canary.as_ref().is_some_and(|it| pools.contains(&*it.pool))
    });
    touched.map(|service| service.name.clone()).collect()
}
