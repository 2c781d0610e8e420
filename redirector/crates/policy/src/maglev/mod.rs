//! Backend selection of pools: Maglev tables, and the migration between two of them.
//!
//! This module computes tables and does not install them. A table depends only on the pool's committed backends. So
//! every node computes the same table, and nodes can compare digests.

pub mod idle_entries;
pub mod migration;
mod table;
mod table_cache;

pub use table::{Member, build, maglev_entries, stable_hash};
pub use table_cache::TableCache;
