//! Connects the [`LivenessController`] with the maps and with the thread that sends heartbeats.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context as _, Result};
use redirector_base::boot::boot_id;
use redirector_base::clock::TimeExt as _;
use redirector_config::{Config, Key};
use redirector_dataplane::maps::peers::LivenessMaps;
use redirector_health::backend::checker::Paths;
use redirector_health::backend::checker::status::PathStatus;
use redirector_health::heartbeat::{HeartbeatSender, LatencyBuckets, LatencySummary};
use redirector_node::Node;
use redirector_node::addresses::liveness::ClusterLiveness;
use redirector_node::heartbeats::controller;
use redirector_node::heartbeats::controller::{ContactLoss, Host, LivenessController};
use redirector_node::heartbeats::detector::PeerState;
use redirector_node::heartbeats::incarnation::Incarnation;
use redirector_tables::desired::DesiredTables;
use redirector_tables::liveness::LivenessTables;
use redirector_types::node::NodeId;
use redirector_types::time::Time;
use tokio::sync::watch;

use super::Cluster;
use crate::config::store;
use crate::event_log::EventLog;
use crate::request::liveness_status::{LinkStatus, LivenessStatus, PeerStatus};
use crate::vip::{VipHandle, VipInput};

/// Liveness of peers and paths.
pub(crate) struct Liveness {
    pub(crate) maps: LivenessMaps,
    sender: HeartbeatSender,
    pub(crate) paths: Paths,
    /// The peers that serve although their agent is inactive, for tasks that wait for responses.
    pub(super) unreachable_agents: watch::Sender<BTreeSet<NodeId>>,
    event_log: EventLog,
    started: Time,
    /// Why the checks of backends did not start. The node serves nevertheless, and tries again.
    pub(crate) start_error: Option<anyhow::Error>,
}

impl Liveness {
    /// Starts sending heartbeats. Keeps the state of peers from an earlier agent's maps.
    pub(crate) fn start(
        directory: &Path,
        config: &Config,
        keys: &[Key],
        desired: &DesiredTables,
        event_log: &EventLog,
    ) -> Result<(Self, LivenessController)> {
        let maps = LivenessMaps::open(directory)?;
        let sender = HeartbeatSender::start(directory)?;
        let paths = Paths::open(directory)?;
        let mut liveness = Self {
            maps,
            sender,
            paths,
            unreachable_agents: watch::Sender::default(),
            event_log: event_log.clone(),
            started: Time::now(),
            start_error: None,
        };
        let mut controller = LivenessController::new(config.node.id);
        let plan = controller.configure(&mut liveness.maps, config, keys, desired, host(config, event_log))?;
        store::keep_incarnation(&config.node.data_dir, plan.heartbeat_config.incarnation)?;
        liveness.sender.set_plan(plan);
        liveness.start_error = liveness.configure_paths(config, desired).err();
        controller.adopt(&liveness.maps);
        // Heartbeats carry the age of this timestamp, from which peers see that the agent is active.
        controller.note_activity(liveness.maps.local_status(), Time::now());
        Ok((liveness, controller))
    }

    pub(super) fn configure(
        &mut self,
        node: &mut Node,
        config: &Config,
        keys: &[Key],
        desired: &DesiredTables,
    ) -> Result<()> {
        let plan = node.configure_heartbeats(&mut self.maps, config, keys, desired, host(config, &self.event_log))?;
        self.sender.set_plan(plan);
        self.configure_paths(config, desired)
    }

    fn configure_paths(&mut self, config: &Config, desired: &DesiredTables) -> Result<()> {
        if let Some(plan) = self.paths.configure(config, desired)? {
            self.sender.set_path_plan(plan);
        }
        Ok(())
    }

    /// Returns a receiver that changes with the alive bits and with the peers' view of them.
    pub(crate) fn changes(&self) -> watch::Receiver<u64> {
        self.sender.changes()
    }

    /// Returns the paths to these backends, for `get backends`.
    pub(crate) fn path_status(&self, backends: &BTreeSet<u16>) -> Vec<PathStatus> {
        self.paths.status(backends, &self.sender.stats().monitors)
    }

