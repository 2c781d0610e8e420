//! Array maps mapped into this process, and private memory with the same layout.

use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::path::Path as FilePath;
use std::sync::atomic::{Ordering, fence};
use std::sync::{Arc, Weak};

use aya::Pod;
use aya::maps::MapData;
use memmap2::{MmapOptions, MmapRaw};
use parking_lot::Mutex;
use redirector_ebpf::atomic::SharedU64;
#[cfg(feature = "interleave")]
use redirector_ebpf::atomic::interleave;
use redirector_ebpf::tables::client_sequence::SequenceCell;
use redirector_ebpf::tables::deferred_flows::DeferredFlows;
use redirector_ebpf::tables::flow::{Bucket, SharedRecord};
use redirector_ebpf::tables::flow_layout::SharedLayout;
use redirector_ebpf::tables::fragment::FragmentSet;
use redirector_ebpf::tables::liveness::{LinkRx, LinkTx, LocalStatus, SuspectLatch, TimerState, TrackedPeerCell};
use redirector_ebpf::tables::load::{BackendLoad, PoolClocks};
use redirector_ebpf::tables::path_monitor::{PathMonitorRx, PathMonitorTx};
use redirector_ebpf::tables::snat::{PortClaims, SavedSyn};
use redirector_ebpf::tables::{FlowSample, RATE_LIMITS};
use redirector_tables::error::MapsError;

use super::pinned::opened;

/// This process's mappings of pinned maps. The key is the map's id, with the mapping's length or the index of an inner
/// map. Mappings are shared because each one counts as resident memory for `top` and the OOM killer.
static MAPPINGS: Mutex<BTreeMap<(u32, usize), Weak<MmapRaw>>> = Mutex::new(BTreeMap::new());

/// The values of an array map, mapped into this process.
pub(crate) struct Mapped<V> {
    mapping: Arc<MmapRaw>,
    /// Bytes before the first value.
    offset: usize,
    pub(crate) count: usize,
    /// `Send` and `Sync` for any `V`: XDP shares the values anyway, so each access is atomic or a copy that is checked.
    values: PhantomData<fn() -> V>,
}

impl<V> Mapped<V> {
    /// The kernel aligns each value to eight bytes.
    const STRIDE: usize = size_of::<V>().next_multiple_of(8);

    /// Maps the first `count` values of a mappable array.
    pub(super) fn of(map: &MapData, count: usize, name: &'static str) -> Result<Self, MapsError> {
        let mapping = MmapOptions::new().len(count * Self::STRIDE).map_raw(map.fd().as_fd().as_raw_fd());
        let mapping = mapping.map_err(|source| MapsError::Use { name, doing: "mapped", source: Box::new(source) })?;
        Ok(Self { mapping: Arc::new(mapping), offset: 0, count, values: PhantomData })
    }

    pub(crate) fn open(directory: &FilePath, name: &'static str) -> Result<Self, MapsError> {
        let map = MapData::from_pin(directory.join(name)).map_err(opened(directory, name))?;
        let info = map.info().map_err(opened(directory, name))?;
        let count = info.max_entries() as usize;
        Self::share((info.id(), count * Self::STRIDE), count, || Self::of(&map, count, name))
    }

    /// Returns this process's mapping for a key of [`MAPPINGS`]. Calls `map` if there is none.
    pub(super) fn share(
        key: (u32, usize),
        count: usize,
        map: impl FnOnce() -> Result<Self, MapsError>,
    ) -> Result<Self, MapsError> {
        let mut mappings = MAPPINGS.lock();
        if let Some(mapping) = mappings.get(&key).and_then(Weak::upgrade) {
            return Ok(Self { mapping, offset: 0, count, values: PhantomData });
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
        Self { mapping, offset: 0, count, values: PhantomData }
    }

    /// Returns `count` values of another type, which begin `offset` bytes into the mapping.
    pub(crate) fn part<W>(&self, offset: usize, count: usize) -> Mapped<W> {
        assert!(offset + count * Mapped::<W>::STRIDE <= self.mapping.len() && offset.is_multiple_of(align_of::<W>()));
        Mapped { mapping: self.mapping.clone(), offset, count, values: PhantomData }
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
            Some(self.mapping.as_mut_ptr().wrapping_add(self.offset + index * Self::STRIDE).cast())
        } else {
            None
        }
    }
}

