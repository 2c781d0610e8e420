//! Failure detection for peers. In each *round*, the BPF timer runs these functions on the requests sent and the
//! heartbeats received, and publishes the alive bits.
//!
//! A peer is *unreachable* on a link if a configured number of requests in a row got no response in time. A response is
//! a reply, or the peer's next request. The peer becomes suspect in two cases:
//! - It is unreachable on all its links.
//! - Its incarnation has changed, since it has then lost its flows.
//!
//! Detection is paused in three cases:
//! - The round is late, since replies may still wait in the receive queue. The pause is twice as long as the stall, and
//!   at most one interval.
//! - This node's agent sends no requests.
//! - Most peers become unreachable at once. The fault is then probably local, so detection waits for one timeout.
//!
//! Peers whose interfaces have no carrier do not count for the last case. They become suspect at once.
//!
//! While this node has no agent, a timeout alone proves nothing: the peer's agent may have stopped too. An unreachable
//! peer then becomes suspect if no active peer sees it alive. A peer that replies but is not active gets no packets for
//! as long as none does. If this node hears no peer at all, it serves every slot after 2 s.
//!
//! Packets to a peer leave through its preferred interface. If the peer is unreachable there, they leave through
//! another one on which it replies.
//!
//! A suspect peer stays suspect until the agent writes a new alive epoch. The agent does so when the peer has the flows
//! of its slots.

use crate::abi::INTERFACES_MAX;
use crate::atomic::SharedU64;
use crate::tables::LocalNode;
use crate::tables::liveness::{
    AGENT_TIMEOUT, HeartbeatConfig, LinkRx, LinkTx, LocalStatus, NodeStatus, SuspectLatch, TimerState, TrackedPeer,
    TrackedPeerCell, answered_at, link, state,
};

/// Nanoseconds between two rounds while a response is overdue.
pub const ROUND: u64 = 1_000_000;

/// The longest time between two rounds otherwise: see [`HeartbeatConfig::idle_round_ms`].
pub const IDLE_ROUND: u64 = 10_000_000;

/// A round is late if the time since the last one, without the planned pause, exceeds this many nanoseconds.
pub const LATE: u64 = 4 * ROUND;

/// A service manager restarts an agent within this time, nanoseconds.
const AGENT_RESTART_NS: u64 = 2_000_000_000;

/// The tables that the check reads and writes.
pub trait PeerLivenessTables {
    /// Configuration of the heartbeats.
    fn heartbeat_config(&self) -> Option<&HeartbeatConfig>;
    /// This node's status.
    fn local_status(&self) -> Option<&LocalStatus>;
    /// The timer's state.
    fn timer_state(&self) -> Option<&TimerState>;
    /// A tracked peer, by its position in the list.
    fn tracked_peer(&self, index: u32) -> Option<&TrackedPeerCell>;
    /// Requests sent on a link.
    fn link_tx(&self, link: u32) -> Option<&LinkTx>;
    /// Heartbeats received on a link.
    fn link_rx(&self, link: u32) -> Option<&LinkRx>;
    /// The suspect latch of a node.
    fn peer_latch(&self, node: u8) -> Option<&SuspectLatch>;
    /// The outgoing interface for packets to a node.
    fn egress_interface(&self, node: u8) -> Option<&SharedU64>;
}

/// Returns the effective shed level: the agent's, or the configured minimum if the agent has stopped. A load
/// that is no longer measured must not deny flows.
#[inline(always)]
pub fn shed_level(node: &LocalNode, status: &LocalStatus, now: u64) -> u8 {
    let is_agent_stopped = now.saturating_sub(status.agent.load()) > AGENT_TIMEOUT;
    if is_agent_stopped && node.shed_level > node.min_shed_level { node.min_shed_level } else { node.shed_level }
}

