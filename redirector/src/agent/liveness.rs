//! Connects the [`LivenessController`] with the maps and with the thread that sends heartbeats.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::liveness_controller::{self, Host, LivenessController};
use super::messaging::PeerMessaging;
use super::path_status::PathStatus;
use super::paths::Paths;
use super::reconciler::Reconciler;
use super::saved_config;
use super::tick;
use crate::bfd::{BfdStatus, Speaker};
use crate::breaker::Breakers;
use crate::config::{Config, Key};
use crate::consensus::planner::NodeReport;
use crate::dataplane::desired::DesiredTables;
use crate::dataplane::flows::now;
use crate::dataplane::liveness::{LivenessMaps, LivenessTables};
use crate::event_log::EventLog;
use crate::liveness::{FailureDetector, HeartbeatSender, LatencySummary, SelfState, boot_id};
use crate::paths::path_state::CheckResult;
use crate::vip::{self, ClusterLiveness};

/// Liveness of peers and paths.
pub(super) struct Liveness {
    pub(super) maps: LivenessMaps,
    sender: HeartbeatSender,
    pub(super) controller: LivenessController,
    pub(super) paths: Paths,
    /// The thread that runs BFD sessions, if any is configured.
    speaker: Option<Speaker>,
    event_log: EventLog,
    started: Duration,
}

/// Heartbeat statistics of one link.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LinkStatus {
    /// The peer.
    pub node: u8,
    /// The interface id.
    pub interface: u8,
    /// Heartbeats that measured the round trip since the agent started: one in eight.
    pub sent: u64,
    /// Replies to them.
    pub answered: u64,
    /// Round-trip times, in µs.
    pub round_trip_us: LatencySummary,
    /// Times between two answers, in µs.
    pub gap_us: LatencySummary,
}

/// State of a peer, for `get nodes`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PeerStatus {
    /// Node id.
    pub node: u8,
    /// Name of the state.
    pub state: String,
    /// Time in this state, in ms.
    pub state_age_ms: u64,
    /// How often the peer was suspected since the agent started.
    pub suspicions: u64,
    /// How often it came back with the same incarnation, so that the suspicion was false.
    pub false_suspicions: u64,
}

/// Liveness for `get nodes`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LivenessStatus {
    /// State of this node.
    pub own: String,
    /// All peers.
    pub peers: Vec<PeerStatus>,
    /// All links.
    pub links: Vec<LinkStatus>,
    /// How late the heartbeat thread woke up, in µs.
    pub lateness_us: LatencySummary,
    /// Heartbeat rounds that were skipped because the thread woke up too late.
    pub skipped: u64,
    /// Whether the heartbeat thread has real-time priority.
    pub real_time: bool,
    /// Hours since the agent started.
    pub hours: f64,
}

impl Liveness {
    /// Starts sending heartbeats. Keeps the state of peers from an earlier agent's maps.
    pub(super) fn start(
        directory: &Path,
        config: &Config,
        keys: &[Key],
        desired: &DesiredTables,
        breakers: &Breakers,
        event_log: &EventLog,
    ) -> Result<Self> {
        let maps = LivenessMaps::open(directory)?;
        let sender = HeartbeatSender::start(directory)?;
        let paths = Paths::open(directory, breakers)?;
        let mut liveness = Self {
            maps,
            sender,
            controller: LivenessController::new(config.node.id),
            paths,
            speaker: None,
            event_log: event_log.clone(),
            started: Duration::from_nanos(now()),
        };
        liveness.configure(config, keys, desired)?;
        liveness.controller.adopt(&liveness.maps);
        liveness.maps.condition().agent.store(now());
        Ok(liveness)
    }

    /// Applies a configuration.
    pub(super) fn configure(&mut self, config: &Config, keys: &[Key], desired: &DesiredTables) -> Result<()> {
        let next_incarnation = || {
            let data = &config.node.data_dir;
            saved_config::next_incarnation(data, &self.event_log)
                .with_context(|| format!("cannot store the incarnation in {}", data.display()))
        };
        let host = Host { boot_id: boot_id(), next_incarnation, time: now() };
        let plan = self.controller.configure(&mut self.maps, config, keys, desired, host)?;
        self.sender.set_plan(plan);
        if let Some(plan) = self.paths.configure(config, desired)? {
            self.sender.set_far(plan);
        }
        Ok(())
    }

    /// Returns the version of the committed state in the maps.
    pub(super) fn applied(&self) -> u64 {
        self.maps.condition().applied.load()
    }

    /// Returns the incarnation of this node's maps.
    pub(super) fn incarnation(&self) -> Result<u64> {
        Ok(self.maps.watch()?.incarnation.into())
    }

    /// Returns a receiver that changes with the alive bits and with the peers' view of them.
    pub(super) fn changes(&self) -> watch::Receiver<u64> {
        self.sender.changes()
    }

    /// Returns whether a heartbeat from this time is still valid.
    pub(super) fn hears(&self, at: u64) -> bool {
        now().saturating_sub(at) <= self.controller.timeout()
    }

    /// Returns the failure detector and the state of this node.
    pub(super) fn states(&self) -> (&FailureDetector, SelfState) {
        (self.controller.detector(), self.controller.own())
    }

