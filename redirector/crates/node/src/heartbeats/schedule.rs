//! Decides which heartbeat requests are due, without threads and sockets. The sender thread sends them.

use std::time::Duration;

use redirector_ebpf::heartbeat::{Heartbeat, HeartbeatKind};
use redirector_ebpf::peer_liveness::{IDLE_ROUND, ROUND};
use redirector_ebpf::tables::liveness::{HeartbeatConfig, NodeStatus, slot};
use redirector_ebpf::tables::path_monitor::PATHS_PER_ROUND;
use redirector_ebpf::tables::{NodeSet, Path};
use redirector_tables::desired::DesiredTables;
use redirector_tables::liveness::LivenessTables;
use redirector_types::node::NodeId;

/// Interval of the rounds until there is a plan, in nanoseconds.
const STARTING_INTERVAL_NS: u64 = 4_000_000;

/// The timer notices an agent within this time, even if some of its rounds are late.
const TIMER_DELAY_NS: u64 = 10 * IDLE_ROUND;

/// Returns the period of the kernel timer while no response is overdue: a tenth of the heartbeat interval.
///
/// The timer keeps its full rate if it can fail over to another link or path, since it must poll for a lost carrier.
pub(super) fn idle_round(interval: Duration, desired: &DesiredTables) -> Duration {
    let has_alternatives =
        desired.links.len() > desired.peers.len() || desired.backends.values().any(|backend| backend.paths[1] != 0);
    let has_monitors = desired.watched.values().any(|checks| checks.monitor.is_some());
    let shortest = Duration::from_nanos(ROUND);
    if has_alternatives || has_monitors || desired.watched.len() > PATHS_PER_ROUND as usize {
        return shortest;
    }
    (interval / 10).clamp(shortest, Duration::from_nanos(IDLE_ROUND))
}

/// A link that carries heartbeats.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkPlan {
    /// The peer at the other end.
    pub node: NodeId,
    /// The path to the peer: interface, VLAN, next hop and both addresses.
    pub path: Path,
    /// The kernel's index of the interface.
    pub interface: u32,
    /// The interface's MAC address.
    pub mac: u64,
}

/// Which peers get heartbeats, and how.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeartbeatPlan {
    pub node: NodeId,
    pub cluster: u32,
    /// The heartbeat configuration, as stored in the map.
    pub heartbeat_config: HeartbeatConfig,
    /// One entry for each peer and each interface that reaches it.
    pub links: Vec<LinkPlan>,
}

/// What changed since the last check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// An alive bit changed. The sender reports it to all peers at once.
    pub alive: bool,
    /// An alive bit, a peer's view or a peer's state changed.
    pub any: bool,
}

/// Schedules the heartbeat requests. Times are monotonic nanoseconds.
pub struct HeartbeatScheduler {
    plan: Option<HeartbeatPlan>,
    nonce_base: u64,
    /// When the next round of requests is due.
    round: u64,
    /// When the agent has started, or has last continued after missed rounds.
    resumed_at: u64,
    alive: NodeSet,
    views_hash: u64,
}

impl HeartbeatScheduler {
    /// Creates a schedule without links. `nonce_base` must be random at every start: replies to older requests then do
    /// not match.
    pub fn new(nonce_base: u64, time: u64) -> Self {
        Self {
            plan: None,
            nonce_base: nonce_base >> 1,
            round: time,
            resumed_at: time,
            alive: NodeSet::default(),
            views_hash: 0,
        }
    }

    pub fn set_plan(&mut self, maps: &impl LivenessTables, plan: HeartbeatPlan, time: u64) {
        for link in &plan.links {
            let tx = maps.link_tx(link.node, link.path.interface);
            if tx.nonce_base.load() != self.nonce_base {
                // Responses to requests of the previous agent no longer match. So their timeout starts again.
                tx.times.iter().for_each(|sent_at| sent_at.store(time));
                tx.nonce_base.store(self.nonce_base);
                self.resumed_at = time;
            }
        }
        self.plan = Some(plan);
    }

