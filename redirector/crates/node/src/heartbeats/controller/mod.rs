//! Liveness controller: decides which peers are alive, and whether this node may serve. Feeds the failure detector from
//! the maps, and writes its decisions to the alive bits. Without I/O.

mod agents;
mod eligibility;
mod events;
mod lost_flows;
mod one_way;
mod port_sync;
mod readiness;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, Result};
use redirector_config::{Config, Key};
use redirector_ebpf::tables::liveness::{HeartbeatConfig, LinkRx, NodeStatus, answered_at, state};
use redirector_ebpf::tables::{NodeSet, Slot};
use redirector_policy::event::Event;
use redirector_policy::slots::FULL_SHARE;
use redirector_policy::state::LogIndex;
use redirector_tables::desired::DesiredTables;
use redirector_tables::liveness::LivenessTables;
use redirector_types::node::{NodeId, name};
use redirector_types::time::Time;
use siphasher::sip::SipHasher24;
use siphasher::sip128::SipHasher24 as SipHasher128;

use self::agents::Agents;
pub use self::events::ContactLoss;
use self::lost_flows::LostFlows;
use self::one_way::LastRequest;
use self::port_sync::{PortSync, quarantine_boot_range};
use self::readiness::{FLOW_SYNC_TIMEOUT, ReadinessState};
use super::detector::{FailureDetector, Observation, PeerAction, PeerState as Peer};
use super::incarnation::Incarnation;
use super::reply_timeout;
use super::schedule::{HeartbeatPlan, LinkPlan, idle_round};
use crate::addresses::liveness::{ClusterLiveness, Eligibility, OwnLink};
use crate::committed_view::CommittedView;
use crate::eligibility::meter::LinkReading;
use crate::eligibility::{EligibilityRule, LinkGrade, REPORT_LIFETIME, Verdict};
use crate::flow_sync::FlowSyncStatus;
use crate::record::{NodeRecord, SelfState};

/// A peer whose agent is inactive for this long cannot be relied on to take a VIP over. This is below the default
/// heartbeat timeout. If the agent is merely busy, the only cost is some ARP probes.
const AGENT_LATE_MS: u32 = 250;

/// The state of the peers and of this node.
#[derive(Default)]
pub struct LivenessController {
    detector: FailureDetector,
    /// The configured members other than this node.
    configured_peers: BTreeSet<NodeId>,
    /// Each link as peer and interface, sorted by peer.
    links: Vec<(NodeId, u8)>,
    /// For each peer, the interface that packets to it use while it replies there.
    preferred_interface: BTreeMap<NodeId, u8>,
    /// The heartbeat interval, in ns.
    interval: u64,
    timeout: Duration,
    me: NodeId,
    incarnation: u32,
    readiness: ReadinessState,
    port_sync: PortSync,
    record: NodeRecord,
    self_report: SelfReport,
    /// The configured minimum shed level. Only a higher level shows overload.
    min_shed_level: u8,
    rule: EligibilityRule,
    /// The peers that have given their traffic up because of their links.
    faulty_peers: BTreeMap<NodeId, LinkGrade>,
    /// Whether all peers that report lose far more frames than this node.
    has_only_lossier_peers: bool,
    /// Status in the last heartbeat of each peer that replies.
    node_status: BTreeMap<NodeId, NodeStatus>,
    agents: Agents,
    lost_flows: LostFlows,
    last_requests: BTreeMap<(NodeId, u8), LastRequest>,
    events: Vec<Event>,
}

/// The status that this node sends in heartbeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SelfReport {
    /// Health score, 0 to 100.
    pub health: u8,
    /// Load in percent.
    pub load: u8,
    /// Shed level, 0 to 3.
    pub shed: u8,
    /// Share of slots that its health allows, in quarters. 0 asks to move everything away, since the health is
    /// critical.
    pub share: u8,
    /// The state of its links.
    pub links: LinkReading,
}

impl Default for SelfReport {
    fn default() -> Self {
        Self { health: 100, load: 0, shed: 0, share: FULL_SHARE, links: LinkReading::default() }
    }
}

/// Values that the caller reads from the host.
pub struct Host<F> {
    /// Changes with each boot.
    pub boot_id: u64,
    /// Returns an incarnation greater than all earlier ones. Called only if the maps are new, so that this node has
    /// lost its flows.
    pub next_incarnation: F,
    pub time: Time,
}

