//! Arrays in a map of maps that are created when they are needed, and never replaced.

use std::ops::Range;
use std::path::Path;
use std::sync::OnceLock;

use aya::maps::{ArrayOfMaps, Map, MapData, MapError};
use redirector_tables::error::MapsError;

use super::batch::{self, BPF_F_MMAPABLE};
use super::mmap::Mapped;
use super::pinned::{open, open_data, read};

/// The view of one such array.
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

    /// Creates room for so many arrays in private memory.
    pub(crate) fn in_memory(places: usize) -> Self {
        Self { arrays: (0..places).map(|_| OnceLock::new()).collect(), outer: None }
    }

    /// Returns an array. `None` if it does not exist, or cannot be mapped.
    #[inline]
    pub(crate) fn get(&self, place: usize) -> Option<&A> {
        match self.arrays.get(place)?.get() {
            Some(array) => Some(array),
            None if self.outer.is_some() => self.map(place).ok(),
            None => None,
        }
    }

    /// Maps an array that exists.
    pub(crate) fn map(&self, place: usize) -> Result<&A, MapsError> {
        let values = match &self.outer {
            Some(outer) => Mapped::share((outer.id, place), A::LENGTH, || {
                let array = outer.map.get(&(place as u32), 0).map_err(read(outer.name))?;
                Mapped::of(&array, A::LENGTH, outer.name)
            })?,
            None => Mapped::in_memory(A::LENGTH),
        };
        Ok(self.arrays[place].get_or_init(|| Box::new(A::new(values))))
    }

    /// Creates and maps the missing arrays at these places. Two threads must not do so at once.
    pub(crate) fn create(&self, mut places: Range<usize>) -> Result<(), MapsError> {
        if let Some(Outer { name, map, data, .. }) = &self.outer {
            let mut new = Vec::new();
            for place in places.start as u32..places.end as u32 {
                if matches!(map.get(&place, 0), Err::<MapData, _>(MapError::KeyNotFound)) {
                    new.push((place, batch::zeroed_array::<A::Value>(A::LENGTH, name, BPF_F_MMAPABLE)?));
                }
            }
            // The call waits for all CPUs, even if it adds nothing.
            if !new.is_empty() {
                batch::replace_arrays(data, &new, name)?;
            }
        }
        places.try_for_each(|place| self.map(place).map(drop))
    }
}
