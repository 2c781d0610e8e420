//! Creates maps of maps, which aya, the BPF library, cannot do for Linux 6.1.
//!
//! The library attaches type information (BTF) to the template of the inner maps, but not to inner maps created later.
//! Linux 6.1 requires both to match ("Invalid argument"). So this module creates each map of maps with a template
//! without BTF, and pins it. The library then uses the pinned map.

use std::ffi::c_long;
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};
use std::path::Path;

use aya::maps::{MapData, MapError};
use aya_obj::generated::bpf_map_type::BPF_MAP_TYPE_ARRAY_OF_MAPS;
use redirector_base::bpf::bpf_fd;

use crate::program::error::LoadError;

/// The start of the kernel's `union bpf_attr` for creating a map; the rest is zero.
#[repr(C)]
#[derive(Default)]
struct Attr {
    map_type: u32,
    key_size: u32,
    value_size: u32,
    max_entries: u32,
    map_flags: u32,
    inner_map_fd: u32,
    numa_node: u32,
    map_name: [u8; 16],
}

/// Creates and pins the object's maps of maps that are not pinned in `directory` yet. `size` returns the configured
/// number of entries of a map, if it has one.
pub(crate) fn create(object: &[u8], directory: &Path, size: impl Fn(&str) -> Option<u32>) -> Result<(), LoadError> {
    let object = aya_obj::Object::parse(object).map_err(aya::EbpfError::from)?;
    for (name, outer) in &object.maps {
        let path = directory.join(name);
        let Some(inner) = outer.inner().filter(|_| !path.exists()) else { continue };
        let kind = inner.map_type();
        let key = inner.key_size();
        let value = inner.value_size();
        let template = aya_obj::Map::new_from_params(kind, key, value, inner.max_entries(), inner.map_flags());
        let error = |source| LoadError::Pinned { path: path.clone(), source };
        let template = MapData::create(template, name, None).map_err(error)?;
        let entries = size(name).unwrap_or(outer.max_entries());
        let map = array_of_maps(name, entries, &template).and_then(MapData::from_fd).map_err(error)?;
        map.pin(&path).map_err(|source| error(MapError::PinError { name: Some(name.clone()), error: source }))?;
    }
    Ok(())
}

fn array_of_maps(name: &str, entries: u32, template: &MapData) -> Result<OwnedFd, MapError> {
    const BPF_MAP_CREATE: c_long = 0;
    let mut attr = Attr {
        map_type: BPF_MAP_TYPE_ARRAY_OF_MAPS as u32,
        key_size: 4,
        value_size: 4,
        max_entries: entries,
        inner_map_fd: template.fd().as_fd().as_raw_fd() as u32,
        ..Attr::default()
    };
    // The name must end with a zero byte.
    for (byte, letter) in attr.map_name[..15].iter_mut().zip(name.bytes()) {
        *byte = letter;
    }
    // SAFETY: the attribute points to nothing, and the command returns a file descriptor.
    unsafe { bpf_fd(BPF_MAP_CREATE, &mut attr) }
        .map_err(|io_error| MapError::CreateError { name: name.to_owned(), io_error })
}
