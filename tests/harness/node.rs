//! Nodes of a small cluster. The agent's code builds their tables from a configuration; a test may change them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use redirector::config::{self, Config, Forward};
use redirector::dataplane::desired::ids::Registry;
use redirector::dataplane::desired::{DesiredTables, HostInterface, Links, compile};
use redirector::dataplane::maps::address::{address, mac_word};
use redirector::dataplane::maps::in_memory::{MemoryFrame, MemoryTables};
use redirector_ebpf::packet::Tuple;
use redirector_ebpf::pipeline::{self, PacketContext};
use redirector_ebpf::reason::{Reason, Verdict};
use redirector_ebpf::tables::names::kind;
use redirector_ebpf::tables::path::RESOLVED;
use redirector_ebpf::tables::{Diversion, ForwardedBy, MaglevEntry};

use super::packet::Mac;
use super::random::Random;

/// Ports and pools of the VIPs that have one service for each forwarding mode.
pub const MODES: [(u16, &str); 7] =
    [(1, "in4"), (2, "in6"), (3, "gue4"), (4, "gue6"), (5, "spread4"), (6, "ranked"), (7, "narrow")];

/// The MAC address of a node's interface.
pub fn mac(node: u8, interface: u8) -> Mac {
    [2, 0, 0, 0, node, interface]
}

/// The MAC address of a host that is no node, derived from its IP address.
pub fn mac_of(ip: IpAddr) -> Mac {
    match ip {
        IpAddr::V4(v4) => {
            let [a, b, c, d] = v4.octets();
            [2, 4, a, b, c, d]
        }
        IpAddr::V6(v6) => {
            let o = v6.octets();
            [2, 6, o[0], o[5], o[14], o[15]]
        }
    }
}

/// The address family that nodes use between each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Family {
    /// IPv4.
    V4,
    /// IPv6.
    V6,
}

fn members(family: Family) -> String {
    let member = |id: u8| {
        let (near, far, router) = match family {
            Family::V4 => (format!("10.0.0.{id}"), format!("10.{id}.0.{id}"), "10.0.0.254"),
            Family::V6 => (format!("2001:db8::{id}"), format!("2001:db8:{id}::{id}"), "2001:db8::fffe"),
        };
        let address = match id {
            1 | 2 => format!("address = \"{near}\""),
            _ => format!("address = \"{far}\"\nnext_hop = \"{router}\"\nforward = \"udp\""),
        };
        format!("[[member]]\nid = {id}\ninterface = \"eth0\"\n{address}\n")
    };
    (1..=5).map(member).collect()
}

/// The configuration of a node of the standard cluster, with IPv4 between nodes.
pub fn configuration(me: u8) -> Config {
    configuration_in(Family::V4, me)
}

/// The configuration of a node of the standard cluster, with this address family between nodes.
pub fn configuration_in(family: Family, me: u8) -> Config {
    let mut services = String::new();
    for (label, vip) in [("v4", "198.51.100.10"), ("v6", "2001:db8:100::10"), ("prefix6", "2001:db8:200::/64")] {
        for (port, pool) in MODES {
            let name = format!("{label}-{pool}");
            services += &format!(
                "[[service]]\nname = \"{name}\"\nvip = \"{vip}\"\nprotocol = \"tcp\"\nports = {port}\npool = \"{pool}\"\n"
            );
        }
    }
    for (name, protocol, ports, stateful) in [
        ("stateless6", "tcp", "ports = 80", false),
        ("stateful6", "tcp", "ports = 443", true),
        ("stateful-udp6", "udp", "ports = \"5060-5080\"", true),
        ("ping6", "icmp", "", false),
    ] {
        services += &format!(
            "[[service]]\nname = \"{name}\"\nvip = \"2001:db8:100::1\"\nprotocol = \"{protocol}\"\n{ports}\n\
             stateful = {stateful}\npool = \"l2\"\n"
        );
    }
    let rest = include_str!("node.toml").replace("SERVICES", &services).replace("MEMBERS", &members(family));
    parse(&format!("[node]\nid = {me}\n{rest}"))
}

/// Parses a configuration.
pub fn parse(text: &str) -> Config {
    config::parse("test.toml", text).unwrap_or_else(|mistakes| panic!("{mistakes}"))
}

/// The interfaces of a node with this configuration.
pub fn links(config: &Config) -> Links {
    let me = config.node.id;
    let own = config.members.iter().find(|member| member.id == me).map(|member| member.address);
    let link = |interface: u8| {
        let mut addresses = vec![
            format!("10.{}.0.{me}", 50 * interface).parse().expect("an address"),
            format!("2001:db8:{interface}::{me}").parse().expect("an address"),
        ];
        addresses.extend(own.filter(|_| interface == 0));
        let link = HostInterface {
            index: 2 + u32::from(interface),
            mac: mac(me.0, interface),
            mtu: 1_500,
            addresses,
            is_reachable: true,
            vlan: None,
        };
        (format!("eth{interface}"), link)
    };
    (0..2).map(link).collect()
}

/// Compiles the tables that the agent would install for this configuration.
pub fn desired(config: &Config) -> DesiredTables {
    let key = config.cluster.key.expect("the configuration has a key").0;
    compile(config, key, &links(config), Registry::default()).expect("the configuration compiles")
}

