//! Maps the inner arrays of a BPF map of maps into this process. Flow and port tables grow by adding such arrays.

use std::ops::Range;
use std::path::Path;
use std::sync::OnceLock;

use aya::maps::{ArrayOfMaps, Map, MapData, MapError};
use redirector_tables::error::MapsError;

use super::batch::{self, BPF_F_MMAPABLE};
use super::mmap::Mapped;
use super::pinned::{open, open_data, read};

/// A typed view of one inner array.
pub(crate) trait InnerArray {
    /// The type and the number of its values.
    type Value;
    const LENGTH: usize;

    fn new(values: Mapped<Self::Value>) -> Self;
}

/// The arrays of one map of maps. Those that another thread or process has created are mapped at their first use.
pub(crate) struct InnerArrays<A> {
    arrays: Box<[OnceLock<Box<A>>]>,
    /// `None` for private memory.
    outer: Option<Outer>,
}

struct Outer {
    name: &'static str,
    id: u32,
    map: ArrayOfMaps<MapData>,
    /// The same map, for adding many arrays in one call.
    data: MapData,
}

impl<A: InnerArray> InnerArrays<A> {
    /// Opens the map of maps that is pinned in `directory`.
    pub(crate) fn open(directory: &Path, name: &'static str) -> Result<Self, MapsError> {
        let data = open_data(directory, name)?;
        let info = data.info().map_err(read(name))?;
        let outer = Outer { name, id: info.id(), map: open(directory, name, Map::ArrayOfMaps)?, data };
        Ok(Self { outer: Some(outer), ..Self::in_memory(info.max_entries() as usize) })
    }

    /// Creates an outer array of this length in private memory.
    pub(crate) fn in_memory(length: usize) -> Self {
        Self { arrays: (0..length).map(|_| OnceLock::new()).collect(), outer: None }
    }

    /// Returns an array. `None` if it does not exist, or cannot be mapped.
    #[inline]
    pub(crate) fn get(&self, index: usize) -> Option<&A> {
        match self.arrays.get(index)?.get() {
            Some(array) => Some(array),
            None if self.outer.is_some() => self.map(index).ok(),
            None => None,
        }
    }

    /// Maps an array that exists.
    pub(crate) fn map(&self, index: usize) -> Result<&A, MapsError> {
        let values = match &self.outer {
            Some(outer) => Mapped::share((outer.id, index), A::LENGTH, || {
                let array = outer.map.get(&(index as u32), 0).map_err(read(outer.name))?;
                Mapped::of(&array, A::LENGTH, outer.name)
            })?,
            None => Mapped::in_memory(A::LENGTH),
        };
        Ok(self.arrays[index].get_or_init(|| Box::new(A::new(values))))
    }

    /// Creates and maps the missing arrays at these indexes. Only one thread may call this at a time.
    pub(crate) fn create(&self, mut indexes: Range<usize>) -> Result<(), MapsError> {
        if let Some(Outer { name, map, data, .. }) = &self.outer {
            let mut new = Vec::new();
            for index in indexes.start as u32..indexes.end as u32 {
                if matches!(map.get(&index, 0), Err::<MapData, _>(MapError::KeyNotFound)) {
                    new.push((index, batch::zeroed_array::<A::Value>(A::LENGTH, name, BPF_F_MMAPABLE)?));
                }
            }
            // The update waits for an RCU grace period, even if it adds nothing.
            if !new.is_empty() {
                batch::replace_arrays(data, &new, name)?;
            }
        }
        indexes.try_for_each(|index| self.map(index).map(drop))
    }
}
