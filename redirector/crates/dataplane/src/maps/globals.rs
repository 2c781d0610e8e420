//! The programs' [global data](redirector_ebpf::tables::globals), mapped into memory.

use std::mem::offset_of;
use std::path::Path as FilePath;

use aya::Pod;
use redirector_ebpf::abi::INTERFACES_MAX;
use redirector_ebpf::tables::globals::{Globals as Layout, IDS, NEIGHBOURS, PathLine};
use redirector_ebpf::tables::liveness::TimerState;
use redirector_ebpf::tables::passive_check::{FlowSample, SAMPLE_CELLS};
use redirector_ebpf::tables::service_cache::{SETS, VIP_FILTER_WORDS};
use redirector_ebpf::tables::{Backend, LocalNode, NodeSet, Path, Pool, RouteRanges, ServiceCacheSet, XdpInterface};
use redirector_tables::error::MapsError;

use crate::bpf::mmap::Mapped;

/// An array that packets read. Each word of a value changes at once.
#[derive(Clone)]
pub struct Table<V>(Mapped<V>);

impl<V: Pod + Default> Table<V> {
    /// Returns a value. It is zero if the index is not in use.
    pub fn get(&self, index: impl Into<u32>) -> V {
        self.0.read(index.into() as usize).unwrap_or_default()
    }

    /// Replaces a value.
    pub fn set(&self, index: impl Into<u32>, value: V) {
        let index = index.into();
        assert!(index < self.size(), "ids are below the size of their table");
        self.0.write(index as usize, value);
    }

    /// Returns the number of its values.
    pub fn size(&self) -> u32 {
        self.0.count as u32
    }

    /// Returns all values, by index.
    pub fn iter(&self) -> impl Iterator<Item = V> {
        (0..self.size()).map(|index| self.get(index))
    }

    /// Returns its first values.
    pub(super) fn truncated(mut self, size: u32) -> Self {
        self.0.count = self.0.count.min(size as usize);
        self
    }
}

/// A single value that packets read, likewise.
#[derive(Clone)]
pub struct Value<V>(Table<V>);

impl<V: Pod + Default> Value<V> {
    /// Returns it.
    pub fn get(&self) -> V {
        self.0.get(0_u32)
    }

    /// Replaces it.
    pub fn set(&self, value: V) {
        self.0.set(0_u32, value);
    }
}

/// The pinned global data. Each method returns the field of that name.
pub struct Globals(Mapped<Layout>);

impl Globals {
    /// Maps the data that is pinned in `directory`.
    pub fn open(directory: &FilePath) -> Result<Self, MapsError> {
        Mapped::open(directory, "GLOBALS").map(Self)
    }

    fn table<V>(&self, offset: usize, count: usize) -> Table<V> {
        Table(self.0.part(offset, count))
    }

    pub fn node(&self) -> Value<LocalNode> {
        Value(self.table(offset_of!(Layout, node), 1))
    }

    pub fn alive(&self) -> Value<NodeSet> {
        Value(self.table(offset_of!(Layout, alive), 1))
    }

    pub fn unfit(&self) -> Value<NodeSet> {
        Value(self.table(offset_of!(Layout, unfit), 1))
    }

    pub fn neighbours(&self) -> Table<u64> {
        self.table(offset_of!(Layout, neighbours), NEIGHBOURS)
    }

    pub fn route_ranges(&self) -> Table<RouteRanges> {
        self.table(offset_of!(Layout, route_ranges), 2)
    }

    pub(super) fn interfaces(&self) -> Table<XdpInterface> {
        self.table(offset_of!(Layout, interfaces), INTERFACES_MAX)
    }

    pub(super) fn vip_filter(&self) -> Table<u64> {
        self.table(offset_of!(Layout, vip_filter), VIP_FILTER_WORDS)
    }

    pub(super) fn service_cache(&self) -> Table<ServiceCacheSet> {
        self.table(offset_of!(Layout, service_cache), 2 * SETS)
    }

    pub(super) fn service_cache_start(&self) -> Value<u64> {
        Value(self.table(offset_of!(Layout, service_cache_start), 1))
    }

    pub(super) fn pools(&self) -> Table<Pool> {
        self.table(offset_of!(Layout, pools), IDS)
    }

    pub(super) fn backends(&self) -> Table<Backend> {
        self.table(offset_of!(Layout, backends), IDS)
    }

    /// Returns the paths, and their alive words.
    pub(super) fn paths(&self) -> (Table<Path>, Table<u64>) {
        let lines = self.0.part::<PathLine>(offset_of!(Layout, paths), IDS);
        (Table(lines.field(offset_of!(PathLine, path))), Table(lines.field(offset_of!(PathLine, alive))))
    }

    pub(super) fn timer(&self) -> Mapped<TimerState> {
        self.0.part(offset_of!(Layout, timer), 1)
    }

    pub(super) fn flow_samples(&self) -> Mapped<FlowSample> {
        self.0.part(offset_of!(Layout, flow_samples), SAMPLE_CELLS)
    }
}
