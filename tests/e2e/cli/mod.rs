//! What commands show.

mod closed_pipe;
pub(crate) mod matches_traffic;
mod tracing;
