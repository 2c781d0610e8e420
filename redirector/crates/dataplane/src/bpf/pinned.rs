//! Opens pinned maps. Errors name the map.

use std::error::Error;
use std::path::Path as FilePath;

use aya::maps::{Array, HashMap, Map, MapData, MapError};
use aya_obj::generated::bpf_map_type::BPF_MAP_TYPE_HASH;
use redirector_tables::error::MapsError;

/// Opens a pinned map as a typed one. `wrap` is the variant of [`Map`] for its type, such as `Map::Array`.
pub fn open<T>(directory: &FilePath, name: &'static str, wrap: fn(MapData) -> Map) -> Result<T, MapsError>
where
    T: TryFrom<Map, Error = MapError>,
{
    T::try_from(wrap(open_data(directory, name)?)).map_err(opened(directory, name))
}

/// Opens a pinned map without a type.
pub(crate) fn open_data(directory: &FilePath, name: &'static str) -> Result<MapData, MapsError> {
    MapData::from_pin(directory.join(name)).map_err(|source| {
        // Every data plane has this map. If only another one is missing, a different build has loaded it.
        match directory.join("PROGRAMS").try_exists() {
            Ok(false) => MapsError::NotLoaded { directory: directory.to_owned() },
            _ => opened(directory, name)(source),
        }
    })
}

/// Opens a pinned array.
pub fn open_array<V: aya::Pod>(directory: &FilePath, name: &'static str) -> Result<Array<MapData, V>, MapsError> {
    open(directory, name, Map::Array)
}

/// Opens a pinned hash map that only the agent uses. Creates and pins it if it is missing.
pub(crate) fn open_or_create_hash<K: aya::Pod, V: aya::Pod>(
    directory: &FilePath,
    name: &str,
    entries: u32,
    flags: u32,
) -> Result<HashMap<MapData, K, V>, MapError> {
    let path = directory.join(name);
    if path.exists() {
        return HashMap::try_from(Map::HashMap(MapData::from_pin(&path)?));
    }
    let key = size_of::<K>() as u32;
    let value = size_of::<V>() as u32;
    let shape = aya_obj::Map::new_from_params(BPF_MAP_TYPE_HASH as u32, key, value, entries, flags);
    let map = MapData::create(shape, name, None)?;
    map.pin(&path).map_err(|error| MapError::PinError { name: Some(name.to_owned()), error })?;
    HashMap::try_from(Map::HashMap(map))
}

/// Returns a function for `map_err` that adds the map's name and directory to a failure to open it.
pub(super) fn opened(directory: &FilePath, name: &'static str) -> impl Fn(MapError) -> MapsError {
    move |source| MapsError::Open { directory: directory.to_owned(), name, source: Box::new(source) }
}

/// Returns a function for `map_err` that adds the map's name to a failed read.
pub fn read<E: Error + Send + Sync + 'static>(name: &'static str) -> impl Fn(E) -> MapsError {
    move |source| MapsError::Use { name, doing: "read", source: Box::new(source) }
}

/// Returns a function for `map_err` that adds the map's name to a failed write.
pub fn written<E: Error + Send + Sync + 'static>(name: &'static str) -> impl Fn(E) -> MapsError {
    move |source| MapsError::Use { name, doing: "written", source: Box::new(source) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_data_plane_is_reported_without_the_system_call() {
        let error = open_data(FilePath::new("/no/such/pins"), "NAMES").unwrap_err();
        let printed = format!("{:#}", anyhow::Error::new(error));
        assert!(printed.starts_with("no data plane is loaded") && printed.ends_with("`redirector load`"), "{printed}");
    }

    #[test]
    fn error_prints_its_cause_once() {
        let syscall_error = || {
            MapError::SyscallError(aya::sys::SyscallError {
                call: "bpf_map_update_elem",
                io_error: std::io::Error::from_raw_os_error(libc::E2BIG),
            })
        };
        let open = MapsError::Open { directory: "/pins".into(), name: "NAMES", source: syscall_error().into() };
        let system = read("NAMES")(std::io::Error::from(std::io::ErrorKind::NotFound));
        for (error, cause) in
            [(open, "os error 7"), (written("NAMES")(syscall_error()), "os error 7"), (system, "not found")]
        {
            let printed = format!("{:#}", anyhow::Error::new(error));
            assert_eq!(printed.matches(cause).count(), 1, "{printed}");
            assert_eq!(printed.matches("bpf_map_update_elem").count(), usize::from(cause == "os error 7"), "{printed}");
        }
    }
}