/// Whether enough requests on a link have no response, and the timeout has passed.
///
/// The timeout must have passed since the last response, as the next one is due an interval later. It must also have
/// passed since the first unanswered request, as this node may have sent that late.
#[inline(always)]
pub fn is_timed_out(config: &HeartbeatConfig, tx: &LinkTx, rx: &LinkRx, now: u64) -> bool {
    if tx.down.load() != 0 {
        return true;
    }
    let sequence = tx.sequence.load();
    let answered = rx.last_reply.load();
    let multiplier = u64::from(config.multiplier);
    if sequence < answered || sequence - answered < multiplier || multiplier == 0 {
        return false;
    }

    // Without the fence, this CPU could see a new request's number with an old request's time, and time it out.
    tx.sequence.fence();
    let first = tx.time(answered + 1);
    let last = tx.time(answered + multiplier);
    now.saturating_sub(answered_at(config.interval, tx, rx)) >= multiplier * config.interval + config.reply_timeout_ns
        && now.saturating_sub(first) >= (multiplier - 1) * config.interval + config.reply_timeout_ns
        && now.saturating_sub(last) >= config.reply_timeout_ns
}

/// Starts a round and resets its state. Returns whether peers may be suspected so far.
#[inline(always)]
pub fn begin_round<W: PeerLivenessTables>(tables: &W, now: u64) -> Option<bool> {
    let config = tables.heartbeat_config()?;
    let timer = tables.timer_state()?;
    let status = tables.local_status()?;
    let last = timer.last.load();
    let gap = now.saturating_sub(last + timer.pause.load());
    timer.pause.store((u64::from(config.idle_round_ms) * 1_000_000).saturating_sub(ROUND));

    timer.last_reports.store(timer.reports.load());
    timer.reports.store(0);
    timer.last.store(now);
    timer.tick(now);
    timer.rounds.store(timer.rounds.load() + 1);

    timer.alive.store(0);
    timer.unreachable.store(0);
    timer.has_fit_peer.store(0);
    let mut word = 0;
    while word < 4 {
        timer.newly_unreachable[word].store(0);
        timer.alive_for_peers[word].store(0);
        timer.next_alive[word].store(0);
        timer.next_unfit[word].store(0);
        word += 1;
    }

    if last != 0 && gap > timer.gap_max.load() {
        timer.gap_max.store(gap);
    }
    if last == 0 || gap > LATE {
        timer.late.store(timer.late.load() + 1);
        // If each stall paused detection for a whole interval, one short stall per interval would hide a dead peer.
        let until = now + (2 * gap).min(config.interval);
        timer.hold_until.store(until.max(timer.hold_until.load()));
    }

    let is_agent_stalled = is_overdue(config, &status.sender, now);
    timer.is_agent_stalled.store(u64::from(is_agent_stalled));
    if is_agent_stalled {
        timer.frozen.store(timer.frozen.load() + 1);
    }

    let can_suspect = !is_agent_stalled && now >= timer.hold_until.load();
    timer.can_suspect.store(u64::from(can_suspect));
    Some(can_suspect)
}

/// Adds the state of a peer's links to this round, and chooses the peer's outgoing interface. Skips a suspect peer.
#[inline(always)]
pub fn check_peer<W: PeerLivenessTables>(tables: &W, index: u32) -> Option<()> {
    let timer = tables.timer_state()?;
    let tracked = tables.tracked_peer(index)?;
    let TrackedPeer { node, ports, preferred_interface, alive_epoch } = TrackedPeer::of(tracked.word.load());
    if node == 0 || alive_epoch == 0 || tables.peer_latch(node)?.alive_epoch.load() == u64::from(alive_epoch) {
        return Some(());
    }

    // Without the fence, this CPU could see a returned peer's new epoch with its old incarnation, and suspect it again.
    tracked.word.fence();
    check_links(tables, tracked, node, ports)?;

    let links = timer.links.load();
    let replying = links & INTERFACE_BITS;
    let has_carrier = links >> CARRIER_SHIFT & INTERFACE_BITS != 0;
    let has_restarted = links & RESTARTED != 0;
    let is_unreachable = replying == 0;

    if has_carrier {
        timer.alive.store(timer.alive.load() + 1);
        if is_unreachable {
            timer.unreachable.store(timer.unreachable.load() + 1);
        }
    }
    if timer.is_agent_stalled.load() != 0 {
        collect_view_of(tables, tracked, node);
    }
    if is_unreachable || has_restarted {
        set(&timer.newly_unreachable, node);
    }

    let current = tables.egress_interface(node)?;
    let egress = if replying >> preferred_interface & 1 == 1 {
        u64::from(preferred_interface)
    } else {
        u64::from(replying.trailing_zeros())
    };
    // Does not write an unchanged value, since packets read the same cache line.
    if !is_unreachable && current.load() != egress {
        current.store(egress);
    }
    Some(())
}

