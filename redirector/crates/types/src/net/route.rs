//! Routes and routing rules.

use std::collections::BTreeMap;
use std::net::IpAddr;

/// The kernel's table of this host's own addresses: `RT_TABLE_LOCAL`.
pub const TABLE_LOCAL: u32 = 255;
/// The table of ordinary routes: `RT_TABLE_MAIN`.
pub const TABLE_MAIN: u32 = 254;

/// A host whose route is wanted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Destination {
    pub address: IpAddr,
    /// Index of the interface that the route must use. `None`: any.
    pub interface: Option<u32>,
}

/// The kernel's route to a [`Destination`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KernelRoute {
    /// Index of its interface.
    pub interface: u32,
    /// The router. `None`: the destination is on the interface's segment.
    pub gateway: Option<IpAddr>,
    /// The source address that the kernel would use.
    pub source: Option<IpAddr>,
}

/// A routing rule with the priority 0.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RoutingRule {
    /// The interface at which its packets arrive. `lo` stands for the packets of this host.
    pub interface: Option<String>,
    /// The `fwmark` of its packets.
    pub mark: Option<u32>,
    /// The table to look up. Without a route there, the next rule applies.
    pub table: u32,
}

/// Where a route leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RouteTarget {
    /// Out of an interface.
    Interface {
        index: u32,
        /// The source address for sockets that have none yet.
        source: Option<IpAddr>,
    },
    /// On to the next rule.
    Throw,
}

/// Routes by their prefixes.
pub type RouteTable = BTreeMap<(IpAddr, u8), RouteTarget>;
