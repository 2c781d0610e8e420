//! Reads and replaces the slot table and the Maglev tables in the kernel's maps.

use redirector_base::clock::now;
use redirector_ebpf::tables::{MaglevEntry, Pool, Slot};
use redirector_tables::committed::{ClusterTables, MaglevChange};
use redirector_tables::error::MapsError;

use super::{Maps, written};
use crate::bpf::batch;

/// Number of tables that are replaced in one call. Each needs a file descriptor for a moment.
const TABLES_AT_ONCE: usize = 256;

impl ClusterTables for Maps {
    fn slots(&self) -> Result<Vec<Slot>, MapsError> {
        let slots = self.slots()?;
        *self.known_slots.lock() = Some(slots.clone());
        Ok(slots)
    }

    fn known_slots(&self) -> Result<Vec<Slot>, MapsError> {
        let slots = self.known_slots.lock().clone();
        slots.map_or_else(|| ClusterTables::slots(self), Ok)
    }

    fn set_slots(&mut self, slots: &[Slot]) -> Result<(), MapsError> {
        *self.known_slots.lock() = None;
        let table = batch::new_array(slots, "SLOTS")?;
        self.slots.set(0, &table, 0).map_err(written("SLOTS"))?;
        *self.known_slots.lock() = Some(slots.to_vec());
        Ok(())
    }

    fn pool(&self, id: u16) -> Result<Pool, MapsError> {
        Ok(self.pools.get(id))
    }

    fn maglev_table(&self, pool: &Pool) -> Result<Vec<MaglevEntry>, MapsError> {
        self.maglev_table(pool)
    }

    fn set_maglev_entries(&mut self, changes: &[MaglevChange]) -> Result<(), MapsError> {
        for changes in changes.chunks(TABLES_AT_ONCE) {
            let array = |change: &MaglevChange| {
                Ok((u32::from(change.pool.table), batch::new_array(&change.entries, "MAGLEV_TABLES")?))
            };
            let arrays: Vec<_> = changes.iter().map(array).collect::<Result<_, MapsError>>()?;
            batch::replace_arrays(&self.all_pool_tables, &arrays, "MAGLEV_TABLES")?;
            for change in changes {
                self.pools.set(change.id, change.pool);
            }
        }
        Ok(())
    }

    fn now(&self) -> u64 {
        now()
    }
}
