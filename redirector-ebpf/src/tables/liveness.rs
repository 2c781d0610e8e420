//! Shared state of peer monitoring: configuration, heartbeat counters, and the results of the kernel timer.
//!
//! A *link* is a peer as reached over one interface of this node. Requests are numbered per link, from 1.
//!
//! - The agent writes [`HeartbeatConfig`], [`LocalStatus`], [`LinkTx`] and [`TrackedPeerCell`].
//! - XDP writes [`LinkRx`] when it receives a heartbeat.
//! - The timer writes [`SuspectLatch`], [`TimerState`] and the alive bits.
//!
//! All but [`HeartbeatConfig`] consist of 64-bit words, so that every process can read and write the mapped memory
//! without a lock.

use crate::abi::INTERFACES_MAX;
use crate::atomic::SharedU64;
use crate::tables::flow::Timestamp;

/// Number of requests and replies that are remembered per link. Must be more than [`MULTIPLIER_MAX`].
pub const REMEMBERED: usize = 16;

/// Maximum number of missed replies before a peer is suspected.
pub const MULTIPLIER_MAX: u32 = 8;

/// The agent counts as stopped after this time without an update, nanoseconds.
pub const AGENT_TIMEOUT: u64 = 5_000_000_000;

/// A node whose agent has been silent for this many milliseconds may have outdated tables.
pub const SILENT_AGENT_MS: u32 = 500;

/// Number of links: the size of maps with one element per link.
pub const LINKS: usize = crate::abi::NODES * INTERFACES_MAX;

/// The index of a link.
#[inline(always)]
pub const fn link(node: u8, interface: u8) -> u32 {
    node as u32 * INTERFACES_MAX as u32 + interface as u32
}

/// Configuration of the heartbeats between nodes.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HeartbeatConfig {
    /// The keys. Both are accepted, so that a key can be changed node by node.
    pub keys: [[u64; 2]; 2],
    /// Random; drawn again when the host boots.
    pub boot_id: u64,
    /// Nanoseconds between two requests on a link.
    pub interval: u64,
    /// Timeout of a reply, nanoseconds.
    pub reply_timeout_ns: u64,
    /// Drawn again when the maps are created. It changes when this node has lost its flows.
    pub incarnation: u32,
    /// Missed replies on a link until the peer is unreachable there.
    pub multiplier: u32,
    /// Ids of the keys; 0: no key.
    pub key_ids: [u8; 2],
    /// Milliseconds between two rounds of the timer while no response is overdue; 0: one millisecond.
    pub idle_round_ms: u16,
    /// Number of tracked peers, which are the first elements in the list of [`TrackedPeerCell`].
    pub peers: u32,
}

/// The status that this node reports in heartbeats.
#[repr(C)]
#[derive(Default)]
pub struct LocalStatus {
    /// State, health, load and shed level: a [`NodeStatus`].
    pub node_status: SharedU64,
    /// Applied log index.
    pub applied: SharedU64,
    /// Digest of the slot table.
    pub slots: SharedU64,
    /// Digest of the pools' tables.
    pub pools: SharedU64,
    /// Time of the agent's last update, monotonic nanoseconds.
    pub agent: SharedU64,
    /// Time of the last request sent, monotonic nanoseconds.
    pub sender: SharedU64,
    /// End of a [drill](crate::pipeline::drill), monotonic nanoseconds; 0: none, or the agent has logged its end.
    pub drill_until: SharedU64,
    /// When the drill last dropped a client's packet, monotonic nanoseconds. XDP writes it.
    pub last_loss: SharedU64,
    /// 1: the maps are new, and a reachable peer has not sent its flows yet. Source NAT then resets no unknown flow.
    pub lacks_flows: SharedU64,
    /// 1: this node serves, so a restarted agent keeps serving. `node_status` does not show that: a node also reports
    /// `syncing` while it serves and catches up with a peer that suspects it.
    pub serves: SharedU64,
    /// When a stateful service may last have had connections without an entry, monotonic nanoseconds; 0: never. Only
    /// the drains of the next agent read it.
    pub untracked_at: SharedU64,
    /// How many evictions and failed inserts `untracked_at` accounts for. From this count, the next agent learns whether
    /// a flow table has overflowed while none was running.
    pub known_flow_losses: SharedU64,
    /// When all members with a source address had sent their flows to these maps, monotonic nanoseconds; 0: not yet.
    pub synced_at: SharedU64,
    /// When each of these members was last in sync with this node, in monotonic seconds, by its position.
    pub peers_synced_s: [SharedU64; super::snat::SOURCES],
    /// Until when each of this node's source addresses gets no new UDP flow, since backends may still send to flows
    /// of another member or of an earlier incarnation. In monotonic seconds, by [`super::snat::address_index`].
    pub udp_quarantine_until_s: [SharedU64; 2 * super::snat::ADDRESSES],
}

