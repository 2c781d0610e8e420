//! L4 health checks: ask each backend for the services that it must serve, through the very paths that clients' packets
//! take. They need no configuration.
//!
//! ```text
//! thread ─ SYN to VIP and port ─ path, with its tunnel ─► backend ─ SYN-ACK or RST ─► packet socket of the thread
//!    └──── RST ends the half-open connection ──────────────►┘
//! ```
//!
//! | response to the SYN | meaning |
//! |---|---|
//! | SYN-ACK | the service is alive; the server never sees the connection |
//! | RST | its port is closed |
//! | none | the host is dead, or the VIP is missing on its `lo` |
//!
//! UDP has no handshake. So a UDP service gets an empty datagram, and an ICMP error shows that its port is closed. An
//! additional SYN shows whether the host is up and has the VIP: even a RST proves that. If a firewall drops such SYNs,
//! the host is probed by ARP or neighbour discovery, unless it is behind a router.
//!
//! A backend on this node gets its frames at the node's interface: see [`own_host`]. One in mode `nat` is asked at its
//! own address and port. So is one in mode `snat`, but from this node's source address: see [`snat`].
//!
//! Each service has its own result. Pools with the same host share the checks of that host.
//! [`redirector_node::path_health::host_check`] decides when to ask, and what the responses mean.
//!
//! The responses come to this node's own address. XDP passes them to the kernel, where a packet socket sees them before
//! firewalls and reverse path filters do. So the data plane has no part in this, and needs no maps for it.

mod host;
mod own_host;
mod packet;
mod snat;
mod symptoms;
#[cfg(test)]
mod tests;
mod thread;
mod vips;

pub(crate) use symptoms::Symptom;
pub(crate) use thread::L4Checker;

/// The error if a socket or the thread cannot be created.
const CANNOT_START: &str = "cannot check services through their paths";
