//! The port tables of source NAT, for TCP and for UDP. They are large, so each is created when a configuration needs it.

use std::path::Path;
use std::sync::OnceLock;

use aya::maps::{ArrayOfMaps, Map, MapData, MapError};
use redirector_ebpf::tables::snat::{PORT_TABLE_SIZE, PortClaims};
use redirector_tables::error::MapsError;
use redirector_tables::flows::TableNeeds;

use crate::bpf::batch;
use crate::bpf::mmap::Mapped;
use crate::bpf::pinned::{open, open_data, read, written};

const NAME: &str = "SNAT_PORTS";

/// Both tables. One that another thread or process has created is mapped at its first use.
pub(super) struct PortTables {
    tables: [OnceLock<Mapped<PortClaims>>; 2],
    /// `None` for private memory.
    outer: Option<Outer>,
}

/// The map of maps.
struct Outer {
    id: u32,
    map: ArrayOfMaps<MapData>,
    /// The same map, for writing through a shared reference.
    data: MapData,
}

impl PortTables {
    /// Opens the map that is pinned in `directory`.
    pub(super) fn open(directory: &Path) -> Result<Self, MapsError> {
        let data = open_data(directory, NAME)?;
        let id = data.info().map_err(read(NAME))?.id();
        let outer = Outer { id, map: open(directory, NAME, Map::ArrayOfMaps)?, data };
        Ok(Self { tables: Default::default(), outer: Some(outer) })
    }

    /// Creates both tables in private memory.
    pub(super) fn in_memory() -> Self {
        Self { tables: std::array::from_fn(|_| Mapped::in_memory(PORT_TABLE_SIZE).into()), outer: None }
    }

    /// Returns a table. `None` if it does not exist, or cannot be mapped.
    #[inline]
    pub(super) fn get(&self, index: usize) -> Option<&Mapped<PortClaims>> {
        self.tables.get(index)?.get().or_else(|| self.map(self.outer.as_ref()?, index).ok())
    }

    fn map(&self, outer: &Outer, index: usize) -> Result<&Mapped<PortClaims>, MapsError> {
        let table = Mapped::share((outer.id, index), PORT_TABLE_SIZE, || {
            Mapped::of(&outer.map.get(&(index as u32), 0).map_err(read(NAME))?, PORT_TABLE_SIZE, NAME)
        })?;
        Ok(self.tables[index].get_or_init(|| table))
    }

    /// Creates and maps the needed tables that do not exist yet. Only one thread may call this at a time.
    pub(super) fn create(&self, needs: &TableNeeds) -> Result<(), MapsError> {
        let Some(outer) = &self.outer else { return Ok(()) };
        for (index, _) in (0..).zip([needs.tcp_ports, needs.udp_ports]).filter(|(_, is_needed)| *is_needed) {
            if matches!(outer.map.get(&index, 0), Err::<MapData, _>(MapError::KeyNotFound)) {
                let table = batch::zeroed_array::<PortClaims>(PORT_TABLE_SIZE, NAME, 0).map_err(written(NAME))?;
                batch::replace_arrays(&outer.data, &[(index, table)], NAME)?;
            }
            self.map(outer, index as usize)?;
        }
        Ok(())
    }
}
