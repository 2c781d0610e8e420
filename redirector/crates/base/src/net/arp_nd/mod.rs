//! ARP and IPv6 neighbour discovery.

pub mod packet;
pub mod socket;
