//! VIPs move between nodes.

mod bgp;
mod holders;
mod other_hosts;
