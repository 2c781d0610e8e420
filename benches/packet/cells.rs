//! The cells of the packet benchmark: each is a service, and the traffic that it gets.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

/// The number of open flows in most cells.
pub(crate) const SOME_FLOWS: usize = 10_000;

/// The backends of each service.
const BACKENDS: u8 = 10;

/// A line of the result table.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cell {
    /// The name, as in `--cell`.
    pub(crate) name: &'static str,
    /// Flows that are open before the measurement.
    pub(crate) flows: usize,
    pub(crate) workload: Workload,
    /// Members of the cluster. All packets arrive at the first one.
    pub(crate) nodes: u8,
    /// The forwarding mode of the pool.
    pub(crate) mode: &'static str,
    pub(crate) protocol: &'static str,
    pub(crate) is_stateful: bool,
    pub(crate) scheduler: Option<&'static str>,
    pub(crate) v6: bool,
    /// The VLAN of clients and backends.
    pub(crate) vlan: Option<u16>,
}

/// What is measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Workload {
    /// A client's packet with data, in an open flow.
    Request,
    /// A backend's packet, likewise.
    Reply,
    /// All packets of a new connection that pass the node.
    Connection,
}

const TRACKED: Cell = Cell {
    name: "tracked",
    flows: SOME_FLOWS,
    workload: Workload::Request,
    nodes: 1,
    mode: "ipip",
    protocol: "tcp",
    is_stateful: true,
    scheduler: None,
    v6: false,
    vlan: None,
};

const CONNECTION: Cell = Cell { name: "connection", workload: Workload::Connection, ..TRACKED };

/// All cells, in output order.
pub(crate) const ALL: &[Cell] = &[
    Cell { name: "stateless", is_stateful: false, ..TRACKED },
    Cell { flows: 1, ..TRACKED },
    TRACKED,
    Cell { flows: 1_000_000, ..TRACKED },
    Cell { name: "ipv6", v6: true, ..TRACKED },
    Cell { name: "udp", protocol: "udp", ..TRACKED },
    Cell { name: "vlan", vlan: Some(12), ..TRACKED },
    Cell { name: "gue", mode: "gue", ..TRACKED },
    Cell { name: "nat-request", mode: "nat", ..TRACKED },
    Cell { name: "nat-reply", mode: "nat", workload: Workload::Reply, ..TRACKED },
    Cell { name: "snat-request", mode: "snat", ..TRACKED },
    Cell { name: "snat-reply", mode: "snat", workload: Workload::Reply, ..TRACKED },
    CONNECTION,
    Cell { name: "connection-3-nodes", nodes: 3, ..CONNECTION },
    Cell { name: "scheduled-connection", scheduler: Some("least-connections"), ..CONNECTION },
    Cell { name: "snat-connection", mode: "snat", ..CONNECTION },
];

impl Cell {
    /// Whether the replies pass the node.
    pub(crate) fn has_replies(&self) -> bool {
        matches!(self.mode, "nat" | "snat")
    }

    pub(crate) fn service(&self) -> SocketAddr {
        SocketAddr::new(self.address(Ipv4Addr::new(198, 51, 100, 1)), 80)
    }

    pub(crate) fn backends(&self) -> impl Iterator<Item = IpAddr> {
        (1..=BACKENDS).map(|number| self.address(Ipv4Addr::new(10, 0, 1, number)))
    }

    /// Returns a host's address in the cell's family.
    pub(crate) fn address(&self, host: Ipv4Addr) -> IpAddr {
        if self.v6 { Ipv6Addr::from_bits(0x2001_0db8 << 96 | u128::from(host.to_bits())).into() } else { host.into() }
    }
}