impl LocalStatus {
    /// A value of `synced_at` for maps that have no earlier incarnation, as in tests and benchmarks.
    pub const SYNCED_LONG_AGO: u64 = 1;

    /// Whether the agent has missed its updates for [`SILENT_AGENT_MS`], and so may have ended.
    #[inline(always)]
    pub fn is_agent_late(&self, now: u64) -> bool {
        now.saturating_sub(self.agent.load()) >= u64::from(SILENT_AGENT_MS) * 1_000_000
    }

    /// Returns what it reports at this time, in monotonic nanoseconds.
    #[inline(always)]
    pub fn reported(&self, now: u64) -> NodeStatus {
        let age_ms = (now.saturating_sub(self.agent.load()) / 1_000_000).min(u32::MAX.into());
        NodeStatus { agent_age: age_ms as u32, ..NodeStatus::of(self.node_status.load()) }
    }

    /// Whether a drill keeps the node unreachable at this time.
    #[inline(always)]
    pub fn is_in_drill(&self, now: u64) -> bool {
        now < self.drill_until.load()
    }
}

/// What a node reports about itself, in the lower half of a word. In [`LinkRx`] the upper half holds the agent's age.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeStatus {
    /// A constant of [`state`].
    pub state: u8,
    /// Health score, 0 to 100.
    pub health: u8,
    /// Load in per cent.
    pub load: u8,
    /// Shed level, 0 to 3.
    pub shed: u8,
    /// Whether its agent has been away or cut off, and may still lack changes, copies or results of its checks.
    pub is_behind: bool,
    /// How well the node's links work. Only agents interpret it.
    pub link_grade: u8,
    /// Milliseconds since the agent's last update.
    pub agent_age: u32,
}

impl NodeStatus {
    /// Whether the node's tables may be outdated.
    #[inline(always)]
    pub const fn may_be_outdated(self) -> bool {
        self.is_behind || self.agent_age >= SILENT_AGENT_MS || self.state < state::ACTIVE
    }

    /// Whether the node is [fit](crate::pipeline::owner).
    #[inline(always)]
    pub const fn is_fit(self) -> bool {
        self.state == state::ACTIVE && !self.may_be_outdated()
    }

    /// Packs it into a word.
    #[inline(always)]
    pub const fn word(self) -> u64 {
        self.state as u64
            | (self.shed as u64) << 4
            | (self.is_behind as u64) << 7
            | (self.health as u64) << 8
            | (self.load as u64) << 16
            | (self.link_grade as u64) << 24
            | (self.agent_age as u64) << 32
    }

    /// Unpacks a word.
    #[inline(always)]
    pub const fn of(word: u64) -> Self {
        Self {
            state: word as u8 & 0xf,
            health: (word >> 8) as u8,
            load: (word >> 16) as u8,
            shed: (word >> 4) as u8 & 7,
            is_behind: word >> 7 & 1 == 1,
            link_grade: (word >> 24) as u8,
            agent_age: (word >> 32) as u32,
        }
    }
}

/// States that a node reports.
pub mod state {
    /// Its tables are not filled yet.
    pub const STARTING: u8 = 0;
    /// Its tables are filled, but it still receives flows from other nodes.
    pub const SYNCING: u8 = 1;
    /// It serves the slots that it owns.
    pub const ACTIVE: u8 = 2;
    /// It serves, and moves its slots and VIPs to other nodes.
    pub const DRAINING: u8 = 3;
}

/// One in this many requests on a link always gets an immediate reply, which measures the round-trip time.
pub const ROUND_TRIP_EVERY: u64 = 8;

/// Whether the request with this number measures the round trip.
#[inline(always)]
pub const fn measures_round_trip(number: u64) -> bool {
    number % ROUND_TRIP_EVERY == 1
}

/// The requests that were sent on a link, and its carrier.
#[repr(C)]
#[derive(Default)]
pub struct LinkTx {
    /// Number of the last request; 0: none yet.
    pub sequence: SharedU64,
    /// The nonce of a request is this plus its number. The agent draws it again at each start, so that no old reply
    /// matches.
    pub nonce_base: SharedU64,
    /// 1: the interface has no carrier; else 0.
    pub down: SharedU64,
    /// Zero.
    pub pad: SharedU64,
    /// Times of the last requests, by number modulo [`REMEMBERED`].
    pub times: [SharedU64; REMEMBERED],
}

