//! Connects the [rules for backends](redirector_node::path_health::backends) to checks, maps and peers.

pub(crate) mod drain_counts;
pub(crate) mod status;
mod update;

pub use status::BackendStatus;
