//! BPF ring buffers by which a program in the kernel wakes a thread of the agent.

use std::path::Path;
use std::time::Duration;

use aya::maps::{Map, MapData, RingBuf};
use redirector_base::clock::timespec;
use redirector_tables::error::MapsError;
use rustix::event::{PollFd, PollFlags, poll};

use super::pinned;

/// A ring buffer whose records only wake its reader.
pub struct Wakeups(RingBuf<MapData>);

impl Wakeups {
    /// Opens the ring buffer that is pinned in `directory`.
    pub fn open(directory: &Path, name: &'static str) -> Result<Self, MapsError> {
        pinned::open(directory, name, Map::RingBuf).map(Self)
    }

    /// Sleeps until there is a record, a signal arrives, or the timeout has passed.
    pub fn wait(&mut self, timeout: Duration) {
        let _ = poll(&mut [PollFd::new(&self.0, PollFlags::IN)], Some(&timespec(timeout)));
        while self.0.next().is_some() {}
    }
}