/// Derives a heartbeat key from the cluster's key and a salt.
pub fn heartbeat_key(key: [u8; 16], salt: u128) -> Key {
    Key(SipHasher128::new_with_key(&key).hash(&salt.to_le_bytes()).as_bytes())
}

impl LivenessController {
    /// Creates the controller of node `me`, without peers.
    pub fn new(me: NodeId) -> Self {
        Self { me, ..Self::default() }
    }

    /// Applies a configuration, and returns which peers get heartbeats. The first of the `keys` signs them; the first
    /// two are accepted.
    pub fn configure(
        &mut self,
        maps: &mut impl LivenessTables,
        config: &Config,
        keys: &[Key],
        desired: &DesiredTables,
        host: Host<impl FnOnce() -> Result<Incarnation>>,
    ) -> Result<HeartbeatPlan> {
        let before = maps.heartbeat_config().context("liveness")?;
        self.configured_peers =
            config.members.iter().filter(|member| member.id != config.node.id).map(|member| member.id).collect();
        let tracked = tracked_peers(desired);
        let nodes: Vec<NodeId> = tracked.iter().map(|(node, ..)| *node).collect();
        let interval = config.liveness.heartbeat.interval;

        // Maps without an incarnation are new, so this node has lost its flows.
        let incarnation = match before.incarnation {
            0 => {
                let next = (host.next_incarnation)()?;
                quarantine_boot_range(maps.local_status(), &desired.node, next, host.time);
                self.lost_flows.has_rebooted = !next.is_first;
                next.number
            }
            incarnation => incarnation,
        };
        let heartbeat_config = HeartbeatConfig {
            keys: [0, 1].map(|index| keys.get(index).map_or([0; 2], |key| key.words())),
            boot_id: host.boot_id,
            interval: interval.as_nanos() as u64,
            reply_timeout_ns: reply_timeout(interval).as_nanos() as u64,
            incarnation,
            multiplier: config.liveness.heartbeat.multiplier,
            key_ids: [0, 1].map(|index| keys.get(index).map_or(0, |key| key.number())),
            idle_round_ms: idle_round(interval, desired).as_millis() as u16,
            peers: maps.track_peers(&tracked),
        };
        maps.set_heartbeat_config(&heartbeat_config).context("liveness")?;
        if before.incarnation == 0 {
            self.readiness.starting_since = Some(host.time);
            maps.local_status().lacks_flows.store(u64::from(!self.configured_peers.is_empty()));
        }

        self.incarnation = heartbeat_config.incarnation;
        self.agents.configure(config);
        self.min_shed_level = config.limits.min_shed_level;
        self.interval = heartbeat_config.interval;
        self.timeout = config.liveness.heartbeat.timeout() + Duration::from_nanos(heartbeat_config.reply_timeout_ns);
        let removed = self.detector.peers().keys().filter(|node| !nodes.contains(node));
        self.events.extend(removed.copied().map(Event::NodeRemoved));
        self.detector.set_peers(&nodes, host.time);
        self.links = desired.links.keys().copied().collect();
        self.preferred_interface = desired.peers.iter().map(|(node, path)| (*node, path.interface)).collect();
        maps.local_status().slots.store(digest(&desired.slots));
        let links = desired.links.iter().map(|((node, interface), path)| LinkPlan {
            node: *node,
            path: *path,
            interface: desired.interfaces[usize::from(*interface)].ifindex,
            mac: desired.interfaces[usize::from(*interface)].mac,
        });
        Ok(HeartbeatPlan { node: config.node.id, cluster: config.cluster.id, heartbeat_config, links: links.collect() })
    }

    /// Continues from the maps of an earlier agent: alive peers stay alive, suspects stay suspect.
    pub fn adopt(&mut self, maps: &impl LivenessTables) {
        self.readiness.served = maps.local_status().serves.load() != 0 && self.readiness.starting_since.is_none();
        for &node in &self.configured_peers {
            let (Some((row, tracked_peer)), Some(peer)) = (maps.find_tracked_peer(node), self.detector.peer_mut(node))
            else {
                continue;
            };
            if tracked_peer.alive_epoch != 0 {
                let incarnation = maps.tracked_peer(row).incarnation.load() as u32;
                peer.adopt(incarnation, !maps.is_marked_alive(node));
                peer.has_failed_unreplicated = self.readiness.served && !peer.admitted;
            }
        }
    }