/// A node of the standard cluster. All next hops are resolved and all nodes are alive.
pub fn node(me: u8) -> MemoryTables {
    node_in(Family::V4, me)
}

/// Like [`node`], with this address family between nodes.
pub fn node_in(family: Family, me: u8) -> MemoryTables {
    tables(&configuration_in(family, me))
}

/// A node with this configuration. All next hops are resolved.
pub fn tables(config: &Config) -> MemoryTables {
    tables_of(desired(config), config)
}

/// A node with these tables, compiled from this configuration. All next hops are resolved.
pub fn tables_of(desired: DesiredTables, config: &Config) -> MemoryTables {
    let buckets = config.map_sizes.flows4 as usize / redirector_ebpf::tables::flow::WAYS;
    let mut tables = MemoryTables::new(desired, buckets);
    let mut resolved = Vec::new();
    for (&id, hop) in &tables.desired.neighbours {
        let peer = config.members.iter().find(|member| member.next_hop == hop.address && Some(member.id) == hop.peer);
        resolved.push((id, mac_word(peer.map_or_else(|| mac_of(hop.address), |member| mac(member.id.0, 0)))));
    }
    tables.neighbours.borrow_mut().extend(resolved.into_iter().map(|(id, mac)| (id, mac | RESOLVED)));
    for member in config.members.iter().filter(|member| matches!(member.forward, Forward::L2)) {
        if member.id != config.node.id {
            tables.peer_macs.insert(mac_word(mac(member.id.0, 0)), ForwardedBy::forwarded(member.id.0));
        }
    }
    tables
}

/// The result of sending a packet through a node.
#[derive(Debug)]
pub struct Done {
    /// The verdict.
    pub verdict: Verdict,
    /// What the stages found out about the packet.
    pub context: PacketContext,
    /// The frame afterwards.
    pub bytes: Vec<u8>,
    /// Events that were counted besides the verdict.
    pub notes: Vec<Reason>,
}

/// Sends a frame through a node.
pub fn send(tables: &MemoryTables, frame: &[u8]) -> Done {
    tables.counted.borrow_mut().clear();
    let (mut frame, mut context) = (MemoryFrame::new(frame), PacketContext::default());
    let reply = (tables.desired.node.has_nat != 0).then(|| pipeline::nat::reply::run(&mut frame, tables, &mut context));
    let verdict = reply.flatten().unwrap_or_else(|| pipeline::process_packet(&mut frame, tables, &mut context));
    let mut notes = tables.counted.borrow().clone();
    assert_eq!(notes.pop(), Some(verdict.reason), "the verdict must be counted last");
    assert!(notes.iter().all(|note| note.is_note()), "a packet must have one verdict: {notes:?}");
    Done { verdict, context, bytes: frame.bytes().to_vec(), notes }
}

/// The id of a backend.
pub fn backend(tables: &MemoryTables, name: &str) -> u16 {
    tables.desired.registry.id(kind::BACKEND, name).unwrap_or_else(|| panic!("no backend {name}")) as u16
}

/// The MAC address of a backend's first next hop.
pub fn backend_mac(tables: &MemoryTables, id: u16) -> Mac {
    let path = tables.desired.backends[&id].paths[0];
    mac_of(tables.desired.neighbours[&tables.desired.paths[&path].neighbour].address)
}

/// The id of a pool.
pub fn pool(tables: &MemoryTables, name: &str) -> u16 {
    tables.desired.registry.id(kind::POOL, name).unwrap_or_else(|| panic!("no pool {name}")) as u16
}

/// Sets all Maglev entries of a pool.
pub fn set_maglev_entries(tables: &mut MemoryTables, name: &str, maglev_entry: MaglevEntry) {
    let table = tables.pools[&pool(tables, name)].table;
    tables.tables.get_mut(&table).expect("the pool has a table").fill(maglev_entry);
}

/// The tuple of a flow between these addresses and ports.
pub fn tuple(src: (IpAddr, u16), dst: (IpAddr, u16), protocol: u8) -> Tuple {
    Tuple { src: address(src.0), dst: address(dst.0), sport: src.1.to_be(), dport: dst.1.to_be(), protocol }
}

/// Diverts a third of the services in any way, and computes the service cache again.
pub fn divert_randomly(tables: &mut MemoryTables, random: &mut Random) {
    let desired = &mut tables.desired;
    let pools: Vec<u16> = desired.pools.keys().copied().collect();
    let backends: Vec<u16> = desired.backends.keys().copied().chain([0]).collect();
    let mut diversions = BTreeMap::new();
    for (service, own) in BTreeMap::from_iter(desired.service_pools.clone()) {
        let other = random.pick(&pools);
        let diversion = Diversion {
            migrating_until: random.pick(&[0, u64::MAX]),
            home_pool: random.pick(&[own, other]),
            backup_pool: random.pick(&[0, other]),
            substitutes: std::array::from_fn(|_| random.pick(&backends)),
            canary_pool: random.pick(&[0, other]),
            canary_share: random.pick(&[0, 5000, 10_000]),
        };
        diversions.extend(random.once_in(3).then_some((service, diversion)));
    }
    desired.closed_services = desired.backends.keys().map(|id| (*id, random.number() as u32)).collect();
    desired.divert(diversions, &BTreeSet::new());
    tables.service_cache = desired.service_cache();
}
