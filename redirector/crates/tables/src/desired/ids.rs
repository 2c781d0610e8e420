//! Ids of named objects. Flow entries hold backend ids, so a name must keep its id while the maps live, across restarts
//! and configuration changes. The registry is therefore read from the maps and written back to them.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use foldhash::fast::RandomState;
use redirector_config::Renames;
use redirector_ebpf::tables::cpu_block::{BACKENDS_PER_CPU, SERVICES_PER_CPU};
use redirector_ebpf::tables::names::{NameKey, kind};
use redirector_ebpf::tables::{Backend, Path};

/// Names and ids, by kind. Copies share their tables until one of them changes: most changes of a configuration need no
/// new id.
#[derive(Clone, Debug, Default)]
pub struct Registry {
    /// By kind and id.
    names: Arc<BTreeMap<(u32, u32), String>>,
    ids: Arc<HashMap<u32, HashMap<String, u32, RandomState>>>,
    /// Names that were added after the registry was read from the maps.
    new: BTreeSet<(u32, u32)>,
    /// How often names were added or removed.
    changes: u64,
    /// Current map entries of backends, by id.
    pub backends: Arc<HashMap<u16, Backend>>,
    /// Current map entries of paths, by id.
    pub paths: Arc<HashMap<u16, Path>>,
    /// The sizes of the loaded maps, by the kind of their index. Maps outlive a change of `[map_sizes]`, and an upgrade.
    pub loaded_sizes: BTreeMap<u32, u32>,
}

/// All ids of a kind are in use.
#[derive(Debug, thiserror::Error)]
#[error("no room for {} `{name}`: the maps hold {size}. {}", word(*kind), remedy(*kind))]
pub struct IdsExhausted {
    pub kind: u32,
    /// The name that needs an id.
    pub name: String,
    /// The number of ids.
    pub size: u32,
}

/// Returns how to make room for more objects of a kind.
fn remedy(kind: u32) -> String {
    let key = match kind {
        kind::INTERFACE => return "Remove an [[interface]], or use VLANs on fewer NICs".to_owned(),
        kind::VIP => "vips",
        kind::SERVICE => "services",
        kind::POOL => "pools",
        _ => "backends",
    };
    format!(
        "Removed ones count while they are in use, so make a large change in steps. Or raise `{key}` in [map_sizes], \
         stop the agent, and run `redirector unload`"
    )
}

impl Registry {
    /// Creates a registry of these names.
    pub fn new(names: impl IntoIterator<Item = (NameKey, String)>) -> Self {
        let names: BTreeMap<_, _> = names.into_iter().map(|(key, name)| ((key.kind, key.id), name)).collect();
        let mut ids: HashMap<u32, HashMap<String, u32, RandomState>> = HashMap::new();
        for (&(kind, id), name) in &names {
            ids.entry(kind).or_default().insert(name.clone(), id);
        }
        Self { names: Arc::new(names), ids: Arc::new(ids), ..Self::default() }
    }

    /// Sets the name of an id.
    pub fn insert(&mut self, key: NameKey, name: String) {
        self.changes += 1;
        self.new.insert((key.kind, key.id));
        self.prefer(key.kind, &name, key.id);
        Arc::make_mut(&mut self.names).insert((key.kind, key.id), name);
    }

    /// Returns the name of an id.
    pub fn name(&self, kind: u32, id: u32) -> Option<&str> {
        self.names.get(&(kind, id)).map(String::as_str)
    }

    /// Returns the id of a name.
    pub fn id(&self, kind: u32, name: &str) -> Option<u32> {
        self.ids.get(&kind)?.get(name).copied()
    }

    /// Returns the address of a next hop, and the name of its interface.
    pub fn next_hop(&self, id: u32) -> Option<(IpAddr, &str)> {
        let (address, interface) = self.name(kind::NEIGHBOUR, id)?.split_once('%')?;
        Some((address.parse().ok()?, interface))
    }