    /// Returns the peers in one of these states.
    pub fn peers_in<'a>(&'a self, states: &'a [Peer]) -> impl Iterator<Item = NodeId> + 'a {
        self.detector.peers().iter().filter(|(_, peer)| states.contains(&peer.state)).map(|(&node, _)| node)
    }

    /// Returns this node's id.
    pub(crate) fn me(&self) -> NodeId {
        self.me
    }

    /// Returns the failure detector.
    pub fn detector(&self) -> &FailureDetector {
        &self.detector
    }

    /// Returns the record that says whether this node may serve.
    pub fn record(&self) -> &NodeRecord {
        &self.record
    }

    /// Records whether the cluster's configuration lacks this node. It then gives its VIPs and routes up, as if it drained.
    pub(crate) fn set_removed(&mut self, is_removed: bool) {
        self.record.is_removed = is_removed;
    }

    /// Returns whether this node and all peers serve, and none gives its slots away.
    pub(crate) fn all_serve(&self) -> bool {
        let mut peers = self.detector.peers().values().map(|peer| peer.state);
        let gives_away = self.record.hands_over() || self.rule.is_pending();
        self.record.state() == SelfState::Active
            && !gives_away
            && !self.agents.is_catching_up()
            && self.faulty_peers.is_empty()
            && peers.all(|state| matches!(state, Peer::Alive))
    }

    /// Returns the links to peers, as node and interface.
    pub fn links(&self) -> &[(NodeId, u8)] {
        &self.links
    }

    /// Returns the timeout after which an unreachable peer has no vote.
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Returns this node's share of slots, in quarters. The healthiest node keeps at least one quarter.
    pub fn share(&self) -> u8 {
        if self.record.is_impaired() { 0 } else { self.self_report.share.max(1) }
    }

    /// Returns the peers that are draining, or that move everything away because of their health.
    pub fn unhealthy_peers(&self) -> BTreeSet<NodeId> {
        let draining = self.node_status.iter().filter(|(_, status)| status.state == state::DRAINING);
        draining.map(|(&node, _)| node).chain(self.faulty_peers.keys().copied()).collect()
    }

    /// Returns the alive peers that serve and neither drain nor sync, with their health scores.
    pub fn serving(&self, maps: &impl LivenessTables) -> impl Iterator<Item = (NodeId, u8)> {
        let alive = maps.alive();
        self.node_status
            .iter()
            .filter(move |(node, status)| alive.is_alive(node.0) && status.state == state::ACTIVE)
            .map(|(&node, status)| (node, status.health))
    }

    /// Sets the status that the next step puts into heartbeats.
    pub(crate) fn set_self_report(&mut self, self_report: SelfReport) {
        self.self_report = self_report;
    }

    /// Records whether an interface has a carrier.
    pub fn set_carrier(&self, maps: &impl LivenessTables, interface: u8, carrier: bool) {
        for (node, _) in self.links.iter().filter(|(_, link)| *link == interface) {
            maps.link_tx(*node, interface).down.store(u64::from(!carrier));
        }
    }

    /// Counts the peers that have several links and reply on any. Returns those that reply on their preferred link,
    /// and the total.
    pub fn preferred_link_replies(&self, maps: &impl LivenessTables, time: Time) -> (usize, usize) {
        let mut on_preferred = 0;
        let mut all = 0;
        for (&node, preferred_interface) in &self.preferred_interface {
            let interfaces: Vec<u8> =
                self.links.iter().filter(|(peer, _)| *peer == node).map(|(_, interface)| *interface).collect();
            if interfaces.len() > 1 && interfaces.iter().any(|interface| self.responds(maps, node, *interface, time)) {
                all += 1;
                on_preferred += usize::from(self.responds(maps, node, *preferred_interface, time));
            }
        }
        (on_preferred, all)
    }