/// Records whether an alive peer is [fit](crate::pipeline::owner). If two agents have stopped, neither node hears the other.
#[inline(always)]
fn check_fitness<W: PeerLivenessTables>(tables: &W, node: u8) -> Option<()> {
    let config = tables.heartbeat_config()?;
    let timer = tables.timer_state()?;
    let rx = tables.link_rx(link(node, tables.egress_interface(node)?.load() as u8))?;
    let is_unheard = timer.is_agent_stalled.load() != 0 && is_overdue(config, &rx.at, timer.now.load());
    if is_unheard || !NodeStatus::of(rx.node_status.load()).is_fit() {
        set(&timer.next_unfit, node);
    } else {
        timer.has_fit_peer.store(1);
    }
    Some(())
}

/// Records whether this node is fit, after all peers have been checked. Returns whether it is
/// [stale](crate::pipeline::route).
#[inline(always)]
pub fn check_own_fitness<W: PeerLivenessTables>(tables: &W, me: u8) -> Option<bool> {
    let timer = tables.timer_state()?;
    let status = tables.local_status()?.reported(timer.now.load());
    if !status.is_fit() {
        set(&timer.next_unfit, me);
    }
    Some(status.may_be_outdated() && timer.has_fit_peer.load() != 0)
}

/// Returns whether more than the timeout of heartbeats has passed since `last`.
#[inline(always)]
fn is_overdue(config: &HeartbeatConfig, last: &SharedU64, now: u64) -> bool {
    now.saturating_sub(last.load()) > u64::from(config.multiplier) * config.interval
}

/// Returns whether a peer's heartbeats arrive in time, and with the incarnation that the agent has marked alive.
#[inline(always)]
fn is_heard<W: PeerLivenessTables>(tables: &W, tracked: &TrackedPeerCell, node: u8) -> Option<bool> {
    let rx = tables.link_rx(link(node, tables.egress_interface(node)?.load() as u8))?;
    let is_in_time = !is_overdue(tables.heartbeat_config()?, &rx.at, tables.timer_state()?.now.load());
    Some(is_in_time && rx.incarnation.load() == tracked.incarnation.load())
}

/// If a peer is reachable and active, adds it and the nodes that it sees alive to [`TimerState::alive_for_peers`].
#[inline(always)]
fn collect_view_of<W: PeerLivenessTables>(tables: &W, tracked: &TrackedPeerCell, node: u8) -> Option<()> {
    // A peer with new maps sees no node alive at first.
    if !is_heard(tables, tracked, node)? {
        return None;
    }
    let timer = tables.timer_state()?;
    let rx = tables.link_rx(link(node, tables.egress_interface(node)?.load() as u8))?;
    // A peer that has given up its slots because of a lossy link still replies now and then. If its own view counted,
    // this node would keep forwarding to it after all others have stopped.
    if NodeStatus::of(rx.node_status.load()).state != state::ACTIVE {
        return None;
    }

    set(&timer.alive_for_peers, node);
    let mut word = 0;
    while word < 4 {
        timer.alive_for_peers[word].store(timer.alive_for_peers[word].load() | rx.view[word].load());
        word += 1;
    }
    Some(())
}

/// Returns whether this round has collected views of peers, and a node is alive in none of them.
#[inline(always)]
fn is_suspect_for_peers(timer: &TimerState, node: u8) -> bool {
    let [a, b, c, d] = &timer.alive_for_peers;
    a.load() | b.load() | c.load() | d.load() != 0 && !is_set(&timer.alive_for_peers, node)
}

