//! What commands show.

mod api;
mod client;
mod connections;
mod long;
mod maps;
mod matches_traffic;
mod offline;
mod output;
mod status;
mod tracing;
