//! Brings this host to the running configuration: its maps, XDP programs, next hops, routes and filters.

pub(crate) mod host_check;
pub(crate) mod host_repair;
pub(crate) mod installer;
pub(crate) mod new_programs;
mod resets;
