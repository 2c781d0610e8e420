//! Low-level access to BPF maps: pins, `mmap`, and the `bpf(2)` calls that aya lacks.

pub mod batch;
pub(crate) mod map_in_map;
pub(crate) mod mmap;
pub mod pin_lock;
pub(crate) mod pinned;
pub mod ring;

/// Reads a value that the data plane has written. `None` if the bytes are too few.
pub fn read_pod<T: aya::Pod>(bytes: &[u8]) -> Option<T> {
    // SAFETY: the slice is as long as a `T`, and any bytes are a valid `Pod`.
    bytes.get(..size_of::<T>()).map(|bytes| unsafe { bytes.as_ptr().cast::<T>().read_unaligned() })
}
