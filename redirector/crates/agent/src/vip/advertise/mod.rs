//! Tells the network where a VIP is: by ARP and ND, or by routes.

pub(crate) mod own_addresses;
pub mod route;