    fn interval(&self) -> u64 {
        self.plan.as_ref().map_or(STARTING_INTERVAL_NS, |plan| plan.heartbeat_config.interval.max(1_000_000))
    }

    /// Returns how many rounds were missed if a round is due, else `None`. Missed rounds are skipped: a stall of this
    /// node must not look like unreachable peers.
    pub fn round(&mut self, time: u64) -> Option<u64> {
        let interval = self.interval();
        let missed = time.checked_sub(self.round)? / interval;
        self.round += (missed + 1) * interval;
        if missed > 0 {
            self.resumed_at = time;
        }
        Some(missed)
    }

    /// When the next round is due.
    pub fn due(&self) -> u64 {
        self.round
    }

    /// Creates the requests of a round. Calls `send` with each link's index in the plan, the link and the request.
    ///
    /// With `is_extra`, for requests between two rounds, it skips links with several unanswered requests. Extra requests
    /// would push older ones out of the link's history, and the timer would suspect an unreachable peer too early.
    pub fn send_requests(
        &self,
        maps: &impl LivenessTables,
        time: u64,
        is_extra: bool,
        mut send: impl FnMut(usize, &LinkPlan, &Heartbeat),
    ) {
        let Some(plan) = &self.plan else { return };
        let local_status = maps.local_status();
        let node_status = local_status.reported(time);
        let tables = [local_status.applied.load(), local_status.slots.load(), local_status.pools.load()];
        let view = self.reported_view(maps, plan, time);
        for (at, link) in plan.links.iter().enumerate() {
            let node = link.node;
            let interface = link.path.interface;
            let tx = maps.link_tx(node, interface);
            let last = tx.sequence.load();
            let rx = maps.link_rx(node, interface);
            if is_extra && last > rx.last_reply.load() + 1 {
                continue;
            }
            let number = last + 1;
            let mut heartbeat = Heartbeat::default();
            heartbeat.set_head(&plan.heartbeat_config, plan.cluster, HeartbeatKind::Request, plan.node.0, node.0);
            heartbeat.set_sequence(number, self.nonce_base.wrapping_add(number), 0, time);
            heartbeat.set_answered_nonce(rx.peer_nonce.load());
            heartbeat.set_status(node_status, tables, &view);
            heartbeat.seal(&plan.heartbeat_config);
            // Store both before sending, since the reply can arrive at once. A request counts even if the next hop is
            // unresolved: a peer that cannot be reached must become suspect.
            slot(&tx.times, number).store(time);
            tx.sequence.store(number);
            send(at, link, &heartbeat);
        }
        local_status.sender.store(time);
    }

    /// Returns the nodes that this node reports as alive.
    ///
    /// Without an agent, the timer clears the alive bits of peers that it does not hear, but does not suspect them. The
    /// agent's first requests must still list these peers. Otherwise those without an agent would suspect each other.
    fn reported_view(&self, maps: &impl LivenessTables, plan: &HeartbeatPlan, time: u64) -> NodeSet {
        let mut view = maps.alive();
        if time < self.resumed_at + TIMER_DELAY_NS {
            for link in plan.links.iter().filter(|link| maps.is_marked_alive(link.node)) {
                view.set(link.node.0, true);
            }
        }
        view
    }

    /// Returns what changed since the last call.
    pub fn poll_changes(&mut self, maps: &impl LivenessTables) -> Changes {
        let mut views_hash = 0u64;
        for link in self.plan.iter().flat_map(|plan| &plan.links) {
            let rx = maps.link_rx(link.node, link.path.interface);
            views_hash = rx.view.iter().map(|word| word.load()).fold(views_hash, mix);
            // Hash only the state: the rest of the peer's status changes all the time.
            views_hash = mix(views_hash, NodeStatus::of(rx.node_status.load()).state.into());
        }
        let alive = maps.alive();
        let changes = Changes { alive: alive != self.alive, any: alive != self.alive || views_hash != self.views_hash };
        self.alive = alive;
        self.views_hash = views_hash;
        changes
    }
}

fn mix(hash: u64, word: u64) -> u64 {
    hash.rotate_left(7).wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ word
}
