//! Which version of the configuration a node runs.

pub mod confirm;
pub(crate) mod reverted_pools;
