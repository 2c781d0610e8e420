//! Decodes the maps into entries, with names and addresses in place of ids. The catalog names a function for each map.

pub(super) mod backends;
pub(super) mod counters;
pub(super) mod flows;
pub(super) mod interfaces;
pub(super) mod limits;
pub(super) mod nodes;
pub(super) mod paths;
pub(super) mod services;

use std::collections::HashMap;
use std::hash::Hash;
use std::os::fd::AsFd as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use aya::Pod;
use aya::maps::MapData;
use redirector_base::clock::{now, timespec};
use redirector_config::Prefix;
use redirector_dataplane::bpf::batch::read_array;
use redirector_dataplane::maps::{Globals, Maps};
use redirector_dataplane::program::load;
use redirector_ebpf::atomic::SharedU64;
use redirector_ebpf::tables::LocalNode;
use rustix::event::{PollFd, PollFlags, poll};
use serde_json::Value;

use super::entry::{Entry, Field, entry};
use crate::api::view::names::Names;
use crate::api::view::{LocalMaps, Source as _, entries_of, percent};
use crate::cli::target::Target;

/// Maximum number of index ranges that a collapsed entry lists.
const RANGES_SHOWN: usize = 3;

pub(super) type Decode = fn(&Decoder) -> Result<Contents<'_>>;

/// A node's maps, and the names of the objects in them.
pub(super) struct Decoder {
    directory: PathBuf,
    scope: Scope,
    pub(super) maps: Arc<Maps>,
    pub(super) node: LocalNode,
    pub(super) names: Arc<Names>,
}

/// Which entries the caller wants. The default is all entries, none of them collapsed.
#[derive(Default)]
pub(super) struct Scope {
    /// Whether entries that differ only in their index or port become one.
    pub(super) collapses_runs: bool,
    /// Only flows with an address in each of these are decoded, since decoding a million takes seconds.
    pub(super) prefixes: Vec<Prefix>,
}

/// The entries of a map. Those of large maps are decoded while they are read.
pub(super) struct Contents<'a> {
    pub(super) entries: Box<dyn Iterator<Item = Entry> + 'a>,
    /// The number of `entries`.
    pub(super) count: usize,
    pub(super) fill: Fill,
}

/// How full a map is.
#[derive(Default)]
pub(super) struct Fill {
    /// `None`: it is not empty, but its entries cannot be counted.
    pub(super) used: Option<usize>,
    /// Room for entries, if that is not the size of the map.
    pub(super) capacity: Option<usize>,
    /// Size of the tables in a map of maps.
    pub(super) inner_bytes: usize,
}

impl<'a> Contents<'a> {
    fn new(count: usize, entries: impl Iterator<Item = Entry> + 'a) -> Self {
        Self { entries: Box::new(entries), count, fill: Fill { used: Some(count), ..Fill::default() } }
    }

    /// Returns these entries in their order.
    fn of(entries: impl IntoIterator<Item = Entry>) -> Self {
        let entries: Vec<Entry> = entries.into_iter().collect();
        Self::new(entries.len(), entries.into_iter())
    }

    /// Returns these entries in the order of their keys.
    fn sorted(entries: impl IntoIterator<Item = Entry>) -> Self {
        let mut entries: Vec<Entry> = entries.into_iter().collect();
        entries.sort_by_cached_key(Entry::key_text);
        Self::of(entries)
    }

    /// Returns the same, for a map with room for this many entries.
    fn with_capacity(mut self, capacity: usize) -> Self {
        self.fill.capacity = Some(capacity);
        self
    }
}

impl Decoder {
    pub(super) fn open(target: &Target, scope: Scope) -> Result<Self> {
        let directory = load::directory(&target.pins()?);
        let LocalMaps { maps, names, node, .. } = target.local_maps()?;
        Ok(Self { directory, scope, maps, node, names })
    }

    pub(super) fn pin(&self, name: &str) -> Result<MapData> {
        let path = self.directory.join(name);
        MapData::from_pin(&path).with_context(|| format!("cannot open {}", path.display()))
    }

