//! The BPF timer that detects failed peers and paths. It runs until its map is removed, with or without the agent.

use core::ffi::c_void;

use aya_ebpf::helpers::generated::{bpf_timer_init, bpf_timer_set_callback, bpf_timer_start};
use redirector_ebpf::atomic::SharedU64;
use redirector_ebpf::path_liveness::{self, PathLivenessTables};
use redirector_ebpf::peer_liveness::{self, PeerLivenessTables, ROUND};
use redirector_ebpf::tables::NodeSet;
use redirector_ebpf::tables::globals::IDS;
use redirector_ebpf::tables::liveness::{
    HeartbeatConfig, LinkRx, LinkTx, LocalStatus, SuspectLatch, TimerState, TrackedPeerCell,
};
use redirector_ebpf::tables::path_monitor::{PATHS_PER_ROUND, PathMonitorRx, PathMonitorTx};
use redirector_ebpf::verifier::masked;

use super::log;
use super::maps::{self, TimerCell};
use super::repeat::repeat;

const CLOCK_MONOTONIC: u64 = 1;
const ENOENT: i64 = 2;
pub(super) const ENOMEM: i64 = 12;
const EBUSY: i64 = 16;

/// The maps that the checks read and write.
struct MapLiveness;

impl PeerLivenessTables for MapLiveness {
    #[inline(always)]
    fn heartbeat_config(&self) -> Option<&HeartbeatConfig> {
        maps::HEARTBEAT_CONF.get(0)
    }

    #[inline(always)]
    fn local_status(&self) -> Option<&LocalStatus> {
        maps::LOCAL_STATUS.get(0)
    }

    #[inline(always)]
    fn timer_state(&self) -> Option<&TimerState> {
        Some(&maps::globals().timer)
    }

    #[inline(always)]
    fn tracked_peer(&self, index: u32) -> Option<&TrackedPeerCell> {
        maps::TRACKED_PEERS.get(index)
    }

    #[inline(always)]
    fn link_tx(&self, link: u32) -> Option<&LinkTx> {
        maps::LINK_TX.get(link)
    }

    #[inline(always)]
    fn link_rx(&self, link: u32) -> Option<&LinkRx> {
        maps::LINK_RX.get(link)
    }

    #[inline(always)]
    fn peer_latch(&self, node: u8) -> Option<&SuspectLatch> {
        maps::PEER_LATCHES.get(u32::from(node))
    }

    #[inline(always)]
    fn egress_interface(&self, node: u8) -> Option<&SharedU64> {
        maps::PEER_EGRESS.get(u32::from(node))
    }
}

impl PathLivenessTables for MapLiveness {
    #[inline(always)]
    fn tracked_path(&self, position: u32) -> Option<&SharedU64> {
        maps::TRACKED_PATHS.get(position)
    }

    #[inline(always)]
    fn path_latch(&self, path: u16) -> Option<&SuspectLatch> {
        maps::PATH_LATCHES.get(u32::from(path))
    }

    #[inline(always)]
    fn path_alive_word(&self, path: u16) -> Option<&SharedU64> {
        Some(&maps::globals().paths[masked::<IDS>(path.into())].alive)
    }

    #[inline(always)]
    fn monitor_tx(&self, monitor: u16) -> Option<&PathMonitorTx> {
        maps::MONITOR_TX.get(u32::from(monitor))
    }

    #[inline(always)]
    fn monitor_rx(&self, monitor: u16) -> Option<&PathMonitorRx> {
        maps::MONITOR_RX.get(u32::from(monitor))
    }
}

/// Starts the timer. A running timer continues with this program. Returns 0, or a negative error code.
#[inline(always)]
pub(crate) fn start() -> i64 {
    let Some(cell) = maps::TIMER.get_ptr_mut(0) else { return -ENOENT };
    // SAFETY: the timer is in the named map.
    unsafe {
        let timer = &raw mut (*cell).timer;
        let initialised = bpf_timer_init(timer, (&raw const maps::TIMER).cast_mut().cast(), CLOCK_MONOTONIC);
        // A running timer is initialised already.
        if initialised != 0 && initialised != -EBUSY {
            return initialised;
        }
        let set = bpf_timer_set_callback(timer, tick as *mut c_void);
        if set != 0 {
            return set;
        }
        bpf_timer_start(timer, ROUND, 0)
    }
}

/// The timer's callback: runs one round, and rearms the timer.
#[inline(never)]
extern "C" fn tick(_map: *mut c_void, _key: *mut u32, cell: *mut TimerCell) -> i32 {
    log::write_lines();
    // SAFETY: the helper has no arguments.
    let now = unsafe { aya_ebpf::helpers::bpf_ktime_get_ns() };
    let _ = check_peers(now);
    let _ = check_paths();
    let _ = update_local_node(now);
    let _ = wake_agent();

    let pause = MapLiveness.timer_state().map_or(0, |state| state.pause.load());
    // SAFETY: the timer that called this function.
    let result = unsafe { bpf_timer_start(&raw mut (*cell).timer, ROUND + pause, 0) };
    if result != 0 {
        log::timer_failed(result);
    }
    0
}

