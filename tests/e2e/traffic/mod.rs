//! Packets of every kind, and the interfaces that carry them.

mod driver_drops;
mod host_network;
mod host_policy;
mod interfaces;
mod pmtu;
mod routed;
mod routes;
mod services;
mod unknown_senders;
mod unload;
mod veth;
