//! Settings of a backend that decapsulates tunnel packets.

use serde::Serialize;

use crate::parse::reader::Reader;
use crate::parse::values;
use crate::{Key, Prefix};

/// The settings of `[decap]`, for `redirector run --decap` on a backend.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct DecapConfig {
    /// Interfaces that receive tunnel packets.
    #[serde(rename = "interface")]
    pub interfaces: Vec<String>,
    /// Senders whose tunnel packets are accepted.
    pub sources: Vec<Prefix>,
    /// Inner destinations that are accepted.
    pub vips: Vec<Prefix>,
    /// Id of the cluster whose heartbeats are answered.
    pub cluster: u32,
    /// Key of the heartbeats to the ends of paths, the same as on the nodes. `None`: no heartbeat is answered.
    pub path_heartbeat_key: Option<Key>,
}

/// Reads `[decap]` and ignores the tables of a node.
pub(crate) fn decap_alone(root: &mut Reader<'_>) -> DecapConfig {
    // Asking for a table keeps it from being reported as unknown. Errors list the valid tables in this order.
    let known_tables = [
        "node",
        "cluster",
        "map_sizes",
        "liveness",
        "limits",
        "flow_timeouts",
        "replication",
        "shedding",
        "health",
        "interface",
        "hook",
        "member",
        "witness",
        "vip",
        "service",
        "pool",
        "decap",
    ];
    for name in known_tables {
        root.item(name);
    }
    root.require("decap", "add [decap] with interface, sources and vips");
    root.table("decap", decap).unwrap_or_default()
}

pub(crate) fn decap(r: &mut Reader<'_>) -> DecapConfig {
    DecapConfig {
        interfaces: decap_interfaces(r),
        sources: prefixes(r, "sources", "add sources = [\"10.0.0.0/24\"], the addresses of the nodes"),
        vips: prefixes(r, "vips", "add vips = [\"192.0.2.1\"], the addresses that this backend serves"),
        cluster: r.number("cluster", 0..=u32::MAX).unwrap_or(1),
        path_heartbeat_key: r.parsed("path_heartbeat_key", values::key),
    }
}

/// Reads one interface, or a list of them.
fn decap_interfaces(r: &mut Reader<'_>) -> Vec<String> {
    let fix = "add the interface that receives tunnel packets, or a list of interfaces";
    r.require("interface", fix);
    r.item("interface").and_then(|item| item.list(fix, |name| name.parsed(values::interface))).unwrap_or_default()
}

fn prefixes(r: &mut Reader<'_>, name: &'static str, fix: &str) -> Vec<Prefix> {
    r.require(name, fix);
    r.parsed_list(name, values::vip, fix)
}