    /// Returns the preferred path of a backend, also of one that the configuration no longer has.
    pub fn first_path(&self, backend: u16) -> Option<&Path> {
        self.paths.get(&self.backends.get(&backend)?.paths[0])
    }

    /// Returns whether a name has several ids. A changed path has two until no packet uses the old one.
    pub fn has_repeated_names(&self, kind: u32) -> bool {
        let names = self.names.range((kind, 0)..=(kind, u32::MAX)).count();
        names != self.ids.get(&kind).map_or(0, HashMap::len)
    }

    /// Makes each path name that has several ids resolve to the id that its backend uses.
    pub fn prefer_used_paths(&mut self) {
        for (id, backend) in self.backends.clone().iter() {
            let Some(name) = self.name(kind::BACKEND, u32::from(*id)).map(str::to_owned) else { continue };
            for (rank, &path) in backend.paths.iter().enumerate().filter(|(_, path)| **path != 0) {
                self.prefer(kind::PATH, &format!("{name}/{}", rank + 1), u32::from(path));
            }
        }
    }

    /// Makes a name resolve to this id.
    fn prefer(&mut self, kind: u32, name: &str, id: u32) {
        if self.id(kind, name) != Some(id) {
            Arc::make_mut(&mut self.ids).entry(kind).or_default().insert(name.to_owned(), id);
        }
    }

    pub fn names(&self) -> impl Iterator<Item = (NameKey, &str)> {
        self.names.iter().map(|(&(kind, id), name)| (NameKey { kind, id }, name.as_str()))
    }

    /// Returns the names that may be missing in the maps.
    pub fn new_names(&self) -> impl Iterator<Item = (NameKey, &str)> {
        self.new.iter().filter_map(|&(kind, id)| Some((NameKey { kind, id }, self.name(kind, id)?)))
    }

    /// Returns how often names were added or removed. Two copies with the same number are equal.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// Records that the maps have all names.
    pub(crate) fn mark_written(&mut self) {
        self.new.clear();
    }

    /// Returns the ids and names of a kind, sorted by id.
    pub fn of(&self, kind: u32) -> Vec<(u32, &str)> {
        self.names.range((kind, 0)..=(kind, u32::MAX)).map(|(&(_, id), name)| (id, name.as_str())).collect()
    }

    /// Returns the id of a name. Assigns a new one from 1 to `size - 1` if it has none.
    pub(crate) fn assign(&mut self, kind: u32, name: &str, size: u32) -> Result<u32, IdsExhausted> {
        match self.id(kind, name) {
            Some(id) => Ok(id),
            None => self.assign_new(kind, name, size),
        }
    }

    /// Returns the id of a path. Path entries are immutable: a changed path gets a new id under the same name.
    pub(crate) fn assign_path(&mut self, name: &str, path: &Path, size: u32) -> Result<u16, IdsExhausted> {
        if let Some(id) = self.id(kind::PATH, name)
            && self.paths.get(&(id as u16)) == Some(path)
        {
            return Ok(id as u16);
        }
        let id = self.assign_new(kind::PATH, name, size)? as u16;
        Arc::make_mut(&mut self.paths).insert(id, *path);
        Ok(id)
    }

    /// Returns an id that was not used recently: the one after the greatest, or else the lowest free one. Ids go beyond
    /// those that each CPU counts for itself only when all of these are in use.
    fn assign_new(&mut self, kind: u32, name: &str, size: u32) -> Result<u32, IdsExhausted> {
        let size = self.loaded_sizes.get(&kind).map_or(size, |loaded| size.min(*loaded));
        let used = |id: &u32| self.names.contains_key(&(kind, *id));
        let greatest = self.names.range((kind, 0)..=(kind, u32::MAX)).next_back().map_or(0, |(&(_, id), _)| id);
        let preferred = match kind {
            kind::SERVICE => size.min(SERVICES_PER_CPU as u32),
            kind::BACKEND => size.min(BACKENDS_PER_CPU as u32),
            _ => size,
        };
        let is_dense = || self.names.range((kind, 0)..(kind, preferred)).count() + 1 >= preferred as usize;
        let id = match greatest + 1 {
            next if next < size && (next != preferred || is_dense()) => next,
            _ => (1..size).find(|id| !used(id)).ok_or_else(|| IdsExhausted {
                kind,
                name: name.to_owned(),
                size: size.saturating_sub(1),
            })?,
        };
        self.insert(NameKey { kind, id }, name.to_owned());
        Ok(id)
    }