    /// Updates the state of all peers and their alive bits. `delivered` is `None` without flow replication.
    pub fn step(
        &mut self,
        maps: &impl LivenessTables,
        delivered: Option<&FlowSyncStatus>,
        committed: CommittedView<'_>,
        time: Time,
    ) {
        self.update_lost_flows(maps, committed, time);
        self.update_peers(maps, delivered, committed, time);
        self.update_record(maps, delivered, committed, time);
        self.update_lacks_flows(maps, delivered, time);
        self.update_outdated_peers(maps, time);
        self.update_agents(maps, delivered, time);
        self.publish_status(maps);
    }

    fn update_peers(
        &mut self,
        maps: &impl LivenessTables,
        delivered: Option<&FlowSyncStatus>,
        committed: CommittedView<'_>,
        time: Time,
    ) {
        let is_bootstrapped = self.is_bootstrapped(maps, time);
        self.node_status.retain(|node, _| self.configured_peers.contains(node));
        let isolated_peers = self.peers_isolated_one_way(maps, time);
        for &node in &self.configured_peers {
            let mut seen = self.observe(maps, node, time, delivered);
            if seen.responds {
                self.node_status.insert(node, seen.node_status);
            } else {
                self.node_status.remove(&node);
            }
            let Some(peer) = self.detector.peer_mut(node) else { continue };
            seen.is_committed = match committed {
                CommittedView::Applied(state) if seen.incarnation == 0 => state.is_up(node),
                CommittedView::Applied(state) => state.is_up_as(node, seen.incarnation),
                // Alive peers stay alive. Others wait until this node knows the committed state.
                CommittedView::Unknown => peer.admitted || !is_bootstrapped,
                CommittedView::NoConsensus => true,
            };
            // Treat a faulty peer as not serving at once, since moving its slots takes seconds. Packets that are passed
            // on would be lost there too.
            seen.is_committed &=
                !self.faulty_peers.get(&node).is_some_and(|links| links.must_be_avoided(self.self_report.links.reach));
            seen.is_committed &= !isolated_peers.contains(&node);
            // This node's own faulty link causes the suspicions, so they must not lengthen the peer's hold-down. After
            // the repair, this node would otherwise serve the peer's flows without their entries.
            if self.record.verdict == Verdict::Lossy || self.self_report.links.reach.shows_isolation() {
                peer.forgive(time);
            }

            let before = peer.clone();
            match peer.observe(time, &seen) {
                Some(PeerAction::MarkAlive(incarnation)) => {
                    if delivered.is_some_and(|delivered| !delivered.to.contains(&node)) {
                        tracing::warn!(
                            node = name(node),
                            "peer marked alive without all flows: flow sync took longer than {FLOW_SYNC_TIMEOUT:?}"
                        );
                    }
                    maps.set_alive(node, Some(incarnation));
                }
                Some(PeerAction::ClearAlive) => maps.set_alive(node, None),
                None => {}
            }
            assert!(!peer.admitted || seen.is_committed, "a peer that is down or syncing must get no packets");
            if peer.state != before.state {
                tracing::info!(node = name(node), from = ?before.state, to = ?peer.state, "peer state changed");
                self.events.push(self.peer_event(maps, node, &before, time));
            }
        }
    }

    fn update_record(
        &mut self,
        maps: &impl LivenessTables,
        delivered: Option<&FlowSyncStatus>,
        committed: CommittedView<'_>,
        time: Time,
    ) {
        let before = self.record;
        self.record.readiness = self.readiness(maps, delivered, committed, time);
        self.record.is_isolated = self.detector.is_isolated();
        self.record.is_draining = match committed {
            CommittedView::Applied(state) => state.is_draining(self.me),
            CommittedView::Unknown | CommittedView::NoConsensus => false,
        };
        self.record.is_outdated = self.is_outdated(maps, time);
        self.record.verdict = self.compare_with_peers(maps, committed, time);
        self.record.has_left_to_drained_peer = self.rule.has_left_to_drained_peer();

        self.emit_record_events(before);
        // Only peers act on this state, so a single node does not log it.
        if self.record.state() != before.state() && !self.configured_peers.is_empty() {
            tracing::info!(from = ?before.state(), to = ?self.record.state(), "this node's state changed");
        }
    }

