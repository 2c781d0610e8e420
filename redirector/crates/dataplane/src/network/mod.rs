//! What XDP needs from the kernel's network stack: routes, next hops and MTUs, and the packets that it cannot send itself.

pub mod arp_flux;
pub mod next_hops;
pub mod own_addresses;
mod path_mtus;
pub mod routes;
mod saved_sources;
pub mod stacked;
pub mod unsent_replies;
pub mod vip_routes;
