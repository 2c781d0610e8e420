//! Service checks: ask each backend for the services that it must serve, through the very paths that clients' packets
//! take. They need no configuration.
//!
//! ```text
//! thread ─ SYN to VIP and port ─ path, with its tunnel ─► backend ─ SYN-ACK or RST ─► packet socket of the thread
//!    └──── RST ends the half-open connection ──────────────►┘
//! ```
//!
//! | answer to the SYN | meaning |
//! |---|---|
//! | SYN-ACK | the service is alive; the server never sees the connection |
//! | RST | its port is closed |
//! | none | the host is dead, or the VIP is missing on its `lo` |
//!
//! A UDP service cannot be asked in general. So it gets an empty datagram, and an ICMP error tells that its port is
//! closed. A SYN beside it tells whether host and VIP are there: then even a RST is a good sign. If a firewall drops such
//! SYNs, the host is asked by ARP or neighbour discovery, unless it is behind a router.
//!
//! Each service has its own result. Pools with the same host share the checks of that host.
//!
//! The answers come to this node's own address. XDP passes them to the kernel, where a packet socket sees them before
//! firewalls and reverse path filters do. So the data plane has no part in this, and needs no maps for it.

mod host_check;
mod packet;
mod results;
#[cfg(test)]
mod tests;
mod thread;

use std::net::IpAddr;

use redirector_ebpf::tables::Path;

pub use results::ServiceResults;
pub use thread::{ServiceChecker, StartError};

use crate::config::ServiceCheckTiming;

/// Greatest number of services that are checked on one path.
pub const SERVICES_MAX: usize = 16;

/// The services that the end of a path must serve.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceChecks {
    /// The end of the path.
    pub host: CheckedHost,
    /// The ports of the services, each with its service's id. At least one.
    pub services: Vec<(u16, CheckedService)>,
}

/// A host, as a path reaches it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct CheckedHost {
    /// The path. Its MTU does not matter.
    pub path: Path,
    /// The host with this address gets the frames.
    pub next_hop: IpAddr,
    /// The path's interface.
    pub interface: String,
    /// The kernel's index of the interface.
    pub ifindex: u32,
    /// The interface's MAC address.
    pub mac: u64,
    /// When to check.
    pub timing: ServiceCheckTiming,
}

/// A service, as a path's end must serve it. Ordered by VIP and port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CheckedService {
    /// The VIP.
    pub vip: IpAddr,
    /// The port.
    pub port: u16,
    /// The sign of life.
    pub expected: Expected,
    /// Address of this node for the answers, of the VIP's family.
    pub source: IpAddr,
}

/// What tells that a service is alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Expected {
    /// The port accepts connections.
    Connection,
    /// Something answers at the VIP. For ranges of ports, of which only some may be open, and for ICMP.
    Answer,
    /// Something answers at the VIP, and no ICMP error tells that the UDP port is closed.
    OpenUdpPort,
}
