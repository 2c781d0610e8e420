//! Heartbeats, probes and other checks of paths and backends.

mod dns;
mod l4_checks;
mod long;
mod passive;
mod paths;
mod presets;
mod probes;