/// Checks all tracked peers, and publishes which nodes are alive and fit. This node always counts as alive.
#[inline(always)]
fn check_peers(now: u64) -> Option<()> {
    let can_suspect = peer_liveness::begin_round(&MapLiveness, now)?;
    let peers = MapLiveness.heartbeat_config()?.peers & 0xff;
    repeat(peers, |index| check_peer(index));
    peer_liveness::decide_round(&MapLiveness, can_suspect)?;
    repeat(peers, |index| update_peer(index));

    let me = maps::globals().node.id;
    let is_stale = peer_liveness::check_own_fitness(&MapLiveness, me)?;
    let timer = MapLiveness.timer_state()?;
    peer_liveness::set(&timer.next_alive, me);
    let globals = maps::globals_mut();
    // SAFETY: fields of the global data.
    unsafe {
        publish_set(&raw mut (*globals).alive, &timer.next_alive);
        publish_set(&raw mut (*globals).unfit, &timer.next_unfit);
        publish(&raw mut (*globals).node.is_stale, is_stale.into());
    }
    Some(())
}

#[inline(always)]
fn publish_set(target: *mut NodeSet, words: &[SharedU64; 4]) {
    for (at, word) in words.iter().enumerate() {
        // SAFETY: a word of a map's value.
        unsafe { publish(target.cast::<u64>().add(at), word.load()) };
    }
}

/// Writes a value only if it has changed, since packets read the same cache line.
///
/// # Safety
/// `target` must point into a map's value.
#[inline(always)]
unsafe fn publish<T: PartialEq>(target: *mut T, value: T) {
    // SAFETY: valid by the caller's promise. Others access the value whole too.
    unsafe {
        if target.read_volatile() != value {
            target.write_volatile(value);
        }
    }
}

/// Wakes the agent if the alive bits or the reports of peers have changed.
#[inline(always)]
fn wake_agent() -> Option<()> {
    let peers = MapLiveness.heartbeat_config()?.peers & 0xff;
    repeat(peers, |index| collect_reports(index));
    if MapLiveness.timer_state()?.has_changes() {
        // If the ring is full, a wake-up is pending.
        let mut event = maps::PEER_EVENTS.reserve(0)?;
        event.write(0);
        event.submit(0);
    }
    Some(())
}

/// Lowers the shed level if the agent has stopped, and begins or ends a drill's simulated outage.
#[inline(always)]
fn update_local_node(now: u64) -> Option<()> {
    // SAFETY: a field of the global data. The agent also writes it, and corrects the level afterwards.
    unsafe {
        let node = &raw mut (*maps::globals_mut()).node;
        let status = MapLiveness.local_status()?;
        publish(&raw mut (*node).shed_level, peer_liveness::shed_level(&*node, status, now));
        publish(&raw mut (*node).is_in_drill, status.is_in_drill(now).into());
    }
    Some(())
}

/// Checks the next paths in the list, from where the last round ended.
#[inline(always)]
fn check_paths() -> Option<()> {
    let count = maps::MONITOR_CONF.get(0)?.paths & 0xffff;
    let state = MapLiveness.timer_state()?;
    if count == 0 {
        return Some(());
    }
    if state.row.load() >= u64::from(count) {
        state.row.store(0);
    }
    let checked = if count < PATHS_PER_ROUND { count } else { PATHS_PER_ROUND };
    repeat(checked, |index| check_path(index));
    let next = state.row.load() + u64::from(checked);
    state.row.store(if next >= u64::from(count) { next - u64::from(count) } else { next });
    Some(())
}

#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn check_path(index: u32) -> u32 {
    let _ = check_path_at(index & 0xffff);
    0
}

#[inline(always)]
fn check_path_at(index: u32) -> Option<()> {
    let state = MapLiveness.timer_state()?;
    let count = maps::MONITOR_CONF.get(0)?.paths;
    let position = state.row.load() as u32 + index;
    let position = if position >= count { position - count } else { position };
    path_liveness::update_alive_bit(&MapLiveness, position, state.now.load(), state.can_suspect.load() != 0)
}

#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn check_peer(index: u32) -> u32 {
    let _ = peer_liveness::check_peer(&MapLiveness, index & 0xff);
    0
}

#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn update_peer(index: u32) -> u32 {
    let _ = peer_liveness::update_alive_bit(&MapLiveness, index & 0xff);
    0
}

#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn collect_reports(index: u32) -> u32 {
    let _ = peer_liveness::collect_reports(&MapLiveness, index & 0xff);
    0
}
