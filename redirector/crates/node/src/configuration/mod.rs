//! Which version of the configuration a node runs.

pub mod confirm;