    /// Returns the state of peers and links for `get nodes`.
    pub(crate) fn status(&self, controller: &LivenessController) -> LivenessStatus {
        let stats = self.sender.stats();
        let time = Time::now();
        let peers = controller.detector().peers().iter().map(|(&node, peer)| PeerStatus {
            node,
            state: peer.state,
            state_age_ms: (time - peer.since).as_millis() as u64,
            suspicions: peer.suspicions,
            false_suspicions: peer.false_suspicions,
        });
        let links = stats.links.iter().map(|((node, interface), link)| LinkStatus {
            node: *node,
            interface: *interface,
            sent: link.sent,
            answered: link.answered,
            round_trip_us: LatencySummary::of(&link.round_trip),
            round_trips: LatencyBuckets::of(&link.round_trip),
            gap_us: LatencySummary::of(&link.gap),
        });
        LivenessStatus {
            peers: peers.collect(),
            links: links.collect(),
            lateness_us: LatencySummary::of(&stats.lateness),
            skipped: stats.skipped,
            real_time: stats.real_time,
            hours: (time - self.started).as_secs_f64() / 3600.0,
        }
    }
}

/// Returns what heartbeats need from this host.
fn host(config: &Config, event_log: &EventLog) -> Host<impl FnOnce() -> Result<Incarnation>> {
    let next_incarnation = || {
        let data = &config.node.data_dir;
        store::next_incarnation(data, event_log)
            .with_context(|| format!("cannot use the incarnation in {}", data.display()))
    };
    Host { boot_id: boot_id(), next_incarnation, time: Time::now() }
}

impl Cluster {
    /// Returns the alive peers and their incarnations.
    pub(crate) fn alive_peers(&self) -> Vec<(NodeId, u64)> {
        self.node.controller().alive(&self.liveness.maps, Time::now())
    }

    /// Returns the peers that have applied committed state.
    pub(crate) fn peers_with_state(&self) -> Vec<NodeId> {
        self.node.controller().bootstrapped_peers(&self.liveness.maps, Time::now())
    }

    /// Among the peers that reply and have several links, returns how many reply on the preferred link, and how many
    /// there are.
    pub(crate) fn preferred_link_replies(&self) -> (usize, usize) {
        self.node.controller().preferred_link_replies(&self.liveness.maps, Time::now())
    }

    /// Returns whether a peer is alive and serves.
    pub(crate) fn others_serve(&self) -> bool {
        self.node.controller().serving(&self.liveness.maps).next().is_some()
    }

    /// Records whether an interface has a carrier.
    pub(crate) fn set_carrier(&mut self, interface: u8, carrier: bool) {
        self.liveness.paths.states.set_carrier(interface, carrier);
        self.node.controller().set_carrier(&self.liveness.maps, interface, carrier);
    }

    /// See [`LivenessController::contact_loss`].
    pub(crate) fn contact_loss(&self, peer: NodeId) -> ContactLoss {
        self.node.controller().contact_loss(&self.liveness.maps, peer, Time::now())
    }

    /// Publishes the peers without an active agent, for the tasks that wait for their responses.
    pub(crate) fn publish_unreachable_agents(&self) {
        let peers = self.node.controller().peers_in(&[PeerState::AgentUnreachable]);
        self.liveness.unreachable_agents.send_replace(peers.collect());
    }

    /// Installs a callback by which the heartbeat thread sends each change of the alive bits to the VIP thread, without
    /// waiting for the agent's loop. The callback copies members, eligibility and this node's link from `view`.
    pub(crate) fn notify_vip_thread(&self, vips: VipHandle, me: NodeId, view: &ClusterLiveness) {
        let links = self.node.controller().links().to_vec();
        let timeout = self.node.controller().timeout();
        let members = view.members.clone();
        let ClusterLiveness { eligibility, own_link, .. } = *view;
        self.liveness.sender.set_watcher(Box::new(move |maps| {
            let seen = controller::peer_views(maps, &links, timeout, Time::now());
            let mut view = ClusterLiveness { members: members.clone(), eligibility, own_link, ..seen };
            view.alive.set(me.0, true);
            vips.send(VipInput::View(view));
        }));
    }
}
