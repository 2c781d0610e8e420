//! The catalog of all maps, grouped by purpose: the name, a description and the decoder of each. To the user, each table
//! is a map, whichever [pins](super::storage) hold it.

use anyhow::{Result, bail};

use super::decode::{Decode, backends, counters, flows, interfaces, limits, nodes, paths, services};

#[derive(Debug)]
pub(super) struct Map {
    pub(super) name: &'static str,
    pub(super) meaning: &'static str,
    pub(super) decode: Decode,
}

const fn map(name: &'static str, meaning: &'static str, decode: Decode) -> Map {
    Map { name, meaning, decode }
}

/// The groups with their maps. What operators look for most comes first.
pub(super) const GROUPS: [(&str, &[Map]); 9] = [
    ("VIPs and services", SERVICES),
    ("Pools, backends and paths", BACKENDS),
    ("Path health", PATH_HEALTH),
    ("Flows", FLOWS),
    ("Ownership and forwarding between nodes", OWNERSHIP),
    ("Heartbeats between nodes", HEARTBEATS),
    ("Interfaces and next hops", INTERFACES),
    ("Counters and rate limits", COUNTERS),
    ("This node, its programs and tracing", NODE),
];

const SERVICES: &[Map] = &[
    map("VIPS4", "IPv4 VIPs, and their default actions", services::addresses::<false>),
    map("VIPS6", "IPv6 VIPs, and their default actions", services::addresses::<true>),
    map("VIP_PREFIXES4", "IPv4 VIPs that are whole prefixes", services::prefixes::<false>),
    map("VIP_PREFIXES6", "IPv6 VIPs that are whole prefixes", services::prefixes::<true>),
    map("HELD_VIPS4", "VIPs for which this node answers ARP", services::held4),
    map("HELD_VIPS6", "VIPs for which this node answers ND", services::held6),
    map("SERVICES", "services on one port, and their pools", services::on_one_port),
    map("PORT_RANGES", "services on ranges of ports, and their pools", services::on_port_ranges),
    map("CLIENTS", "allowed clients, canary clients and SNAT backends", services::clients),
    map("SERVICE_CACHE", "copies of services, for the fast path", services::cache),
    map("VIP_FILTER", "hash filter that lets other traffic pass early", services::filter),
];

const BACKENDS: &[Map] = &[
    map("POOLS", "pools, and the size of their Maglev tables", backends::pools),
    map("MAGLEV_TABLES", "the backend for each hash of a flow, by pool", backends::maglev_tables),
    map("POOL_OVERRIDES", "services with a canary, a backup or a new pool", backends::pool_overrides),
    map("BACKENDS", "backends, with their state and their paths", backends::backends),
    map("CLOSED_SERVICES", "services that are down on a working backend", backends::closed_services),
    map("OUTAGES", "TCP services that no backend serves", backends::outages),
    map("PATHS", "mode, interface and next hop to each backend", paths::to_backends),
    map("NAT_SOURCES", "the VIP for the replies of each NAT backend", backends::nat_sources),
];

const PATH_HEALTH: &[Map] = &[
    map("PATH_ALIVE", "which paths packets may use", paths::alive),
    map("TRACKED_PATHS", "paths that the timer checks", paths::tracked),
    map("PATH_LATCHES", "when the timer last suspected each path", paths::latches),
    map("MONITOR_CONF", "settings of path heartbeats", paths::monitor_config),
    map("MONITOR_TX", "path heartbeats sent", paths::monitor_tx),
    map("MONITOR_RX", "replies to path heartbeats", paths::monitor_rx),
    map("FLOW_SAMPLES", "samples of new flows, for the passive check", paths::flow_samples),
    map("CLIENT_SEQS", "sequence numbers towards draining and failed backends", paths::client_sequences),
];

const FLOWS: &[Map] = &[
    map("FLOWS4", "tracked IPv4 flows: backend and state", flows::table::<false>),
    map("FLOWS6", "tracked IPv6 flows: backend and state", flows::table::<true>),
    map("BACKEND_LOADS", "open connections and handshakes of backends", backends::loads),
    map("POOL_CLOCKS", "virtual time of the schedulers", backends::pool_clocks),
    map("SNAT_PORTS", "source ports that flows have for source NAT", flows::snat_ports),
    map("PORT_SHARES", "source ports that only one service may use", flows::port_shares),
    map("FRAGMENTS", "where the further fragments of a packet go", flows::fragments),
    map("FLOW_EVENTS", "queue of changed flows, for flow sync", |decoder| decoder.ring("FLOW_EVENTS")),
    map("DEFERRED_FLOWS", "new connections that get copies only if they last", flows::deferred),
];

const OWNERSHIP: &[Map] = &[
    map("SLOTS", "the nodes that may own each slot, best first", nodes::slots),
    map("ALIVE_NODES", "which nodes may own slots now", nodes::alive),
    map("UNFIT_NODES", "nodes that leave new flows to the others", nodes::unfit),
    map("PEER_PATHS", "paths to the other nodes", paths::to_peers),
    map("PEER_EGRESS", "the interface in use to each other node", nodes::egress),
    map("PEER_MACS", "MAC addresses that mark a packet as forwarded", nodes::macs),
];

