//! What commands show.

mod api;
mod closed_pipe;
mod connections;
mod description;
mod maps;
mod matches_traffic;
mod output;
mod status;
mod tracing;