/// [`TimerState::links`] has two masks of interfaces: at bit 0 those on which the peer replies, and at this bit those
/// with a carrier.
const CARRIER_SHIFT: u32 = 16;
const INTERFACE_BITS: u64 = (1 << INTERFACES_MAX) - 1;
const _: () = assert!(INTERFACES_MAX <= CARRIER_SHIFT as usize);

/// Bit of [`TimerState::links`]: the peer's incarnation has changed.
const RESTARTED: u64 = 1 << 32;

/// Checks a peer's links and stores the result in [`TimerState::links`].
///
/// The loop keeps its state in a map. The verifier treats values from there as unknown, so all iterations look the same
/// to it. With local variables it would check each combination of results, and some kernels give up after a million
/// instructions.
#[inline(always)]
fn check_links<W: PeerLivenessTables>(tables: &W, tracked: &TrackedPeerCell, node: u8, ports: u16) -> Option<()> {
    let config = tables.heartbeat_config()?;
    let timer = tables.timer_state()?;
    timer.links.store(0);

    let mut interface = 0;
    while interface < INTERFACES_MAX as u8 {
        if ports >> interface & 1 == 1 {
            let tx = tables.link_tx(link(node, interface))?;
            let rx = tables.link_rx(link(node, interface))?;
            if !is_timed_out(config, tx, rx, timer.now.load()) {
                timer.links.store(timer.links.load() | 1 << interface);
            }
            if tx.down.load() == 0 {
                timer.links.store(timer.links.load() | 1 << CARRIER_SHIFT << interface);
            }
            let incarnation = rx.incarnation.load();
            if incarnation != 0 && incarnation != tracked.incarnation.load() {
                timer.links.store(timer.links.load() | RESTARTED);
            }
        }
        interface += 1;
    }
    Some(())
}

/// Decides whether this round may suspect peers, after all have been checked.
#[inline(always)]
pub fn decide_round<W: PeerLivenessTables>(tables: &W, can_suspect: bool) -> Option<()> {
    let config = tables.heartbeat_config()?;
    let timer = tables.timer_state()?;
    let alive = timer.alive.load();
    let unreachable = timer.unreachable.load();
    let now = timer.now.load();
    let timeout = u64::from(config.multiplier) * config.interval;
    let most_unreachable = alive >= 2 && unreachable * 2 > alive;

    let mut may_suspect = can_suspect;
    if !most_unreachable {
        timer.most_unreachable_since.store(0);
    } else {
        if timer.most_unreachable_since.load() == 0 {
            timer.most_unreachable_since.store(now);
        }
        if now.saturating_sub(timer.most_unreachable_since.load()) < timeout {
            timer.frozen.store(timer.frozen.load() + 1);
            may_suspect = false;
        }
    }
    timer.verdict.store(u64::from(may_suspect));
    Some(())
}

/// Updates a peer's alive bit. Suspects the peer if it is newly unreachable and detection is not paused.
#[inline(always)]
pub fn update_alive_bit<W: PeerLivenessTables>(tables: &W, index: u32) -> Option<()> {
    let timer = tables.timer_state()?;
    let tracked = tables.tracked_peer(index)?;
    let TrackedPeer { node, alive_epoch, .. } = TrackedPeer::of(tracked.word.load());
    if node == 0 || alive_epoch == 0 {
        return Some(());
    }
    let latch = tables.peer_latch(node)?;
    if latch.alive_epoch.load() == u64::from(alive_epoch) {
        return Some(());
    }

    let is_timed_out = timer.verdict.load() != 0 && is_set(&timer.newly_unreachable, node);
    // After a late round, heartbeats may still wait in the receive queue.
    let is_suspected_by_peers = timer.now.load() >= timer.hold_until.load() && is_suspect_for_peers(timer, node);
    // A peer that replies is not latched, so that it gets packets again once it is active.
    if is_suspected_by_peers && is_heard(tables, tracked, node)? {
        return Some(());
    }
    if is_timed_out || is_suspected_by_peers {
        latch.at.store(timer.now.load());
        // The agent reads the time after it has seen the epoch.
        latch.alive_epoch.fence();
        latch.alive_epoch.store(u64::from(alive_epoch));
        return Some(());
    }

    if is_unheard_without_agent(tables, node)? {
        return Some(());
    }

    set(&timer.next_alive, node);
    add_report(timer, node.into());
    skip_pause_if_overdue(tables, node)?;
    check_fitness(tables, node)
}

