//! What commands show.

mod api;
mod closed_pipe;
pub(crate) mod matches_traffic;
mod tracing;
