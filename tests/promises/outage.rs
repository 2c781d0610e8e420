//! For how long new requests may fail after a fault. The figures are those of "What faults cost" in `clusters.md`.

use std::time::Duration;

/// A node dies, or loses its link or its peers.
pub const NODE_FAILURE: Duration = Duration::from_millis(800);
/// The holder of a VIP loses its link to the clients, but keeps its carrier, and its heartbeats use another NIC.
pub const SILENT_HOLDER: Duration = Duration::from_millis(1_100);
/// A node does not reach the backends.
pub const BACKENDS_UNREACHABLE: Duration = Duration::from_millis(900);
/// A node's link loses 20 % of its frames or more. The node must count lost frames first.
pub const LOSSY_LINK: Duration = Duration::from_secs(5);
/// A backend's link fails for a second.
pub const BACKEND_LINK_FLAP: Duration = Duration::from_millis(700);
/// A backend's link fails for a second during a partition. It includes the outage of the partition.
pub const BACKEND_LINK_FLAP_IN_PARTITION: Duration = Duration::from_millis(2_400);
/// A backend dies.
pub const BACKEND_FAILURE: Duration = Duration::from_millis(1_100);
/// A backend dies while an agent is stopped.
pub const BACKEND_FAILURE_WITHOUT_AGENT: Duration = Duration::from_millis(1_300);
/// A backend closes one port. Only that service may fail.
pub const CLOSED_PORT: Duration = Duration::from_millis(1_500);
/// A floating VIP or a pool with one active backend moves to another server.
pub const SWITCHOVER: Duration = Duration::from_secs(2);
/// A node gets another MAC address or interface, or a foreign host announces a VIP.
pub const NEIGHBOUR_CHANGE: Duration = Duration::from_secs(2);
/// A node without an agent loses its last peer.
pub const LAST_PEER_WITHOUT_AGENT: Duration = Duration::from_millis(2_300);
/// A host loses one piece of its network, such as an address, a route or its large frames.
pub const PARTIAL_FAILURE: Duration = Duration::from_secs(8);