    /// Gives services and pools their new names, with the backends and paths of the pools. All ids stay.
    pub(crate) fn rename(&mut self, renames: &Renames) {
        if renames.is_empty() {
            return;
        }
        for (&(kind, id), old) in self.names.clone().iter() {
            let new = match (kind, old.split_once('/')) {
                (kind::SERVICE, _) => renames.services.get(old).cloned(),
                (kind::POOL, _) => renames.pools.get(old).cloned(),
                (kind::BACKEND | kind::PATH, Some((pool, rest))) => {
                    renames.pools.get(pool).map(|new| format!("{new}/{rest}"))
                }
                _ => None,
            };
            if let Some(new) = new {
                self.release(kind, id);
                self.insert(NameKey { kind, id }, new);
            }
        }
        self.prefer_used_paths();
    }

    /// Frees an id for reuse. No map entry or flow may refer to it any more.
    pub fn release(&mut self, kind: u32, id: u32) {
        self.changes += 1;
        if let Some(name) = Arc::make_mut(&mut self.names).remove(&(kind, id))
            && self.id(kind, &name) == Some(id)
        {
            Arc::make_mut(&mut self.ids).entry(kind).or_default().remove(&name);
        }
    }
}

/// Returns the word for a kind.
pub fn word(kind: u32) -> &'static str {
    match kind {
        kind::VIP => "VIP",
        kind::SERVICE => "service",
        kind::POOL => "pool",
        kind::BACKEND => "backend",
        kind::PATH => "path",
        kind::NEIGHBOUR => "neighbour",
        kind::NODE => "node",
        kind::INTERFACE => "interface",
        _ => "table",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::desired::compile_text;

    #[test]
    fn each_backend_may_have_its_own_next_hop() {
        let backend = |n: u32| format!("{{ name = 'b{n}', address = '10.0.{}.{}' }},", n / 250, n % 250 + 1);
        let backends: String = (0..5000).map(backend).collect();
        let text = format!("interface = [{{ name = 'eth0' }}]\n[[pool]]\nname = 'web'\nbackend = [{backends}]");
        assert_eq!(compile_text(&text).neighbours.len(), 5000);
    }

    #[test]
    fn ids_stay_among_those_of_each_cpu_until_all_are_in_use() {
        for (kind, bound) in [(kind::SERVICE, SERVICES_PER_CPU as u32), (kind::BACKEND, BACKENDS_PER_CPU as u32)] {
            let mut registry = Registry::default();
            let assign =
                |registry: &mut Registry, name: u32| registry.assign(kind, &name.to_string(), 4 * bound).unwrap();
            let mut last = assign(&mut registry, 0);
            for name in 1..2 * bound {
                let id = assign(&mut registry, name);
                assert!(id < bound && id != last, "{id}");
                registry.release(kind, last);
                last = id;
            }

            let further = (2 * bound..3 * bound).map(|name| assign(&mut registry, name));
            assert_eq!(further.filter(|id| *id >= bound).collect::<Vec<_>>(), [bound, bound + 1]);
        }
    }

    #[test]
    fn ids_stay_within_a_map_that_was_loaded_with_a_smaller_size() {
        let mut registry = Registry { loaded_sizes: [(kind::NEIGHBOUR, 2)].into(), ..Registry::default() };
        assert_eq!(registry.assign(kind::NEIGHBOUR, "first", 16).unwrap(), 1);
        let error = registry.assign(kind::NEIGHBOUR, "second", 16).unwrap_err().to_string();
        assert!(error.contains("the maps hold 1") && error.contains("redirector unload"), "{error}");
    }
}