const HEARTBEATS: &[Map] = &[
    map("HEARTBEAT_CONF", "settings of heartbeats", nodes::heartbeat_config),
    map("LOCAL_STATUS", "what this node reports in its heartbeats", nodes::local_status),
    map("LINK_TX", "heartbeats sent, by peer and interface", nodes::link_tx),
    map("LINK_RX", "heartbeats received, and what each peer reports", nodes::link_rx),
    map("TRACKED_PEERS", "peers that the timer checks", nodes::tracked),
    map("PEER_LATCHES", "when the timer last suspected each peer", nodes::latches),
    map("PEER_EVENTS", "wakes the agent when a peer changes", |decoder| decoder.ring("PEER_EVENTS")),
    map("TIMER", "the kernel timer that suspects peers and paths", nodes::timer),
    map("TIMER_STATE", "rounds and delays of that timer", nodes::timer_state),
];

const INTERFACES: &[Map] = &[
    map("INTERFACES", "interfaces with XDP attached", interfaces::attached),
    map("REDIRECT_DEVS", "the same interfaces, as targets of redirects", interfaces::redirect_targets),
    map("VLANS", "VLAN interfaces above them", interfaces::vlans),
    map("IFINDEX_TO_ID", "interfaces and VLANs by the kernel's index", interfaces::by_ifindex),
    map("NEIGHBOURS", "MAC addresses of next hops", interfaces::neighbours),
    map("NEIGHBOUR_IDS", "next hops by address, for learning from ARP and ND", interfaces::neighbour_ids),
    map("ROUTE_RANGES", "clients that share a route, for NAT replies", interfaces::route_ranges),
    map("ROUTE_CACHE", "recent routes of NAT replies on each CPU", interfaces::route_cache),
    map("NEXT_HOP_USE", "next hops of NAT replies: MAC address and last use", interfaces::next_hop_use),
    map("UNSENT_REPLIES", "queue of replies that the agent must send", |decoder| decoder.ring("UNSENT_REPLIES")),
];

const COUNTERS: &[Map] = &[
    map("REASONS", "packets by verdict and reason", counters::reasons),
    map("SERVICE_TRAFFIC", "connections, packets and bytes by service", counters::services),
    map("BACKEND_TRAFFIC", "connections, packets and bytes by backend", counters::backends),
    map("DENIED", "packets denied by shedding or a rate limit", counters::denied),
    map("SHED_RELIEF", "the shed level of each CPU", limits::shed_levels),
    map("RATE_LIMITS", "limits of new flows, inserts and replies, by service", limits::per_cpu),
    map("SOURCE_LIMITS", "limits of new flows, by a hash of the client", limits::per_source),
];

const NODE: &[Map] = &[
    map("LOCAL_NODE", "this node's identity, shed level and limits", nodes::local),
    map("NAMES", "the names for the ids in all other maps", nodes::names),
    map("PROGRAMS", "XDP programs behind the fast path", interfaces::programs),
    map("PACKET_CONTEXT", "scratch space for the current packet of each CPU", counters::packet_context),
    map("ERRORS", "errors of XDP that wait to be logged", counters::errors),
    map("AYA_LOGS", "queue of lines for the agent's log", |decoder| decoder.ring("AYA_LOGS")),
    map("TRACE_FILTER", "the packets that `trace` selects", counters::trace_filter),
    map("TRACE_RECORD", "queue of decisions for `trace`", |decoder| decoder.ring("TRACE_RECORD")),
    map("CAPTURED", "queue of packets for `trace --pcap`", |decoder| decoder.ring("CAPTURED")),
];

fn all() -> impl Iterator<Item = &'static Map> {
    GROUPS.into_iter().flat_map(|(_, maps)| maps)
}

/// Returns the map with this name, in any case.
pub(super) fn find(name: &str) -> Result<&'static Map> {
    let wanted = name.to_ascii_uppercase().replace('-', "_");
    if let Some(map) = all().find(|map| map.name == wanted) {
        return Ok(map);
    }

    let similar: Vec<&str> = all()
        .map(|map| map.name)
        .filter(|known| known.contains(&wanted) || strsim::damerau_levenshtein(&wanted, known) <= 2)
        .take(5)
        .collect();
    if similar.is_empty() {
        bail!("no map is called `{name}`; `redirector maps list` shows all");
    }
    bail!("no map is called `{name}`; did you mean {}? `redirector maps list` shows all", similar.join(" or "))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use redirector_dataplane::program::load::PINNED;

    use super::*;
    use crate::cli::maps::storage::{FIELDS, Field, own_pins};

    #[test]
    fn each_pin_and_each_field_is_counted_once() {
        let shared = FIELDS.iter().map(|field| field.pin).collect::<BTreeSet<_>>();
        let mut counted: Vec<&str> = all().flat_map(|map| own_pins(map.name)).chain(shared).collect();
        let mut pinned = PINNED.to_vec();
        counted.sort_unstable();
        pinned.sort_unstable();
        assert_eq!(counted, pinned);

        assert!(all().all(|map| !own_pins(map.name).is_empty() || Field::of(map.name).is_some()));
        assert!(FIELDS.iter().all(|field| all().filter(|map| map.name == field.map).count() == 1));
    }

    #[test]
    fn name_is_accepted_in_lower_case() {
        assert_eq!(find("path-alive").unwrap().name, "PATH_ALIVE");
    }

    #[test]
    fn unknown_name_gets_suggestions() {
        let error = |name| find(name).unwrap_err().to_string();
        assert!(error("flows").contains("did you mean FLOWS4 or FLOWS6"), "{}", error("flows"));
        assert!(error("BAKCENDS").contains("did you mean BACKENDS?"));
        assert!(error("nonsense").ends_with("`nonsense`; `redirector maps list` shows all"));
    }
}