impl LinkTx {
    /// Returns when a request was sent; 0 if it is no longer remembered.
    #[inline(always)]
    pub fn time(&self, number: u64) -> u64 {
        if self.sequence.load().wrapping_sub(number) >= REMEMBERED as u64 {
            0
        } else {
            slot(&self.times, number).load()
        }
    }
}

/// The heartbeats that were received on a link.
#[repr(C)]
#[derive(Default)]
pub struct LinkRx {
    /// The peer's incarnation. Learnt from replies only.
    pub incarnation: SharedU64,
    /// Number of the peer's last request.
    pub last_peer_request: SharedU64,
    /// Number of this node's last request with a response.
    pub last_reply: SharedU64,
    /// Time of the peer's last heartbeat.
    pub at: SharedU64,
    /// Its [`NodeStatus`].
    pub node_status: SharedU64,
    /// The peer's [`HeartbeatConfig::boot_id`].
    pub boot_id: SharedU64,
    /// Its applied log index.
    pub applied: SharedU64,
    /// Digest of its slot table.
    pub slots: SharedU64,
    /// Digest of its pools' tables.
    pub pools: SharedU64,
    /// Nonce of the peer's last request. This node's next request acknowledges it.
    pub peer_nonce: SharedU64,
    /// Number of this node's last request when a request of the peer got no reply. The next one gets a reply, unless
    /// this node has sent a request in between.
    pub deferred: SharedU64,
    /// The last measured round trip. Lower half: nanoseconds; upper half: the request's number.
    pub round_trip: SharedU64,
    /// Source MAC address of the last request that got a reply. The agent clears it when it has read it.
    pub source_mac: SharedU64,
    /// Nodes that the peer sees alive, as [`super::NodeSet`].
    pub view: [SharedU64; 4],
    /// Times of the last responses, by number modulo [`REMEMBERED`].
    pub times: [SharedU64; REMEMBERED],
}

/// Returns when the timeout for a peer's next response has started, in nanoseconds; 0 if the peer has never responded.
///
/// That is the time of the last response, but at most one interval after the request that it belongs to. A later
/// response may have been held back, and must not hide the peer's death.
#[inline(always)]
pub fn answered_at(interval: u64, tx: &LinkTx, rx: &LinkRx) -> u64 {
    let number = rx.last_reply.load();
    if number == 0 { 0 } else { slot(&rx.times, number).load().min(tx.time(number) + interval) }
}

/// Returns the element for a number in a ring of [`REMEMBERED`].
#[inline(always)]
pub fn slot(ring: &[SharedU64; REMEMBERED], number: u64) -> &SharedU64 {
    &ring[number as usize & (REMEMBERED - 1)]
}

/// A tracked peer.
#[repr(C)]
#[derive(Default)]
pub struct TrackedPeerCell {
    /// Node id (8 bits), mask of the interfaces over which it is reached (16 bits), preferred interface (8 bits), and
    /// from bit 32 on the alive epoch. See [`TrackedPeer`].
    pub word: SharedU64,
    /// The incarnation to which the alive epoch belongs. Written before the epoch.
    pub incarnation: SharedU64,
}

/// The fields of [`TrackedPeerCell::word`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TrackedPeer {
    /// Node id.
    pub node: u8,
    /// Bit mask of the interfaces over which it is reached.
    pub ports: u16,
    /// The interface for packets to the peer, as long as the peer replies there.
    pub preferred_interface: u8,
    /// Alive epoch; 0: the agent does not mark the peer alive. The agent writes a new epoch each time it marks the peer
    /// alive again.
    pub alive_epoch: u32,
}

impl TrackedPeer {
    /// Packs it into a word.
    #[inline(always)]
    pub const fn word(self) -> u64 {
        self.node as u64
            | (self.ports as u64) << 8
            | (self.preferred_interface as u64) << 24
            | (self.alive_epoch as u64) << 32
    }

    /// Unpacks a word.
    #[inline(always)]
    pub const fn of(word: u64) -> Self {
        Self {
            node: word as u8,
            ports: (word >> 8) as u16,
            preferred_interface: (word >> 24) as u8,
            alive_epoch: (word >> 32) as u32,
        }
    }
}

