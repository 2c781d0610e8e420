//! Array maps mapped into this process, and private memory with the same layout.

use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::path::Path as FilePath;
use std::slice;
use std::sync::{Arc, Weak};

use aya::Pod;
use aya::maps::MapData;
use memmap2::{MmapOptions, MmapRaw};
use parking_lot::Mutex;
use redirector_ebpf::atomic::SharedU64;
use redirector_ebpf::tables::client_sequence::SequenceCell;
use redirector_ebpf::tables::cpu_block::{BackendCounters, CpuBlock, TrafficCounter};
use redirector_ebpf::tables::deferred_flows::DeferredFlows;
use redirector_ebpf::tables::flow::{Bucket, SharedRecord};
use redirector_ebpf::tables::fragment::FragmentSet;
use redirector_ebpf::tables::liveness::{LinkRx, LinkTx, LocalStatus, SuspectLatch, TimerState, TrackedPeerCell};
use redirector_ebpf::tables::load::{BackendLoad, PoolClocks};
use redirector_ebpf::tables::path_monitor::{PathMonitorRx, PathMonitorTx};
use redirector_ebpf::tables::snat::{PortClaims, SavedSyn};
use redirector_ebpf::tables::{FlowSample, RATE_LIMITS};
use redirector_tables::error::MapsError;

use super::pinned::{open_data, opened};

/// This process's mappings of pinned maps. The key is the map's id, with the mapping's length or the index of an inner
/// map. Mappings are shared because each one counts as resident memory for `top` and the OOM killer.
static MAPPINGS: Mutex<BTreeMap<(u32, usize), Weak<MmapRaw>>> = Mutex::new(BTreeMap::new());

/// The values of an array map, mapped into this process.
pub(crate) struct Mapped<V> {
    mapping: Arc<MmapRaw>,
    /// Bytes before the first value.
    offset: usize,
    /// Bytes from one value to the next.
    stride: usize,
    pub(crate) count: usize,
    /// `Send` and `Sync` for any `V`: XDP shares the values anyway, so each access is atomic or a copy that is checked.
    values: PhantomData<fn() -> V>,
}

impl<V> Clone for Mapped<V> {
    fn clone(&self) -> Self {
        Self { mapping: self.mapping.clone(), ..*self }
    }
}

impl<V> Mapped<V> {
    /// The kernel aligns each value to eight bytes.
    const STRIDE: usize = size_of::<V>().next_multiple_of(8);

    /// Maps the first `count` values of a mappable array.
    pub(crate) fn of(map: &MapData, count: usize, name: &'static str) -> Result<Self, MapsError> {
        let mapping = MmapOptions::new().len(count * Self::STRIDE).map_raw(map.fd().as_fd().as_raw_fd());
        let mapping = mapping.map_err(|source| MapsError::Use { name, doing: "mapped", source: Box::new(source) })?;
        Ok(Self { mapping: Arc::new(mapping), offset: 0, stride: Self::STRIDE, count, values: PhantomData })
    }

    pub(crate) fn open(directory: &FilePath, name: &'static str) -> Result<Self, MapsError> {
        let map = open_data(directory, name)?;
        let info = map.info().map_err(opened(directory, name))?;
        let count = info.max_entries() as usize;
        Self::share((info.id(), count * Self::STRIDE), count, || Self::of(&map, count, name))
    }

    /// Returns this process's mapping for a key of [`MAPPINGS`]. Calls `map` if there is none.
    pub(crate) fn share(
        key: (u32, usize),
        count: usize,
        map: impl FnOnce() -> Result<Self, MapsError>,
    ) -> Result<Self, MapsError> {
        let mut mappings = MAPPINGS.lock();
        if let Some(mapping) = mappings.get(&key).and_then(Weak::upgrade) {
            return Ok(Self { mapping, offset: 0, stride: Self::STRIDE, count, values: PhantomData });
        }
        let mapped = map()?;
        mappings.retain(|_, mapping| mapping.strong_count() > 0);
        mappings.insert(key, Arc::downgrade(&mapped.mapping));
        Ok(mapped)
    }

    /// Creates `count` zeroed values in private memory.
    pub(crate) fn in_memory(count: usize) -> Self {
        let mapping = MmapOptions::new().len(count * Self::STRIDE).map_anon();
        let mapping = Arc::new(mapping.unwrap_or_else(|error| panic!("out of memory: {error}")).into());
        Self { mapping, offset: 0, stride: Self::STRIDE, count, values: PhantomData }
    }

    /// Returns `count` values of another type, which begin `offset` bytes into the mapping.
    pub(crate) fn part<W>(&self, offset: usize, count: usize) -> Mapped<W> {
        assert!(offset + count * Mapped::<W>::STRIDE <= self.mapping.len() && offset.is_multiple_of(align_of::<W>()));
        Mapped { mapping: self.mapping.clone(), offset, stride: Mapped::<W>::STRIDE, count, values: PhantomData }
    }