    /// Returns the alive peers and their incarnations.
    pub(super) fn alive(&self) -> Vec<(u8, u64)> {
        self.controller.alive(&self.maps, now())
    }

    /// Returns the peers that have applied committed state.
    pub(super) fn begun_peers(&self) -> Vec<u8> {
        self.controller.begun_peers(&self.maps, now())
    }

    /// Among the peers that reply and have several links, returns how many reply on the preferred link, and how many
    /// there are.
    pub(super) fn heard_first(&self) -> (usize, usize) {
        self.controller.heard_first(&self.maps, now())
    }

    /// Returns whether a peer is alive and serves.
    pub(super) fn others_serve(&self) -> bool {
        self.controller.serving(&self.maps).next().is_some()
    }

    /// Records whether an interface has a carrier.
    pub(super) fn carrier(&mut self, interface: u8, carrier: bool) {
        self.paths.carrier(interface, carrier);
        self.controller.carrier(&self.maps, interface, carrier);
    }

    /// Starts the configured BFD sessions. Returns a receiver of their states.
    ///
    /// # Errors
    /// Fails if the BFD thread cannot start.
    pub(super) fn start_bfd(&mut self, config: &Config) -> Result<watch::Receiver<Vec<CheckResult>>> {
        if config.bfds.is_empty() {
            return Ok(watch::channel(Vec::new()).1);
        }
        let speaker = Speaker::start(&config.bfds, self.event_log.clone())?;
        Ok(self.speaker.insert(speaker).results())
    }

    /// Stops the BFD sessions.
    pub(super) fn stop_bfd(&mut self) {
        drop(self.speaker.take());
    }

    /// Returns the BFD sessions for `get bfd`.
    pub(super) fn sessions(&self) -> Vec<BfdStatus> {
        self.speaker.as_ref().map(Speaker::statuses).unwrap_or_default()
    }

    /// Applies new states of the BFD sessions.
    pub(super) fn set_sessions(&mut self, results: Vec<CheckResult>) {
        self.paths.set_sessions(results);
    }

    /// Runs one tick: updates paths, peers and flow sync. Returns the report for the leader.
    pub(super) fn tick(
        &mut self,
        desired: &DesiredTables,
        flow_sync: Option<&mut PeerMessaging>,
        reconciler: Option<&mut Reconciler>,
    ) -> Option<NodeReport> {
        self.paths.step();
        tick::run_tick(&mut self.controller, &self.maps, desired, flow_sync, reconciler, now())
    }

    /// Sends the keepalive to XDP, and updates the paths.
    pub(super) fn update_paths(&mut self) {
        self.maps.condition().agent.store(now());
        self.paths.step();
    }

    /// Returns what this node knows about the cluster, for VIP failover.
    pub(super) fn view(&self, config: &Config, attached: bool) -> ClusterLiveness {
        self.controller.view(&self.maps, config, attached, now())
    }

    /// Lets the heartbeat thread send changes of the alive bits to the VIP thread directly. `base` has the other fields
    /// of the view.
    pub(super) fn notify_vip_thread(&self, vips: vip::Handle, base: ClusterLiveness) {
        let (links, timeout) = (self.controller.links().to_vec(), self.controller.timeout());
        self.sender.set_watcher(Box::new(move |maps| {
            let seen = liveness_controller::voices(maps, &links, timeout, now());
            let mut view = ClusterLiveness { members: base.members.clone(), eligibility: base.eligibility, ..seen };
            view.alive.words.iter_mut().zip(base.alive.words).for_each(|(word, own)| *word |= own);
            vips.view(view);
        }));
    }

    /// Returns the paths for `get paths`.
    pub(super) fn path_status(&self) -> Vec<PathStatus> {
        self.paths.status(&self.sender.figures().monitors)
    }

    /// Returns the state of peers and links for `get nodes`.
    pub(super) fn status(&self) -> LivenessStatus {
        let (figures, time) = (self.sender.figures(), Duration::from_nanos(now()));
        let peers = self.controller.detector().peers().iter().map(|(&node, peer)| PeerStatus {
            node,
            state: words(&peer.state),
            state_age_ms: time.saturating_sub(peer.since).as_millis() as u64,
            suspicions: peer.suspicions,
            false_suspicions: peer.false_suspicions,
        });
        let links = figures.links.iter().map(|((node, interface), link)| LinkStatus {
            node: *node,
            interface: *interface,
            sent: link.sent,
            answered: link.answered,
            round_trip_us: LatencySummary::of(&link.round_trip),
            gap_us: LatencySummary::of(&link.gap),
        });
        LivenessStatus {
            own: words(&self.controller.own()),
            peers: peers.collect(),
            links: links.collect(),
            lateness_us: LatencySummary::of(&figures.sender.lateness),
            skipped: figures.sender.skipped,
            real_time: figures.sender.real_time,
            hours: time.saturating_sub(self.started).as_secs_f64() / 3600.0,
        }
    }
}

/// Returns the serialized name of a state.
fn words(state: &impl Serialize) -> String {
    match serde_json::to_value(state) {
        Ok(serde_json::Value::String(text)) => text,
        _ => String::new(),
    }
}
