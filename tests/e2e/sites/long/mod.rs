//! Variants of the sites, and the comparison with keepalived.

mod containers;
mod floating_interface;
mod keepalived;
mod notify;
