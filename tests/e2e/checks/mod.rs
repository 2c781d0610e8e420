//! Heartbeats, probes and other checks of paths and backends.

mod l4_checks;
mod passive;
mod paths;
mod probes;
