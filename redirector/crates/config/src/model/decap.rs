//! Settings of a backend that removes the headers of tunnels.

use serde::Serialize;

use crate::parse::reader::Reader;
use crate::parse::values;
use crate::parse::values::InvalidValue;
use crate::{Key, Prefix};

/// The settings of `[decap]`, for `redirector run --decap` on a backend.
#[derive(Clone, Debug, PartialEq, Serialize)]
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
    match root.table("decap") {
        Some(table) => decap(table),
        None => {
            root.must("decap", None, (), "add [decap] with interface, sources and vips");
            DecapConfig {
                interfaces: Vec::new(),
                sources: Vec::new(),
                vips: Vec::new(),
                cluster: 0,
                path_heartbeat_key: None,
            }
        }
    }
}

/// Reads `[decap]`.
pub(crate) fn decap(mut r: Reader<'_>) -> DecapConfig {
    let interfaces = decap_interfaces(&mut r);
    let sources = prefixes(&mut r, "sources", "add sources = [\"10.0.0.0/24\"], the addresses of the nodes");
    let vips = prefixes(&mut r, "vips", "add vips = [\"192.0.2.1\"], the addresses that this backend serves");
    let decap = DecapConfig {
        interfaces,
        sources,
        vips,
        cluster: r.number("cluster", 0..=u32::MAX).unwrap_or(1),
        path_heartbeat_key: r.parsed("path_heartbeat_key", values::key),
    };
    r.done();
    decap
}

/// Reads one interface, or a list of them.
fn decap_interfaces(r: &mut Reader<'_>) -> Vec<String> {
    let fix = "add the interface that receives tunnel packets, or a list of interfaces";
    let item = r.item("interface");
    let interfaces: Vec<String> = match &item {
        Some(item) if item.is_list() => {
            let elements = item.elements(fix).unwrap_or_default();
            elements.iter().filter_map(|element| element.parsed(values::interface)).collect()
        }
        Some(item) => item.parsed(values::interface).into_iter().collect(),
        None => r.must("interface", None, Vec::new(), fix),
    };
    if item.is_some_and(|item| item.is_list() && item.elements(fix).is_some_and(|list| list.is_empty())) {
        r.wrong("interface", InvalidValue::new("the list is empty", fix));
    }
    interfaces
}

fn prefixes(r: &mut Reader<'_>, name: &'static str, fix: &str) -> Vec<Prefix> {
    let elements = r.item(name).and_then(|item| item.elements(fix));
    if elements.as_ref().is_some_and(Vec::is_empty) {
        r.wrong(name, InvalidValue::new("the list is empty", fix));
    }
    let elements = r.must(name, elements, Vec::new(), fix);
    elements.iter().filter_map(|element| element.parsed(values::vip)).collect()
}