/// The timer's suspicion of a node or path. It holds until the agent writes a new alive epoch.
#[repr(C)]
#[derive(Default)]
pub struct SuspectLatch {
    /// The alive epoch in which it was suspected last; 0: never.
    pub alive_epoch: SharedU64,
    /// Time of the suspicion.
    pub at: SharedU64,
    /// For a path: why the agent does not mark it alive; 0: it does. A restarted agent reads it.
    pub why: SharedU64,
}

/// The timer's state and statistics.
#[repr(C)]
#[derive(Default)]
pub struct TimerState {
    /// Time of the last round.
    pub last: SharedU64,
    /// Detection is paused until this time.
    pub hold_until: SharedU64,
    /// Since when most peers are unreachable; 0: they are not.
    pub most_unreachable_since: SharedU64,
    /// Number of rounds.
    pub rounds: SharedU64,
    /// Number of late rounds. Detection is paused in a late round.
    pub late: SharedU64,
    /// Longest time between two rounds, nanoseconds.
    pub gap_max: SharedU64,
    /// Rounds with paused detection, since this node's agent sent no requests or most peers were unreachable.
    pub frozen: SharedU64,
    /// This round: number of alive peers.
    pub alive: SharedU64,
    /// This round: number of alive peers that are unreachable.
    pub unreachable: SharedU64,
    /// This round: 1 if unreachable peers are suspected; 0: detection is paused.
    pub verdict: SharedU64,
    /// This round: the time.
    pub now: SharedU64,
    /// This round: 1 if paths may be suspected.
    pub can_suspect: SharedU64,
    /// Position in the list of paths where the next round starts.
    pub row: SharedU64,
    /// [`TimerState::now`] in whole seconds; 0: the timer has not run yet.
    pub seconds: SharedU64,
    /// [`TimerState::now`] in whole milliseconds.
    pub milliseconds: SharedU64,
    /// State of the links of the peer that is being checked. The bits are private to [`crate::peer_liveness`].
    pub links: SharedU64,
    /// This round: peers that have become unreachable.
    pub newly_unreachable: [SharedU64; 4],
    /// This round: 1 if this node's agent sends no requests.
    pub is_agent_stalled: SharedU64,
    /// This round, while the agent sends no requests: nodes that any peer sees alive.
    pub alive_for_peers: [SharedU64; 4],
    /// This round: peers that stay alive.
    pub next_alive: [SharedU64; 4],
    /// This round: nodes that are not [fit](crate::pipeline::owner).
    pub next_unfit: [SharedU64; 4],
    /// This round: 1 if an alive peer is fit.
    pub has_fit_peer: SharedU64,
    /// Delay of the next round beyond the usual [`ROUND`](crate::peer_liveness::ROUND), nanoseconds.
    pub pause: SharedU64,
    /// This round: a hash of the states and views that peers report, and of the alive bits.
    pub reports: SharedU64,
    /// [`Self::reports`] of the previous round.
    pub last_reports: SharedU64,
}

impl TimerState {
    /// Stores the time, for this round and for packets.
    #[inline(always)]
    pub fn tick(&self, now: u64) {
        let Timestamp { now, seconds, milliseconds } = Timestamp::at(now);
        self.now.store(now);
        self.milliseconds.store(milliseconds);
        self.seconds.store(seconds);
    }

    /// Whether the last round has found a change for which the agent must wake up.
    #[inline(always)]
    pub fn has_changes(&self) -> bool {
        self.reports.load() != self.last_reports.load()
    }

    /// The time of the last round; None before the first round.
    #[inline(always)]
    pub fn timestamp(&self) -> Option<Timestamp> {
        let now = self.now.peek();
        let seconds = self.seconds.peek();
        let milliseconds = self.milliseconds.peek();
        if seconds == 0 { None } else { Some(Timestamp { now, seconds, milliseconds }) }
    }
}

const _: () = assert!(size_of::<LocalStatus>() == 25 * 8);
const _: () = assert!(size_of::<LinkTx>() == (4 + REMEMBERED) * 8);
const _: () = assert!(size_of::<LinkRx>() == (17 + REMEMBERED) * 8);
const _: () = assert!(size_of::<TrackedPeerCell>() == 2 * 8);
const _: () = assert!(size_of::<SuspectLatch>() == 3 * 8);
const _: () = assert!(size_of::<TimerState>() == 37 * 8);
super::no_padding! { HeartbeatConfig = 32 + 24 + 4 + 4 + 2 + 2 + 4 }
