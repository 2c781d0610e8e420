//! Shared state of path monitoring: configuration, heartbeat counters, and the results of the kernel timer.
//!
//! A *path monitor* covers one combination of interface, VLAN, next hop and tunnel. Paths of several pools that are
//! equal in these share one path monitor, so heartbeats are sent once for all of them. Requests are numbered per path
//! monitor, from 1.
//!
//! - The agent writes [`PathMonitorConfig`], [`PathMonitorTx`] and the list of [`TrackedPath`]s.
//! - XDP writes [`PathMonitorRx`] when it receives a reply.
//! - The timer writes a [`super::liveness::SuspectLatch`] for each path, and the alive bits of paths.

use super::liveness::REMEMBERED;
use crate::atomic::SharedU64;

/// Maximum number of path monitors on a node.
pub const MONITORS: usize = 4096;

/// No path monitor: no heartbeats are sent over the path.
pub const NO_MONITOR: u16 = 0x3fff;

/// Paths that the timer checks in one round. This limits the length of a round.
pub const PATHS_PER_ROUND: u32 = 256;

/// Configuration of path monitoring.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PathMonitorConfig {
    /// The key of heartbeats to far ends. Nodes use another one, so that no backend can pretend to be a node.
    pub key: [u64; 2],
    /// Number of tracked paths, which are the first elements in the list of [`TrackedPath`]s.
    pub paths: u32,
    /// Id of the key; 0: no heartbeats are sent to far ends.
    pub key_id: u8,
    /// Zero.
    pub pad: [u8; 3],
}

/// The requests that were sent over a path monitor, and their timing.
#[repr(C)]
#[derive(Default)]
pub struct PathMonitorTx {
    /// Number of the last request; 0: none yet.
    pub sequence: SharedU64,
    /// The nonce of a request is this plus its number. The agent draws it again at each start, so that no old reply
    /// matches.
    pub nonce_base: SharedU64,
    /// Nanoseconds between two requests.
    pub interval: SharedU64,
    /// Timeout of a reply, nanoseconds.
    pub reply_timeout_ns: SharedU64,
    /// Missed replies until the path monitor times out.
    pub multiplier: SharedU64,
    /// Zero.
    pub pad: [SharedU64; 3],
    /// Times of the last requests, by number modulo [`REMEMBERED`].
    pub times: [SharedU64; REMEMBERED],
}

impl PathMonitorTx {
    /// Returns when a request was sent; 0 if it is no longer remembered.
    #[inline(always)]
    pub fn time(&self, number: u64) -> u64 {
        if self.sequence.load().wrapping_sub(number) >= REMEMBERED as u64 {
            0
        } else {
            super::liveness::slot(&self.times, number).load()
        }
    }
}

/// The replies that were received over a path monitor.
#[repr(C)]
#[derive(Default)]
pub struct PathMonitorRx {
    /// Number of the last request with a reply; 0: none yet, so the far end may not support heartbeats.
    pub answered: SharedU64,
    /// Time of the last reply.
    pub at: SharedU64,
    /// The far end's boot id.
    pub boot_id: SharedU64,
    /// Zero.
    pub pad: SharedU64,
    /// Times of the last replies, by number modulo [`REMEMBERED`].
    pub times: [SharedU64; REMEMBERED],
}

/// A tracked path, in one word.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TrackedPath {
    /// The path's id; 0: free.
    pub path: u16,
    /// Its path monitor, or [`NO_MONITOR`].
    pub monitor: u16,
    /// Whether its interface has no carrier.
    pub has_no_carrier: bool,
    /// Whether another path to its backend fails fewer checks, and so is the better fallback.
    pub is_bypassed: bool,
    /// Alive epoch; 0: the agent does not mark the path alive. The agent writes a new epoch each time it marks the path
    /// alive again.
    pub alive_epoch: u32,
}

impl TrackedPath {
    const NO_CARRIER: u16 = 1 << 15;
    const BYPASSED: u16 = 1 << 14;

    /// Packs it into a word.
    #[inline(always)]
    pub const fn word(self) -> u64 {
        let flags = (self.has_no_carrier as u16 * Self::NO_CARRIER) | (self.is_bypassed as u16 * Self::BYPASSED);
        let monitor = self.monitor & NO_MONITOR | flags;
        self.path as u64 | (monitor as u64) << 16 | (self.alive_epoch as u64) << 32
    }

    /// Unpacks a word.
    #[inline(always)]
    pub const fn of(word: u64) -> Self {
        let monitor = (word >> 16) as u16;
        Self {
            path: word as u16,
            monitor: monitor & NO_MONITOR,
            has_no_carrier: monitor & Self::NO_CARRIER != 0,
            is_bypassed: monitor & Self::BYPASSED != 0,
            alive_epoch: (word >> 32) as u32,
        }
    }
}

const _: () = assert!(core::mem::size_of::<PathMonitorTx>() == (8 + REMEMBERED) * 8);
const _: () = assert!(core::mem::size_of::<PathMonitorRx>() == (4 + REMEMBERED) * 8);
super::no_padding! { PathMonitorConfig = 16 + 4 + 1 + 1 + 2 }
