//! Heartbeats, probes and other checks of paths and backends.

mod passive;
mod paths;
mod probes;
mod service_checks;