    /// Sets what this node's heartbeats say about it.
    fn publish_status(&self, maps: &impl LivenessTables) {
        let SelfReport { health, load, shed, links, .. } = self.self_report;
        let link_grade =
            LinkGrade { reach: links.reach, gaps: links.gaps, is_out: self.record.verdict.is_link_fault() }.byte();
        let node_status = NodeStatus {
            state: self.record.heartbeat_state(),
            health,
            load,
            shed,
            is_behind: self.agents.is_catching_up() || self.record.is_outdated,
            link_grade,
            agent_age: 0,
        };
        maps.local_status().node_status.store(node_status.word());
    }

    /// Returns the alive peers and the incarnations from their heartbeats.
    pub fn alive(&self, maps: &impl LivenessTables, time: Time) -> Vec<(NodeId, u64)> {
        let alive = maps.alive();
        let mut peers: BTreeMap<NodeId, u64> = BTreeMap::new();
        for (node, rx) in self.live_links(maps, time).filter(|(node, _)| alive.is_alive(node.0)) {
            let incarnation = peers.entry(node).or_default();
            *incarnation = (*incarnation).max(rx.incarnation.load() & u64::from(u32::MAX));
        }
        peers.into_iter().filter(|(_, incarnation)| *incarnation != 0).collect()
    }

    /// Returns the last heartbeat of each link on which one arrived within the timeout.
    pub(crate) fn live_links<'a>(
        &'a self,
        maps: &'a impl LivenessTables,
        time: Time,
    ) -> impl Iterator<Item = (NodeId, &'a LinkRx)> {
        let links = self.links.iter().map(|(node, interface)| (*node, maps.link_rx(*node, *interface)));
        links.filter(move |(_, rx)| time - Time::from_nanos(rx.at.load()) <= self.timeout)
    }

    /// Returns when each peer's agent was last active.
    pub(crate) fn agent_activity(&self, maps: &impl LivenessTables) -> Vec<(NodeId, Time)> {
        self.newest_heartbeats(maps).map(|(node, rx)| (node, agent_active_at(rx))).collect()
    }

    /// Returns each peer's newest heartbeat, from any of its links.
    fn newest_heartbeats<'a>(&self, maps: &'a impl LivenessTables) -> impl Iterator<Item = (NodeId, &'a LinkRx)> {
        self.links.chunk_by(|a, b| a.0 == b.0).filter_map(move |of_peer| {
            let all = of_peer.iter().map(|&(node, interface)| (node, maps.link_rx(node, interface)));
            all.max_by_key(|(_, rx)| rx.at.load())
        })
    }

    /// Returns the peers that have applied a newer state than this node knows. That state may say that this node is
    /// down.
    pub(crate) fn peers_ahead(&self, maps: &impl LivenessTables, known: Option<LogIndex>) -> BTreeSet<NodeId> {
        let Some(known) = known else { return BTreeSet::new() };
        let ahead =
            self.links.iter().filter(|(node, interface)| maps.link_rx(*node, *interface).applied.load() > known.0);
        ahead.map(|(node, _)| *node).collect()
    }

    fn observe(
        &self,
        maps: &impl LivenessTables,
        node: NodeId,
        time: Time,
        delivered: Option<&FlowSyncStatus>,
    ) -> Observation {
        let mut seen = Observation {
            responds: false,
            incarnation: 0,
            node_status: NodeStatus::default(),
            is_committed: true,
            on: maps.is_marked_alive(node),
            delivered: delivered.is_none_or(|delivered| delivered.to.contains(&node))
                || self.has_sync_timed_out(node, time),
        };
        let mut latest = 0;
        for (_, interface) in self.links.iter().filter(|(link, _)| *link == node) {
            let rx = maps.link_rx(node, *interface);
            if rx.last_reply.load() == 0 {
                continue;
            }
            seen.responds |= self.responds(maps, node, *interface, time);
            if rx.at.load() >= latest {
                latest = rx.at.load();
                seen.incarnation = rx.incarnation.load() as u32;
                seen.node_status = NodeStatus::of(rx.node_status.load());
            }
        }
        seen
    }

    /// Returns whether a peer responded on a link within the timeout.
    fn responds(&self, maps: &impl LivenessTables, node: NodeId, interface: u8, time: Time) -> bool {
        let answered_at = answered_at(self.interval, maps.link_tx(node, interface), maps.link_rx(node, interface));
        answered_at != 0 && time - Time::from_nanos(answered_at) <= self.timeout
    }

    /// Returns whether a syncing peer has waited long enough for flows.
    fn has_sync_timed_out(&self, node: NodeId, time: Time) -> bool {
        let peer = self.detector.peers().get(&node).filter(|peer| peer.state == Peer::Syncing);
        peer.is_some_and(|peer| time - peer.since > FLOW_SYNC_TIMEOUT)
    }

    /// Returns what this node knows about the cluster, for VIP failover. `attached` says whether packets reach XDP.
    pub fn view(&self, maps: &impl LivenessTables, config: &Config, attached: bool, time: Time) -> ClusterLiveness {
        let mut view = peer_views(maps, &self.links, self.timeout, time);
        view.members.extend(config.members.iter().map(|member| member.id).chain([self.me]));
        view.alive.set(self.me.0, true);
        view.own_link = match self.self_report.links {
            LinkReading { is_unsteady: true, .. } => OwnLink::Unsteady,
            LinkReading { reach, .. } if self.record.is_isolated && reach.misses_one_side() => OwnLink::Stranded,
            _ => OwnLink::Steady,
        };
        view.eligibility = if attached { self.record.vip_eligibility() } else { Eligibility::Ineligible };
        view
    }
}

