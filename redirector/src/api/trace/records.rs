//! Reads records of the data plane from a pinned ring buffer.
//!
//! The pin outlives agents, and the programs of all interfaces write to the same ring buffer. So a trace continues when
//! an agent replaces the programs.

use std::marker::PhantomData;
use std::path::Path;

use anyhow::{Context as _, Result};
use aya::Pod;
use aya::maps::{Map, MapData, RingBuf};
use redirector_dataplane::bpf::read_pod;

/// A ring buffer with records of one type.
pub(super) struct Records<T> {
    ring: RingBuf<MapData>,
    of: PhantomData<T>,
}

impl<T: Pod> Records<T> {
    /// Opens a ring buffer by its map's name, and drops the records of an earlier trace.
    pub(super) fn open(directory: &Path, name: &str) -> Result<Self> {
        let pin = directory.join(name);
        let map = MapData::from_pin(&pin).with_context(|| {
            format!("cannot open {}: if an older build loaded the data plane, run `redirector upgrade`", pin.display())
        })?;
        let mut ring = RingBuf::try_from(Map::RingBuf(map))?;
        while ring.next().is_some() {}
        Ok(Self { ring, of: PhantomData })
    }
}

impl<T: Pod> Iterator for Records<T> {
    type Item = T;

    /// Returns the oldest unread record. Skips records that do not have the size of `T`.
    fn next(&mut self) -> Option<T> {
        loop {
            if let Some(record) = read_pod(&self.ring.next()?) {
                return Some(record);
            }
        }
    }
}
