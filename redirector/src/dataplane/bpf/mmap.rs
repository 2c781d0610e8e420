//! Array maps mapped into this process, and private memory with the same layout.

use std::io;
use std::marker::PhantomData;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::path::Path as FilePath;
use std::ptr::NonNull;

use aya::maps::MapData;
use redirector_ebpf::atomic::SharedU64;
use redirector_ebpf::tables::PathTcpStats;
use redirector_ebpf::tables::liveness::{LinkRx, LinkTx, LocalStatus, SuspectLatch, TimerState, TrackedPeerCell};
use redirector_ebpf::tables::path_monitor::{PathMonitorRx, PathMonitorTx};

use super::pinned::MapsError;

/// A memory mapping; dropping this unmaps it.
pub(super) struct Mapping {
    address: NonNull<u8>,
    bytes: usize,
}

// SAFETY: the memory is shared with the kernel anyway; each access has its own SAFETY comment.
unsafe impl Send for Mapping {}
// SAFETY: as above.
unsafe impl Sync for Mapping {}

impl Mapping {
    /// Maps the first bytes of a mappable array.
    pub(crate) fn of(map: &MapData, bytes: usize) -> io::Result<Self> {
        Self::new(bytes, libc::MAP_SHARED, map.fd().as_fd().as_raw_fd())
    }

    fn new(bytes: usize, flags: i32, file: i32) -> io::Result<Self> {
        let bytes = bytes.next_multiple_of(4096).max(4096);
        // SAFETY: a new mapping, at an address that the kernel chooses. `drop` unmaps it.
        let address =
            unsafe { libc::mmap(std::ptr::null_mut(), bytes, libc::PROT_READ | libc::PROT_WRITE, flags, file, 0) };
        match NonNull::new(address.cast()) {
            Some(place) if address != libc::MAP_FAILED => Ok(Self { address: place, bytes }),
            _ => Err(io::Error::last_os_error()),
        }
    }

    /// Returns the start address.
    pub(crate) fn start(&self) -> *mut u8 {
        self.address.as_ptr()
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: the mapping that `new` made.
        unsafe { libc::munmap(self.address.as_ptr().cast(), self.bytes) };
    }
}

/// The values of an array map, mapped into this process.
pub(crate) struct Mapped<V> {
    mapping: Mapping,
    pub(crate) count: usize,
    values: PhantomData<V>,
}

// SAFETY: the memory is shared with the kernel anyway. All access is by atomic words, or by copies that are checked.
unsafe impl<V> Send for Mapped<V> {}
// SAFETY: as above.
unsafe impl<V> Sync for Mapped<V> {}

impl<V> Mapped<V> {
    pub(crate) fn open(directory: &FilePath, name: &'static str) -> Result<Self, MapsError> {
        let open = |source| MapsError::Open { directory: directory.to_owned(), name, source };
        let map = MapData::from_pin(directory.join(name)).map_err(open)?;
        let count = map.info().map_err(open)?.max_entries() as usize;
        // The kernel rounds value sizes up to eight bytes; all of ours are multiples of eight.
        const { assert!(size_of::<V>().is_multiple_of(8)) };
        let mapping = Mapping::of(&map, count * size_of::<V>());
        let mapping = mapping.map_err(|source| MapsError::System { name, doing: "mapped", source })?;
        Ok(Self { mapping, count, values: PhantomData })
    }

    /// Creates `count` zeroed values in private memory.
    pub(crate) fn in_memory(count: usize) -> Self {
        let mapping = Mapping::new(count * size_of::<V>(), libc::MAP_PRIVATE | libc::MAP_ANONYMOUS, -1);
        let mapping = mapping.unwrap_or_else(|error| panic!("out of memory: {error}"));
        Self { mapping, count, values: PhantomData }
    }

    /// Opens a map that must have at least `count` values.
    pub(crate) fn of_size(directory: &FilePath, name: &'static str, count: usize) -> Result<Self, MapsError> {
        let mapped = Self::open(directory, name)?;
        if mapped.count < count {
            return Err(MapsError::Full { what: name, needed: count, size: mapped.count });
        }
        Ok(mapped)
    }

    fn first(&self) -> *mut V {
        self.mapping.start().cast()
    }

    pub(crate) fn at(&self, index: usize) -> Option<*mut V> {
        // SAFETY: below the count, so within the mapping.
        (index < self.count).then(|| unsafe { self.first().add(index) })
    }
}

/// Types that consist only of [`SharedU64`]s, so that several processes and the kernel can access them at once.
///
/// # Safety
/// The type must have no other fields.
pub(crate) unsafe trait Shared {}

// SAFETY: words.
unsafe impl Shared for LocalStatus {}
// SAFETY: words.
unsafe impl Shared for LinkTx {}
// SAFETY: words.
unsafe impl Shared for LinkRx {}
// SAFETY: words.
unsafe impl Shared for TrackedPeerCell {}
// SAFETY: words.
unsafe impl Shared for SuspectLatch {}
// SAFETY: words.
unsafe impl Shared for TimerState {}
// SAFETY: words.
unsafe impl Shared for [SharedU64; 4] {}
// SAFETY: a word.
unsafe impl Shared for SharedU64 {}
// SAFETY: words.
unsafe impl Shared for PathMonitorTx {}
// SAFETY: words.
unsafe impl Shared for PathMonitorRx {}
// SAFETY: words.
unsafe impl Shared for [PathTcpStats; 4] {}

impl<V: Shared> Mapped<V> {
    /// Returns the value at `index`; the last one if `index` is too large.
    pub(crate) fn shared(&self, index: usize) -> &V {
        // SAFETY: within the mapping, which lives as long as `self`; the type consists of shared words.
        unsafe { &*self.first().add(index.min(self.count - 1)) }
    }
}