    fn globals(&self) -> Result<Globals> {
        Ok(Globals::open(&self.directory)?)
    }

    /// Describes a ring buffer. Reading its records would take them from the agent or from `trace`.
    pub(super) fn ring(&self, name: &str) -> Result<Contents<'_>> {
        let ring = self.pin(name)?;
        let descriptor = ring.fd().as_fd();
        let is_empty = poll(&mut [PollFd::new(&descriptor, PollFlags::IN)], Some(&timespec(Duration::ZERO)))? == 0;
        let entry = entry!(=> has_unread_records: !is_empty, size_bytes: ring.info()?.max_entries());
        Ok(Contents { fill: Fill { used: is_empty.then_some(0), ..Fill::default() }, ..Contents::of([entry]) })
    }

    /// Returns the [used](in_use) values of an array that has its own pin. It must not be per CPU.
    fn array<V: Pod + Default + PartialEq>(&self, name: &'static str) -> Result<Vec<(u32, V)>> {
        let map = self.pin(name)?;
        let info = map.info()?;
        ensure!(info.value_size() as usize == size_of::<V>(), "map {name} is of another version of this program");
        Ok(in_use(read_array(&map, info.max_entries(), name)?))
    }

    /// Decodes the values of an array. If the scope collapses runs, all equal values become one entry, adjacent or not,
    /// and `decode` gets their indices as text, such as `0-3,7`. Otherwise it gets each single index.
    fn runs<'a, V: Copy + Eq + Hash + 'a>(
        &self,
        values: Vec<(u32, V)>,
        decode: impl Fn(Value, V) -> Entry + 'a,
    ) -> Contents<'a> {
        let total = values.len();
        if !self.scope.collapses_runs {
            return Contents::new(total, values.into_iter().map(move |(id, value)| decode(id.into(), value).at(id)));
        }
        let mut indices: HashMap<V, Vec<u32>> = HashMap::new();
        for (index, value) in values {
            indices.entry(value).or_default().push(index);
        }
        let mut runs: Vec<(V, Vec<u32>)> = indices.into_iter().collect();
        runs.sort_by_key(|(_, indices)| indices[0]);
        let entries = runs.into_iter().map(move |(value, indices)| {
            let mut entry = decode(ranges(&indices).into(), value);
            let share = percent(indices.len(), total);
            entry.value.splice(0..0, [Field::new("count", indices.len()), Field::new("share_percent", share)]);
            entry
        });
        Contents::new(entries.len(), entries)
    }
}

/// Returns the values that are not all zero, with their indices.
fn in_use<V: Default + PartialEq>(values: impl IntoIterator<Item = V>) -> Vec<(u32, V)> {
    (0..).zip(values).filter(|(_, value)| *value != V::default()).collect()
}

/// Formats the first ranges of ascending indices: `0-3,7,9,…`.
fn ranges(indices: &[u32]) -> String {
    let mut ranges = indices.chunk_by(|index, next| index + 1 == *next).map(|run| match run {
        [first, .., last] => format!("{first}-{last}"),
        _ => run[0].to_string(),
    });
    let shown = ranges.by_ref().take(RANGES_SHOWN).collect::<Vec<_>>().join(",");
    if ranges.next().is_some() { shown + ",…" } else { shown }
}

/// Returns the microseconds since a monotonic time. `None` if it is 0, which means never.
pub(super) fn age_us(time: &SharedU64) -> Option<u64> {
    nonzero(time.load()).map(|time| now().saturating_sub(time) / 1000)
}

/// Returns a value unless it is 0, which means none in the maps.
fn nonzero<T: Default + PartialEq>(value: T) -> Option<T> {
    (value != T::default()).then_some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_ranges_are_named() {
        assert_eq!(ranges(&(0..16_384).collect::<Vec<_>>()), "0-16383");
        assert_eq!(ranges(&[0, 1, 2, 7, 9]), "0-2,7,9");
        assert_eq!(ranges(&[0, 2, 4, 6]), "0,2,4,…");
    }
}
