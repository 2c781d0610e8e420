//! The response of `why`: one field for the result of each pipeline stage.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::api::view::DeniedPackets;

/// Where a flow goes, and why.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Explanation {
    #[schema(value_type = String)]
    pub source: SocketAddr,
    #[schema(value_type = String)]
    pub destination: SocketAddr,
    pub protocol: String,
    /// `new` or `established`. `any` for protocols without a packet that opens a flow.
    pub packet_kind: String,
    /// The node that decides: the one that tracks the flow, or else the last of `route`. "This node" below means it.
    pub node: String,
    /// The nodes that the packet passes. It arrives at the VIP's holder; without one, at the node that was asked.
    pub route: Vec<String>,
    /// The node that answers ARP or neighbour discovery for the VIP.
    pub vip_holder: Option<String>,
    /// The node to which this node forwards the packet.
    pub forwarded_to: Option<String>,
    /// Why the client is not served. `None`: it is.
    pub failure: Option<String>,
    /// Why nodes have not responded, by their names.
    pub missing_nodes: BTreeMap<String, String>,
    pub service: Option<String>,
    /// The packet's priority: that of its service, or of its DSCP.
    pub priority: Option<String>,
    /// The priority of its service.
    pub service_priority: Option<String>,
    /// The packet's DSCP.
    pub dscp: u8,
    pub stateful: Option<bool>,
    /// The pool that gets the flow if it is new: the service's, or its canary's.
    pub pool: Option<String>,
    pub maglev_entry: Option<MaglevRow>,
    pub slot: u32,
    pub version: Option<u64>,
    pub ranks: Vec<Rank>,
    /// The slot's owner before the last change.
    pub previous_owner: Option<String>,
    /// The slot's owner, which is asked first for a flow that a node does not know. `None`: the flow is not tracked.
    pub owner: Option<String>,
    pub owner_reason: Option<String>,
    /// This node's flow entry.
    pub flow: Option<KnownFlow>,
    pub backend: Option<String>,
    /// Source of the backend: `flow` for the flow table, `maglev` for the Maglev entry, `other` for another Maglev
    /// entry after a redispatch.
    pub backend_from: Option<String>,
    pub redispatched_from: Option<String>,
    /// Rank of the path to the backend.
    pub path: Option<u8>,
    pub path_reason: Option<String>,
    /// Where this node sends the packet.
    pub next_hop: Option<NextHop>,
    pub verdict: String,
    pub meaning: String,
    /// Why the packet is denied. `verdict` is then the reply to its sender.
    pub denied_for: Option<String>,
    /// Packets of the service that were denied so far, because of load or rate limits.
    pub denied: Vec<DeniedPackets>,
    pub notes: Vec<String>,
}

/// An entry of the pool's Maglev table.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct MaglevRow {
    pub index: u32,
    pub backend: Option<String>,
    pub previous_backend: Option<String>,
    pub is_migrating: bool,
    /// Whether TCP flows on the previous backend are reset, because it is down.
    pub resets_old_flows: bool,
}

/// An owner of the slot, in order of rank.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Rank {
    pub node: String,
    pub alive: bool,
}

/// A flow entry.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct KnownFlow {
    pub state: String,
    pub assured: bool,
    /// `None` for entries that are not assured: their timestamp wraps after 8 s.
    pub idle_s: Option<u64>,
    pub backend: Option<String>,
    /// The source that its backend sees in mode `snat`.
    #[schema(value_type = Option<String>)]
    pub translated_source: Option<SocketAddr>,
}

/// Where this node sends a packet.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct NextHop {
    pub mode: String,
    pub interface: String,
    pub vlan: Option<u16>,
    pub address: String,
    pub mac: Option<String>,
    #[schema(value_type = Option<String>)]
    pub remote: Option<IpAddr>,
}
