//! Delivers each [`Event`] to the event log, the hooks and the outage log.
//!
//! The outage log also records *spans*: the periods in which an agent was running, and so could observe outages.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use anyhow::{Context as _, Result};
use redirector_base::breaker::Breakers;
use redirector_config::{Config, ConfigVersion, HookEvent, MemberConfig};
use redirector_dataplane::maps::Maps;
use redirector_dataplane::maps::held_vips;
use redirector_node::heartbeats::detector::PeerState;
use redirector_node::{Node, Published, SETTLING_TIME};
use redirector_policy::event::{Event, Moment};
use redirector_status::history::incidents::IncidentLog;
use redirector_status::history::{FailoverTimes, NodeHistory, OutageLog};
use redirector_types::node::name;
use redirector_types::time::Time;

use super::incident_log::{HistoryProgress, IncidentKeeper};
use super::off_time::LastSeenWriter;
use super::reader::EventReader;
use super::store::{self, OutageLogWriter};
use super::takeovers::Takeovers;
use crate::config::active::ActiveConfig;
use crate::data_dir::DISK;
use crate::event_log::EventLog;
use crate::hooks::Hooks;
use crate::member::Cluster;
use crate::moment;
use crate::request::{Handle, StatusReply};
use crate::vip::Vips;

/// A longer gap between two updates means that the agent was stalled. The gap counts as unobserved.
const PAUSE_MS: u64 = 2000;

/// Interval of saves while nothing changes, in ms. A crash makes at most this time unknown.
const SAVE_INTERVAL_MS: u64 = 60_000;

/// How long the agent waits for redundancy after a node fails or returns, in ms. Some clusters never get it back.
const REDUNDANCY_WATCH_MS: u64 = 300_000;

/// The subscribers of events. All times are uptimes in ms.
pub(crate) struct HistoryRecorder {
    event_log: EventLog,
    pub(crate) failover_times: FailoverTimes,
    outage_log: OutageLog,
    /// `None` after the end, and if the file has an unknown format.
    writer: Option<OutageLogWriter>,
    _last_seen: LastSeenWriter,
    reader: EventReader,
    incidents: IncidentKeeper,
    last_event_at: u64,
    hooks: Hooks,
    /// End of the startup phase. The node's view of the services is not reliable before.
    settled_at: u64,
    /// `None` until the agent has settled.
    observed_at: Option<u64>,
    save_at: u64,
    /// The version whose objects the hooks and the outage log have.
    version: Option<ConfigVersion>,
    /// Until when to look whether the cluster is redundant again.
    degraded_until: u64,
    down_services: BTreeSet<String>,
    takeovers: Takeovers,
}

impl HistoryRecorder {
    /// Reads the outage log, and starts the hooks.
    pub(crate) fn start(config: &Config, breakers: &Breakers, event_log: &EventLog) -> Result<Self> {
        let data = &config.node.data_dir;
        let (mut outage_log, writer) = match store::read(data, event_log) {
            Ok(outage_log) => {
                let writer = OutageLogWriter::start(data.clone(), breakers.breaker("availability", DISK));
                (outage_log, Some(writer.context("cannot start the thread that stores downtime")?))
            }
            // Forwarding does not depend on it.
            Err(format) => {
                tracing::error!("downtime is not stored: {}", format.in_file(&data.join(store::FILE)));
                (OutageLog::default(), None)
            }
        };
        outage_log.end_span();
        let incidents = IncidentKeeper::start(data).context("cannot start the thread that numbers incidents")?;
        Ok(Self {
            event_log: event_log.clone(),
            failover_times: FailoverTimes::default(),
            outage_log,
            writer,
            _last_seen: LastSeenWriter::start(config.node.data_dir.clone())
                .context("cannot start the thread that notes that the data plane runs")?,
            reader: EventReader::start(config.node.data_dir.clone(), incidents.log.clone())
                .context("cannot start the thread that reads events")?,
            incidents,
            last_event_at: moment::now().uptime_ms,
            hooks: Hooks::start(config, breakers, event_log).context("cannot start the thread of the hooks")?,
            settled_at: moment::now().uptime_ms + SETTLING_TIME.as_millis() as u64,
            observed_at: None,
            save_at: u64::MAX,
            version: None,
            degraded_until: 0,
            down_services: BTreeSet::new(),
            takeovers: Takeovers::default(),
        })
    }

    /// Responds with the [summary](Self::summary) and the events on the disk.
    pub(crate) fn respond_with_events(&self, config: &Config, node: &Node, reply: StatusReply) {
        self.reader.respond(self.summary(config, node), reply);
    }