    /// Returns the field that begins `offset` bytes into each value.
    pub(crate) fn field<W>(&self, offset: usize) -> Mapped<W> {
        assert!(offset + size_of::<W>() <= size_of::<V>() && offset.is_multiple_of(align_of::<W>()));
        let Self { stride, count, .. } = *self;
        Mapped { mapping: self.mapping.clone(), offset: self.offset + offset, stride, count, values: PhantomData }
    }

    /// Opens a map that must have at least `count` values.
    pub(crate) fn of_size(directory: &FilePath, name: &'static str, count: usize) -> Result<Self, MapsError> {
        let mapped = Self::open(directory, name)?;
        if mapped.count < count {
            return Err(MapsError::Full { what: name, needed: count, size: mapped.count });
        }
        Ok(mapped)
    }

    /// Returns the address of a value; `None` if it is not within the mapping.
    fn at(&self, index: usize) -> Option<*mut V> {
        if index < self.count {
            Some(self.mapping.as_mut_ptr().wrapping_add(self.offset + index * self.stride).cast())
        } else {
            None
        }
    }
}

impl<V: Pod> Mapped<V> {
    /// Copies a value word by word. If XDP writes it at the same time, the copy is a mix of old and new words.
    pub(crate) fn read(&self, index: usize) -> Option<V> {
        let words = self.words(index)?;
        let mut value = MaybeUninit::<V>::uninit();
        for (at, word) in words.iter().enumerate() {
            // SAFETY: a word within `value`.
            unsafe { value.as_mut_ptr().cast::<u64>().add(at).write_unaligned(word.load()) };
        }
        // SAFETY: all of it is written, and any bytes are a valid `Pod`.
        Some(unsafe { value.assume_init() })
    }

    /// Returns the end of a value as atomic words, for fields that both XDP and the agent write.
    pub(crate) fn tail<W: Shared>(&self, index: usize) -> Option<&W> {
        const { assert!(size_of::<W>() <= size_of::<V>() && size_of::<V>() == Self::STRIDE) };
        // SAFETY: aligned words within the mapping, which lives as long as `self`. Any bytes are a valid `Pod`.
        Some(unsafe { &*self.at(index)?.byte_add(size_of::<V>() - size_of::<W>()).cast() })
    }

    /// Replaces a value word by word, unless `index` is too large.
    pub(crate) fn write(&self, index: usize, value: V) {
        for (at, word) in self.words(index).unwrap_or_default().iter().enumerate() {
            // SAFETY: a word within `value`, which has no padding.
            word.store(unsafe { (&raw const value).cast::<u64>().add(at).read_unaligned() });
        }
    }

    fn words(&self, index: usize) -> Option<&[SharedU64]> {
        assert_eq!(size_of::<V>(), Self::STRIDE, "a mapped value consists of whole words");
        // SAFETY: aligned words within the mapping, which lives as long as `self`.
        Some(unsafe { slice::from_raw_parts(self.at(index)?.cast(), Self::STRIDE / size_of::<u64>()) })
    }
}

/// Types that consist only of [`SharedU64`]s, so that several processes and the kernel can access them at once.
///
/// # Safety
/// The type must have no other fields that this process uses.
pub(crate) unsafe trait Shared {}

macro_rules! impl_shared {
    ($($name:ty),*) => {$(
        // SAFETY: each type in the list below consists only of `SharedU64`s.
        unsafe impl Shared for $name {}
    )*};
}

impl_shared! {
    SharedU64, [SharedU64; RATE_LIMITS],
    LocalStatus, LinkTx, LinkRx, TrackedPeerCell, SuspectLatch, TimerState, PathMonitorTx, PathMonitorRx,
    Bucket, SharedRecord, FlowSample, SequenceCell, FragmentSet, DeferredFlows,
    PortClaims, SavedSyn, BackendLoad, PoolClocks, CpuBlock, TrafficCounter, BackendCounters
}

impl<V: Shared> Mapped<V> {
    /// Returns the value at `index`.
    pub(crate) fn get(&self, index: usize) -> Option<&V> {
        if index < self.count { Some(self.shared(index)) } else { None }
    }

    /// Returns all values.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &V> {
        (0..self.count).map(|index| self.shared(index))
    }

    /// Returns the value at `index`; the last one if `index` is too large.
    pub(crate) fn shared(&self, index: usize) -> &V {
        // SAFETY: within the mapping, which lives as long as `self`; the type consists of shared words.
        unsafe { &*self.mapping.as_ptr().add(self.offset + index.min(self.count - 1) * self.stride).cast() }
    }
}
