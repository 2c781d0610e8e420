//! How the kernel timer sets the alive bits of paths.

use std::cell::Cell;

use redirector_ebpf::atomic::SharedU64;
use redirector_ebpf::path_liveness::{PathLivenessTables, update_alive_bit};
use redirector_ebpf::tables::liveness::{SuspectLatch, slot};
use redirector_ebpf::tables::path::alive;
use redirector_ebpf::tables::path_monitor::{NO_MONITOR, PathMonitorRx, PathMonitorTx, TrackedPath};

const MS: u64 = 1_000_000;
const PATH: u16 = 5;
const MONITOR: u16 = 2;

/// The timer's maps for paths, in ordinary memory.
struct World {
    tracked: Vec<SharedU64>,
    latches: Vec<SuspectLatch>,
    bits: Vec<SharedU64>,
    tx: Vec<PathMonitorTx>,
    rx: Vec<PathMonitorRx>,
    now: Cell<u64>,
}

impl PathLivenessTables for World {
    fn tracked_path(&self, position: u32) -> Option<&SharedU64> {
        self.tracked.get(position as usize)
    }

    fn path_latch(&self, path: u16) -> Option<&SuspectLatch> {
        self.latches.get(usize::from(path))
    }

    fn path_alive_word(&self, path: u16) -> Option<&SharedU64> {
        self.bits.get(usize::from(path))
    }

    fn monitor_tx(&self, monitor: u16) -> Option<&PathMonitorTx> {
        self.tx.get(usize::from(monitor))
    }

    fn monitor_rx(&self, monitor: u16) -> Option<&PathMonitorRx> {
        self.rx.get(usize::from(monitor))
    }
}

impl World {
    /// One path with a heartbeat every 10 ms. It becomes suspect after three requests without a reply.
    fn new(monitor: u16, alive_epoch: u32) -> Self {
        let world = Self {
            tracked: (0..4).map(|_| SharedU64::default()).collect(),
            latches: (0..8).map(|_| SuspectLatch::default()).collect(),
            bits: (0..8).map(|_| SharedU64::default()).collect(),
            tx: (0..4).map(|_| PathMonitorTx::default()).collect(),
            rx: (0..4).map(|_| PathMonitorRx::default()).collect(),
            now: Cell::new(1_000 * MS),
        };
        world.track(monitor, alive_epoch);
        let tx = &world.tx[usize::from(MONITOR)];
        tx.interval.store(10 * MS);
        tx.reply_timeout_ns.store(2 * MS);
        tx.multiplier.store(3);
        world
    }

    /// Writes the path's cell, as the agent does while the path has a carrier.
    fn track(&self, monitor: u16, alive_epoch: u32) {
        self.tracked[1].store(TrackedPath { path: PATH, monitor, alive_epoch, ..TrackedPath::default() }.word());
    }

    /// Advances the clock in steps of 1 ms, sends the due requests and runs the timer. `replies` decides which requests
    /// get a reply. Returns the time at which the alive bit was first off.
    fn advance(&self, ms: u64, can_suspect: bool, replies: impl Fn(u64) -> bool) -> Option<u64> {
        let tx = &self.tx[usize::from(MONITOR)];
        let rx = &self.rx[usize::from(MONITOR)];
        let mut off = None;
        for _ in 0..ms {
            let now = self.now.get() + MS;
            self.now.set(now);
            if now.is_multiple_of(10 * MS) {
                let number = tx.sequence.load() + 1;
                slot(&tx.times, number).store(now);
                tx.sequence.store(number);
                if replies(number) {
                    rx.answered.store(number);
                }
            }
            update_alive_bit(self, 1, now, can_suspect);
            if !self.is_alive() {
                off.get_or_insert(now);
            }
        }
        off
    }

    fn is_alive(&self) -> bool {
        self.bits[usize::from(PATH)].load() == alive::ON
    }
}

#[test]
fn unreachable_path_is_suspected_until_new_alive_epoch() {
    let world = World::new(MONITOR, 1);
    assert_eq!(world.advance(100, true, |_| true), None, "suspected although all requests got a reply");
    let last = world.now.get();
    let off = world.advance(100, true, |_| false).expect("the path becomes suspect");
    // Three requests at 10, 20 and 30 ms, and 2 ms for the last reply.
    assert_eq!((off - last) / MS, 32);
    assert!(
        world.advance(100, true, |_| true).is_some() && !world.is_alive(),
        "the path must stay suspect although it replies again"
    );
    world.track(MONITOR, 2);
    assert_eq!(world.advance(100, true, |_| true), None, "a new alive epoch must mark the path alive");
    assert!(world.is_alive());
}

#[test]
fn path_is_not_suspected_without_reason() {
    for (monitor, label) in [(MONITOR, "never replied before"), (NO_MONITOR, "has no heartbeats")] {
        assert_eq!(World::new(monitor, 1).advance(500, true, |_| false), None, "suspected although the path {label}");
    }
    for lost in [1, 2] {
        let off = World::new(MONITOR, 1).advance(2000, true, |number| number % 4 >= lost);
        assert_eq!(off, None, "suspected with {lost} of four replies lost");
    }
    let world = World::new(MONITOR, 1);
    world.advance(50, true, |_| true);
    assert_eq!(world.advance(500, false, |_| false), None, "suspected while detection is paused");
    assert!(world.advance(20, true, |_| false).is_some(), "not suspected after the pause");
}

#[test]
fn path_without_alive_epoch_or_carrier_is_off() {
    let world = World::new(MONITOR, 0);
    assert!(world.advance(20, true, |_| true).is_some() && !world.is_alive());
    for monitor in [MONITOR, NO_MONITOR] {
        let world = World::new(monitor, 1);
        world.advance(50, true, |_| true);
        let tracked_path =
            TrackedPath { path: PATH, monitor, has_no_carrier: true, is_bypassed: false, alive_epoch: 1 };
        assert_eq!(TrackedPath::of(tracked_path.word()), tracked_path);
        world.tracked[1].store(tracked_path.word());
        let now = world.now.get();
        assert_eq!(world.advance(5, true, |_| true), Some(now + MS), "a lost carrier must count at once");
        let word = || world.bits[usize::from(PATH)].load();
        assert_eq!(word(), alive::UNPLUGGED);
        world.track(monitor, 1);
        assert!(
            world.advance(5, true, |_| true).is_some() && word() == alive::OFF,
            "with its carrier back, the path must wait for a new alive epoch"
        );
    }
    let world = World::new(MONITOR, 1);
    let now = 0;
    // An empty cell of the list, and an index beyond its end.
    assert_eq!(update_alive_bit(&world, 0, now, true), Some(()));
    assert_eq!(update_alive_bit(&world, 99, now, true), None);
}
