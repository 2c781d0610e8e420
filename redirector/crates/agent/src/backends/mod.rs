//! What the agent tells operators and peers about its [backends](redirector_node::path_health::backends).

pub(crate) mod drain_counts;
pub(crate) mod status;

pub use status::BackendStatus;
