//! Describes the host's network. `redirector_base::netlink` reads and writes it.

pub mod fwmark;
pub mod interface;
pub mod nftables;
pub mod route;
