//! Reads and writes whole maps. aya needs one system call per element: 16,384 calls for a slot table. Here, arrays that
//! are replaced as a whole are copied through `mmap`. Other maps use the kernel's batch operations.

use std::ops::Range;
use std::os::fd::{AsFd as _, AsRawFd as _};

use aya::Pod;
use aya::maps::{MapData, MapError};
use aya_obj::generated::bpf_map_type::BPF_MAP_TYPE_ARRAY;
use redirector_base::bpf::bpf;
use redirector_tables::error::MapsError;

use super::mmap::Mapped;
use super::pinned::{read, written};

const BPF_MAP_LOOKUP_BATCH: libc::c_long = 24;
const BPF_MAP_UPDATE_BATCH: libc::c_long = 26;
const BPF_F_MMAPABLE: u32 = 1 << 10;

/// The kernel's `union bpf_attr` for batches.
#[repr(C)]
#[derive(Default)]
struct Attr {
    in_batch: u64,
    out_batch: u64,
    keys: u64,
    values: u64,
    count: u32,
    map_fd: u32,
    elem_flags: u64,
    flags: u64,
}

fn call(command: libc::c_long, attr: &mut Attr) -> std::io::Result<()> {
    // SAFETY: the callers' pointers in the attribute outlive the call, and their buffers have room for `count` entries.
    unsafe { bpf(command, attr) }.map(drop)
}

/// Maps the first `count` values of an array. `None` if the array is not mappable.
fn mapped<V>(map: &MapData, count: usize, name: &'static str) -> Result<Option<Mapped<V>>, MapsError> {
    let info = map.info().map_err(|source| MapsError::Use { name, doing: "mapped", source: Box::new(source) })?;
    if info.map_flags() & BPF_F_MMAPABLE == 0 {
        return Ok(None);
    }
    if info.value_size() as usize != size_of::<V>() || (info.max_entries() as usize) < count {
        let source = std::io::Error::new(std::io::ErrorKind::InvalidData, "the map has another size");
        return Err(MapsError::Use { name, doing: "mapped", source: Box::new(source) });
    }
    Mapped::of(map, count, name).map(Some)
}

/// Reads the first `count` values of an array.
pub fn read_array<V: Pod>(map: &MapData, count: u32, name: &'static str) -> Result<Vec<V>, MapsError> {
    if let Some(array) = mapped(map, count as usize, name)? {
        // The copy cannot be torn: a table in use is replaced, never written.
        let mut values = Vec::with_capacity(array.count);
        while let Some(value) = array.read(values.len()) {
            values.push(value);
        }
        return Ok(values);
    }
    // Zeros are a valid `V`, so values that the kernel does not fill are valid too.
    let mut values: Vec<V> = std::iter::repeat_with(zeroed).take(count as usize).collect();
    // SAFETY: the vector holds `count` values of the map's value size.
    let done = unsafe { look_up(map, 0..count, values.as_mut_ptr().cast(), size_of::<V>()) };
    values.truncate(done.map_err(read(name))? as usize);
    Ok(values)
}

/// Reads these values of an array. Returns how many the kernel delivered.
///
/// # Safety
/// `values` must have room for all of them, with `size` bytes each: the kernel writes that much.
unsafe fn look_up(map: &MapData, range: Range<u32>, values: *mut u8, size: usize) -> std::io::Result<u32> {
    let count = range.len() as u32;
    let mut keys = vec![0u32; range.len()];
    // The kernel continues after this index.
    let mut position = range.start.wrapping_sub(1);
    let mut done = 0u32;
    while done < count {
        let mut attr = Attr {
            in_batch: if range.start + done == 0 { 0 } else { &raw const position as u64 },
            out_batch: &raw mut position as u64,
            keys: keys[done as usize..].as_mut_ptr() as u64,
            values: values as u64 + u64::from(done) * size as u64,
            count: count - done,
            map_fd: map.fd().as_fd().as_raw_fd() as u32,
            ..Attr::default()
        };
        match call(BPF_MAP_LOOKUP_BATCH, &mut attr) {
            Ok(()) => {}
            // The end of the map.
            Err(e) if e.raw_os_error() == Some(libc::ENOENT) => {
                done += attr.count;
                break;
            }
            Err(error) => return Err(error),
        }
        if attr.count == 0 {
            break;
        }
        done += attr.count;
    }
    Ok(done)
}