/// Returns the peers for the kernel timer, each with a bit mask of its interfaces and with its preferred interface.
fn tracked_peers(desired: &DesiredTables) -> Vec<(NodeId, u16, u8)> {
    let mut masks: BTreeMap<NodeId, u16> = BTreeMap::new();
    for (node, interface) in desired.links.keys() {
        *masks.entry(*node).or_default() |= 1 << interface;
    }
    let preferred = |node: NodeId| desired.peers.get(&node).map_or(0, |path| path.interface);
    masks.into_iter().map(|(node, mask)| (node, mask, preferred(node))).collect()
}

/// Returns which nodes each peer considers alive. Peers that were unreachable for the timeout are left out.
pub fn peer_views(
    maps: &impl LivenessTables,
    links: &[(NodeId, u8)],
    timeout: Duration,
    time: Time,
) -> ClusterLiveness {
    let mut view = ClusterLiveness { alive: maps.alive(), ..ClusterLiveness::default() };
    for (node, interface) in links {
        let rx = maps.link_rx(*node, *interface);
        let status = NodeStatus::of(rx.node_status.load());
        let LinkGrade { is_out, reach, .. } = LinkGrade::of(status.link_grade);
        let age = time - Time::from_nanos(rx.at.load());
        if age > timeout {
            // A peer with a lossy link must not look eligible whenever some of its heartbeats are lost.
            if is_out && age <= REPORT_LIFETIME {
                view.ineligible.set(node.0, true);
            }
            continue;
        }
        view.peers.insert(*node, reported_view(rx));
        view.ineligible.set(node.0, status.state == state::DRAINING || is_out);
        view.without_agent.set(node.0, status.agent_age >= AGENT_LATE_MS);
        let serves = status.state == state::ACTIVE && status.agent_age < AGENT_LATE_MS && !reach.shows_isolation();
        view.serving_apart.set(node.0, serves && !view.alive.is_alive(node.0));
    }
    view
}

/// Returns when the agent of a heartbeat's sender was last active. XDP replies without an agent too.
fn agent_active_at(rx: &LinkRx) -> Time {
    Time::from_nanos(rx.at.load()) - Duration::from_millis(NodeStatus::of(rx.node_status.load()).agent_age.into())
}

/// Returns the nodes that the sender of a heartbeat considers alive.
fn reported_view(rx: &LinkRx) -> NodeSet {
    NodeSet { words: std::array::from_fn(|word| rx.view[word].load()) }
}

/// Returns the digest of a slot table. Nodes compare it to detect different tables.
pub fn digest(slots: &[Slot]) -> u64 {
    let mut bytes = Vec::with_capacity(slots.len() * 16);
    for slot in slots {
        bytes.extend(slot.ranks);
        bytes.push(slot.previous);
        bytes.extend(slot.version.to_le_bytes());
    }
    SipHasher24::new().hash(&bytes)
}