/// Cancels the timer's idle pause from half an interval before a peer's timeout, so that it delays no detection.
#[inline(always)]
fn skip_pause_if_overdue<W: PeerLivenessTables>(tables: &W, node: u8) -> Option<()> {
    let config = tables.heartbeat_config()?;
    let timer = tables.timer_state()?;
    let link = link(node, tables.egress_interface(node)?.load() as u8);
    let timeout_began = answered_at(config.interval, tables.link_tx(link)?, tables.link_rx(link)?);
    if timer.now.load() + config.interval / 2 >= timeout_began + u64::from(config.multiplier) * config.interval {
        timer.pause.store(0);
    }
    Some(())
}

/// Adds what a peer reports on its links to [`TimerState::reports`].
#[inline(always)]
pub fn collect_reports<W: PeerLivenessTables>(tables: &W, index: u32) -> Option<()> {
    let timer = tables.timer_state()?;
    let TrackedPeer { node, ports, .. } = TrackedPeer::of(tables.tracked_peer(index)?.word.load());
    let mut interface = 0;
    while interface < INTERFACES_MAX as u8 && ports >> interface != 0 {
        let rx = tables.link_rx(link(node, interface))?;
        rx.view.iter().for_each(|word| add_report(timer, word.load()));
        add_report(timer, NodeStatus::of(rx.node_status.load()).state.into());
        interface += 1;
    }
    Some(())
}

/// Mixes a word into the hash by which the timer notices a change.
#[inline(always)]
fn add_report(timer: &TimerState, word: u64) {
    timer.reports.store(timer.reports.load().rotate_left(7).wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ word);
}

/// Returns whether this node has no agent, and has heard no peer for so long that it may be the last node.
///
/// The peer may be alive, with only its agent stopped. But a last node must serve, and its replicas allow that. The
/// peer is not latched as suspect, so its next heartbeat brings it back.
#[inline(always)]
fn is_unheard_without_agent<W: PeerLivenessTables>(tables: &W, node: u8) -> Option<bool> {
    let timer = tables.timer_state()?;
    if timer.is_agent_stalled.load() == 0 || is_set(&timer.alive_for_peers, node) {
        return Some(false);
    }

    let rx = tables.link_rx(link(node, tables.egress_interface(node)?.load() as u8))?;
    let timeout_began = timer.now.load().saturating_sub(AGENT_RESTART_NS);
    // The peer must have been heard after this node's agent stopped. If both stopped together, an operator has stopped
    // them, or this whole host was paused.
    let has_outlived_own_agent = is_overdue(tables.heartbeat_config()?, &tables.local_status()?.sender, rx.at.load());
    Some(has_outlived_own_agent && is_overdue(tables.heartbeat_config()?, &rx.at, timeout_began))
}

/// Runs a whole round like the timer, but with ordinary loops. Returns the alive bits, without this node's own.
pub fn round<W: PeerLivenessTables>(tables: &W, now: u64) -> Option<[u64; 4]> {
    let can_suspect = begin_round(tables, now)?;
    let peers = tables.heartbeat_config()?.peers;
    (0..peers).try_for_each(|index| check_peer(tables, index))?;
    decide_round(tables, can_suspect)?;
    (0..peers).try_for_each(|index| update_alive_bit(tables, index))?;
    (0..peers).try_for_each(|index| collect_reports(tables, index))?;
    let alive = &tables.timer_state()?.next_alive;
    Some([alive[0].load(), alive[1].load(), alive[2].load(), alive[3].load()])
}

/// Adds a node to a set of the timer's state.
#[inline(always)]
pub fn set(words: &[SharedU64; 4], node: u8) {
    let word = &words[usize::from(node >> 6)];
    word.store(word.load() | 1 << (node & 63));
}

#[inline(always)]
fn is_set(words: &[SharedU64; 4], node: u8) -> bool {
    words[usize::from(node >> 6)].load() >> (node & 63) & 1 == 1
}