/// Reads all entries of a hash map. One system call returns hundreds.
pub(crate) fn read_hash<K: Pod, V: Pod>(map: &MapData, name: &'static str) -> Result<Vec<(K, V)>, MapsError> {
    let mut entries = Vec::new();
    let mut position = None;
    // The kernel returns whole hash buckets, so one bucket must fit.
    let mut capacity = 1 << 9;
    loop {
        // Zeros are a valid `K` and `V`, so entries that the kernel does not fill are valid too.
        let mut keys: Vec<K> = std::iter::repeat_with(zeroed).take(capacity).collect();
        let mut values: Vec<V> = std::iter::repeat_with(zeroed).take(capacity).collect();
        let mut next = 0u32;
        let mut attr = Attr {
            in_batch: position.as_ref().map_or(0, |position: &u32| std::ptr::from_ref(position) as u64),
            out_batch: &raw mut next as u64,
            keys: keys.as_mut_ptr() as u64,
            values: values.as_mut_ptr() as u64,
            count: capacity as u32,
            map_fd: map.fd().as_fd().as_raw_fd() as u32,
            ..Attr::default()
        };
        let is_last = match call(BPF_MAP_LOOKUP_BATCH, &mut attr) {
            Ok(()) => false,
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => true,
            Err(error) if error.raw_os_error() == Some(libc::ENOSPC) => {
                capacity *= 2;
                continue;
            }
            Err(source) => return Err(read(name)(source)),
        };
        entries.extend(keys.into_iter().zip(values).take(attr.count as usize));
        if is_last {
            return Ok(entries);
        }
        position = Some(next);
    }
}

fn zeroed<V: Pod>() -> V {
    // SAFETY: any bytes are a valid `Pod`.
    unsafe { std::mem::zeroed() }
}

/// Creates a mappable array with these values, for use in a map of maps.
pub fn new_array<V: Pod>(values: &[V], name: &'static str) -> Result<MapData, MapsError> {
    const BPF_F_INNER_MAP: u32 = 1 << 12;
    let map = zeroed_array::<V>(values.len(), name, BPF_F_INNER_MAP).map_err(written(name))?;
    write_array(&map, values, name)?;
    Ok(map)
}

/// Creates a mappable array of zeros.
pub(crate) fn zeroed_array<V>(count: usize, name: &'static str, flags: u32) -> Result<MapData, MapError> {
    let key = size_of::<u32>() as u32;
    let value = size_of::<V>() as u32;
    let shape =
        aya_obj::Map::new_from_params(BPF_MAP_TYPE_ARRAY as u32, key, value, count as u32, flags | BPF_F_MMAPABLE);
    MapData::create(shape, name, None)
}

/// Writes `values` to the start of an array.
pub fn write_array<V: Pod>(map: &MapData, values: &[V], name: &'static str) -> Result<(), MapsError> {
    if let Some(array) = mapped(map, values.len(), name)? {
        for (index, value) in values.iter().enumerate() {
            array.write(index, *value);
        }
        return Ok(());
    }
    let keys: Vec<u32> = (0..values.len() as u32).collect();
    update(map, &keys, values, name)
}

/// Replaces arrays in a map of maps with one call. Each replacement waits until no packet uses the old array. From
/// Linux 6.8 on, one call waits only once for all.
pub(crate) fn replace_arrays(outer: &MapData, arrays: &[(u32, MapData)], name: &'static str) -> Result<(), MapsError> {
    let keys: Vec<u32> = arrays.iter().map(|(key, _)| *key).collect();
    let arrays: Vec<u32> = arrays.iter().map(|(_, array)| array.fd().as_fd().as_raw_fd() as u32).collect();
    update(outer, &keys, &arrays, name)
}

fn update<V: Pod>(map: &MapData, keys: &[u32], values: &[V], name: &'static str) -> Result<(), MapsError> {
    let mut attr = Attr {
        keys: keys.as_ptr() as u64,
        values: values.as_ptr() as u64,
        count: keys.len() as u32,
        map_fd: map.fd().as_fd().as_raw_fd() as u32,
        ..Attr::default()
    };
    call(BPF_MAP_UPDATE_BATCH, &mut attr).map_err(written(name))
}