impl<V: Pod> Mapped<V> {
    /// Copies a value. If XDP writes it at the same time, the copy is a mix of the old and the new value.
    pub(crate) fn read(&self, index: usize) -> Option<V> {
        let pointer = self.at(index)?;
        #[cfg(feature = "interleave")]
        if interleave::is_active() {
            let mut value = std::mem::MaybeUninit::<V>::uninit();
            // SAFETY: `pointer` is within the mapping, all of `value` is written, and any bytes are a valid `Pod`.
            return Some(unsafe {
                copy_by_words(pointer, value.as_mut_ptr(), pointer);
                value.assume_init()
            });
        }
        // SAFETY: within the mapping, and any bytes are a valid `Pod`.
        let value = unsafe { pointer.read_volatile() };
        // A later check of the copy must not read older memory than the copy did.
        fence(Ordering::Acquire);
        Some(value)
    }

    /// Returns the end of a value as atomic words, for fields that both XDP and the agent write.
    pub(crate) fn tail<W: Shared>(&self, index: usize) -> Option<&W> {
        const { assert!(size_of::<W>() <= size_of::<V>() && size_of::<V>() == Self::STRIDE) };
        // SAFETY: aligned words within the mapping, which lives as long as `self`. Any bytes are a valid `Pod`.
        Some(unsafe { &*self.at(index)?.byte_add(size_of::<V>() - size_of::<W>()).cast() })
    }

    /// Replaces a value, unless `index` is too large.
    pub(crate) fn write(&self, index: usize, value: V) {
        if let Some(pointer) = self.at(index) {
            #[cfg(feature = "interleave")]
            if interleave::is_active() {
                // SAFETY: `pointer` is within the mapping.
                return unsafe { copy_by_words(&raw const value, pointer, pointer) };
            }
            // A flow's record must not become visible before its entry.
            fence(Ordering::Release);
            // SAFETY: within the mapping. Readers take copies only.
            unsafe { pointer.write_volatile(value) };
        }
    }
}

/// Copies a value with a scheduling point before each word, so that a model checker sees it half written.
/// `shared` is the end of the copy that is in the mapping.
///
/// # Safety
/// `from` and `to` must be valid for a `V`, and must not overlap.
#[cfg(feature = "interleave")]
unsafe fn copy_by_words<V>(from: *const V, to: *mut V, shared: *mut V) {
    const WORD: usize = size_of::<u64>();
    for offset in (0..size_of::<V>()).step_by(WORD) {
        interleave::scheduling_point(shared.wrapping_byte_add(offset).cast());
        let len = WORD.min(size_of::<V>() - offset);
        // SAFETY: these bytes are within both values.
        unsafe { from.cast::<u8>().add(offset).copy_to_nonoverlapping(to.cast::<u8>().add(offset), len) };
    }
}

/// Types that consist only of [`SharedU64`]s, so that several processes and the kernel can access them at once.
///
/// # Safety
/// The type must have no other fields.
pub(crate) unsafe trait Shared {}

macro_rules! impl_shared {
    ($($name:ty),*) => {$(
        // SAFETY: each type in the list below consists only of `SharedU64`s.
        unsafe impl Shared for $name {}
    )*};
}

impl_shared! {
    SharedU64, [SharedU64; 4], [SharedU64; RATE_LIMITS],
    LocalStatus, LinkTx, LinkRx, TrackedPeerCell, SuspectLatch, TimerState, PathMonitorTx, PathMonitorRx,
    Bucket, SharedLayout, SharedRecord, FlowSample, SequenceCell, FragmentSet, DeferredFlows,
    PortClaims, SavedSyn, BackendLoad, PoolClocks
}

impl<V: Shared> Mapped<V> {
    /// Returns the value at `index`.
    pub(crate) fn get(&self, index: usize) -> Option<&V> {
        if index < self.count { Some(self.shared(index)) } else { None }
    }

    /// Returns the value at `index`; the last one if `index` is too large.
    pub(crate) fn shared(&self, index: usize) -> &V {
        // SAFETY: within the mapping, which lives as long as `self`; the type consists of shared words.
        unsafe { &*self.mapping.as_ptr().add(self.offset + index.min(self.count - 1) * Self::STRIDE).cast() }
    }
}
