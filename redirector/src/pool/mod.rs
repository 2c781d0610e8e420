//! Backend selection of pools: Maglev tables, migration between tables, slow start and drain estimates.
//!
//! This module computes tables and does not install them. A table depends only on the pool's committed backends. So
//! every node computes the same table, and nodes can compare digests.

pub mod drain_estimator;
pub mod idle_entries;
mod maglev;
pub mod migration;
mod table_cache;

pub use maglev::{Member, build, maglev_entries, stable_hash};
pub use table_cache::TableCache;