    /// Stores the outage log for the next agent.
    pub(crate) fn end(&mut self) {
        self.outage_log.outages.append(&mut self.takeovers.unconfirmed);
        if self.observed_at.is_some() {
            self.save(moment::now());
        }
        self.writer.take().into_iter().for_each(OutageLogWriter::end);
    }

    /// Delivers an event to all subscribers.
    pub(crate) fn publish(&mut self, event: Event) {
        let now = moment::now();
        self.hooks.handle(&event);
        self.count_downtime(&event, now);
        self.follow_failover(&event, now);
        self.last_event_at = now.uptime_ms;
        self.event_log.record(event);
    }

    /// Sets the handle through which the incident log gets the histories of all nodes.
    pub(crate) fn set_handle(&mut self, agents: Handle) {
        self.incidents.agents = Some(agents);
    }

    /// Returns what this node reports to its peers.
    pub(crate) fn progress(&self) -> HistoryProgress {
        HistoryProgress { last_event_ms: self.last_event_at, incident_log: self.incidents.log.borrow().revision() }
    }

    /// Starts to update or to copy the incident log, if any node's history has progressed.
    pub(crate) fn update_incident_log(&self, config: &Config, cluster: &Cluster) {
        let responding = |member: &MemberConfig| Some((member.id, cluster.peer_versions.of(member.id)?.history));
        let peers: BTreeMap<_, _> = config.members.iter().filter_map(responding).collect();
        let is_alone = config.members.iter().all(|member| member.id == config.node.id);
        let is_leader = is_alone || cluster.consensus.as_ref().is_some_and(|consensus| consensus.is_leader());
        self.incidents.follow(self.progress(), &peers, is_leader);
    }

    /// Handles the VIPs that this node has acquired or released, and its roles for them.
    pub(crate) fn update_vips(&mut self, vips: &Vips, config: &Config, cluster: &Cluster) {
        let changes: Vec<_> = vips.changes().collect();
        self.hooks.update_vip_roles(vips, &changes);
        for change in changes {
            // The VIP thread has logged it, with the exact time.
            self.hooks.handle(&change.event());
            let now = moment::now();
            if let Some(event) = self.takeovers.observe(change, now, config, cluster, &mut self.failover_times) {
                self.publish(event);
            }
        }
    }

    /// Extends the observed time, and gives the outage log and the hooks the objects of the running configuration.
    pub(crate) fn update(&mut self, config: &ActiveConfig, node: &Node, maps: &Maps) {
        let now = moment::now();
        // A node in a drill observes nothing.
        if now.uptime_ms < self.settled_at || node.published().is_in_drill() {
            return;
        }
        self.extend_observed_time(now);

        let version = config.saved.running_version();
        if self.version.replace(version) == Some(version) {
            return;
        }
        // Send the version as a change first. Otherwise hooks would get it only as a repeat of the current state.
        self.hooks.handle(&Event::VersionInstalled(version));
        if self.outage_log.set_services(config.running.services.iter().map(|service| &service.name), now) {
            // Save at once, or a power loss of all nodes would not count as downtime of the new service.
            self.save_at = 0;
        }
        if !config.running.hooks.is_empty() {
            self.hooks.set_present(self.present_state(config, node.published(), maps));
        }
    }

    /// Returns whether a node has failed or returned, and no [`Event::Redundant`] has followed.
    pub(crate) fn awaits_redundancy(&self, node: &Node) -> bool {
        moment::now().uptime_ms < self.degraded_until && !node.published().is_in_drill()
    }

    /// Adds the confirmed takeovers to the outage log, and saves it if it has changed or is old.
    pub(crate) fn save_if_due(&mut self, node: &Node) {
        // Only after its drill does a node know whether its takeovers were real.
        if node.published().is_in_drill() {
            return;
        }
        let now = moment::now();
        let outages = self.takeovers.confirm(now, node.backends().policy.isolated_at().map(Time::as_millis));
        if !outages.is_empty() || now.uptime_ms >= self.save_at {
            self.outage_log.outages.extend(outages);
            self.save(now);
        }
    }

    /// Returns what this node remembers, without its events and its incident log.
    pub(crate) fn summary(&self, config: &Config, node: &Node) -> NodeHistory {
        let published = node.published();
        let unreachable = node.controller().peers_in(&[PeerState::Suspect, PeerState::Syncing, PeerState::Unknown]);
        let own = published.is_in_drill().then_some(config.node.id);
        let nodes = unreachable.chain(published.down_nodes.iter().copied()).chain(own).map(name);
        let vips = self.takeovers.held_temporarily.iter().map(IpAddr::to_string);
        let others = published.backends.backends.keys().chain(&self.down_services).cloned();
        NodeHistory {
            node: name(config.node.id),
            now: moment::now(),
            events: Vec::new(),
            failing: nodes.chain(vips).chain(others).collect(),
            has_quorum: published.has_quorum == Some(true),
            outage_log: self.outage_log.clone(),
            incident_log: IncidentLog::default(),
        }
    }

