//! VIPs move between nodes.

pub(crate) mod bgp;
pub(crate) mod holders;
pub(crate) mod takeover;