    fn count_downtime(&mut self, event: &Event, now: Moment) {
        // The first span begins with the services that are down then.
        let has_settled = self.observed_at.is_some();
        match event {
            Event::ServicesDown { services, .. } => {
                debug_assert!(services.keys().all(|name| !self.down_services.contains(name)), "an outage begins once");
                if has_settled {
                    self.extend_observed_time(now);
                    // An outage cannot start before this agent began to observe, even if the previous agent ran just
                    // before.
                    let starts = services.iter().map(|(name, at_ms)| (name.clone(), self.settled_at.max(*at_ms)));
                    self.outage_log.open(starts, now);
                    self.save_at = 0;
                }
                self.down_services.extend(services.keys().cloned());
            }
            Event::ServicesBack { up, removed } => {
                let back: BTreeSet<String> = up.iter().chain(removed).cloned().collect();
                debug_assert!(back.is_subset(&self.down_services), "only a service that is down can return");
                if has_settled {
                    self.extend_observed_time(now);
                    self.outage_log.close(&back);
                    self.save_at = 0;
                }
                self.down_services.retain(|service| !back.contains(service));
            }
            _ => {}
        }
    }

    fn follow_failover(&mut self, event: &Event, now: Moment) {
        match event {
            Event::NodeSuspected { fault, .. } => {
                self.failover_times.suspected.record(fault.detected_at_ms.saturating_sub(fault.last_seen_ms));
                self.degraded_until = now.uptime_ms + REDUNDANCY_WATCH_MS;
            }
            Event::NodeEjected { last_seen_ms: Some(last_seen_ms), .. } => {
                self.failover_times.committed.record(now.uptime_ms.saturating_sub(*last_seen_ms));
            }
            Event::NodeDown(_) | Event::NodeUp(_) | Event::NodeRemoved(_) => {
                self.degraded_until = now.uptime_ms + REDUNDANCY_WATCH_MS;
            }
            Event::Redundant => self.degraded_until = 0,
            _ => {}
        }
    }

    /// Extends the last span, or starts a new one after the agent's start or a pause.
    fn extend_observed_time(&mut self, now: Moment) {
        let down = self.down_services.iter().map(|service| (service.clone(), now.uptime_ms));
        match self.observed_at.replace(now.uptime_ms) {
            Some(before) if now.uptime_ms <= before + PAUSE_MS => return self.outage_log.advance(now),
            Some(_) => self.outage_log.resume(down, now),
            None => {
                self.outage_log.begin_span(now);
                self.outage_log.open(down, now);
            }
        }
        self.save_at = 0;
    }

    /// Returns the state of each object, as the event that leads to it.
    fn present_state(&self, config: &ActiveConfig, published: &Published, maps: &Maps) -> Vec<(HookEvent, String)> {
        use HookEvent::*;
        let ActiveConfig { running, saved, .. } = config;
        let mut state = vec![
            (VersionInstalled, saved.running_version().to_string()),
            (if published.has_quorum == Some(true) { QuorumRestored } else { QuorumLost }, String::new()),
        ];
        if let Ok(held) = held_vips::held(maps) {
            let vips = running.vips.iter().filter(|vip| running.member_with_source(vip.address).is_none());
            for vip in vips.filter(|vip| vip.has_holder()).map(|vip| vip.address.address()) {
                state.push((if held.contains(&vip) { VipAcquired } else { VipReleased }, vip.to_string()));
            }
        }
        for node in running.members.iter().map(|member| member.id) {
            state.push((if published.down_nodes.contains(&node) { NodeDown } else { NodeUp }, name(node)));
        }
        for service in running.services.iter().map(|service| service.name.clone()) {
            state.push((if self.down_services.contains(&service) { ServiceDown } else { ServiceUp }, service));
        }
        for pool in &running.pools {
            for backend in saved.resolved.backends_of(pool).map(|backend| format!("{}/{}", pool.name, backend.name)) {
                state.push((if published.backends.is_down(&backend) { BackendDown } else { BackendUp }, backend));
            }
        }
        state
    }

    fn save(&mut self, now: Moment) {
        self.outage_log.tidy(now);
        self.writer.iter().for_each(|writer| writer.save(self.outage_log.clone()));
        self.save_at = now.uptime_ms + SAVE_INTERVAL_MS;
    }
}
