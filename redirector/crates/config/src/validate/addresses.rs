//! Checks addresses against each other. A VIP must not cover a host that the nodes need, and a backend on a node must
//! be reachable from the other nodes.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use crate::parse::diagnostic::DiagnosticCollector;
use crate::parse::values::PLACEHOLDER_ADDRESS;
use crate::{BackendConfig, Config, Forward, Mode, PathConfig, PoolConfig};

/// Reports VIPs that are or cover an address of a node, witness, router, next hop or backend. XDP would take all
/// packets to it.
pub(crate) fn check(config: &Config, errors: &DiagnosticCollector) {
    let reserved = addresses(config);
    for (index, vip) in config.vips.iter().enumerate() {
        let source_of = config
            .members
            .iter()
            .position(|member| vip.address.is_single() && member.sources.contains(&vip.address.address()));
        let (field, fix) = match source_of {
            Some(member) => {
                (format!("member[{member}].source"), "write an unused address: it moves when its node fails")
            }
            None => (format!("vip[{index}].address"), "write an address or a prefix that belongs to services only"),
        };
        // The map is sorted: if the VIP covers any reserved address, it covers the first one from its start on.
        let next = reserved.range(vip.address.address()..).next();
        if let Some((address, owner)) = next.filter(|(address, _)| vip.address.contains(**address)) {
            let message = if vip.address.is_single() {
                format!("{address} is the address of {owner}")
            } else {
                format!("the VIP {} covers {address}, the address of {owner}", vip.address)
            };
            errors.report(&field, message, fix);
        }
    }
}

/// Reports backends on nodes that other nodes could not deliver packets to.
pub(super) fn check_backends(config: &Config, errors: &DiagnosticCollector) {
    let mut nodes = BTreeMap::new();
    for member in &config.members {
        nodes.insert(member.address, member);
        nodes.extend(member.links.iter().map(|link| (link.address, member)));
    }
    nodes.remove(&PLACEHOLDER_ADDRESS);
    let has_routers = config.members.iter().any(|member| member.forward == Forward::Udp);
    for (pool_index, pool) in config.pools.iter().enumerate() {
        for (index, backend) in pool.backends.iter().enumerate() {
            let Some(member) = nodes.get(&backend.address) else { continue };
            let (problem, fix) = if backend.address != member.address {
                ("but not that of its [[member]]", format!("write \"{}\"", member.address))
            } else if ![Mode::L2, Mode::Snat].contains(&pool.mode) {
                ("and a backend on a node needs mode \"l2\" or \"snat\"", "put it into such a pool".to_owned())
            } else if backend.paths != [PathConfig::direct(backend.address)] {
                ("so its path is that of the [[member]]", "remove its [[pool.backend.path]]".to_owned())
            } else if has_routers {
                ("and backends on nodes need all nodes in one segment", "run the service on another host".to_owned())
            } else {
                continue;
            };
            let message = format!("{} is an address of node {}, {problem}", backend.address, member.name);
            errors.report(&format!("pool[{pool_index}].backend[{index}].address"), message, fix);
        }
    }
}

/// The object that an address belongs to.
#[derive(Clone, Copy)]
enum Owner<'a> {
    Backend(&'a PoolConfig, &'a BackendConfig),
    Node(&'a str),
    Witness(&'a str),
}

impl fmt::Display for Owner<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Backend(pool, backend) => write!(f, "backend {}/{}", pool.name, backend.name),
            Self::Node(name) => write!(f, "node {name}"),
            Self::Witness(name) => write!(f, "witness {name}"),
        }
    }
}

/// An address that nodes must reach: that of its owner, or of the next hop to it.
struct Reserved<'a> {
    owner: Owner<'a>,
    is_next_hop: bool,
}

impl fmt::Display for Reserved<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let next_hop = if self.is_next_hop { "the next hop to " } else { "" };
        write!(f, "{next_hop}{}", self.owner)
    }
}

/// Returns all addresses that nodes must reach.
pub(crate) fn reserved(config: &Config) -> impl Iterator<Item = IpAddr> {
    addresses(config).into_keys()
}

/// Returns all addresses that nodes must reach, with their owners. A host's own entry replaces its entry as a next hop.
fn addresses(config: &Config) -> BTreeMap<IpAddr, Reserved<'_>> {
    let mut all = BTreeMap::new();
    for pool in &config.pools {
        for backend in &pool.backends {
            let owner = Owner::Backend(pool, backend);
            for path in &backend.paths {
                all.insert(path.next_hop(), Reserved { owner, is_next_hop: true });
                all.insert(path.remote, Reserved { owner, is_next_hop: false });
            }
            all.insert(backend.address, Reserved { owner, is_next_hop: false });
        }
    }
    for member in &config.members {
        let owner = Owner::Node(&member.name);
        all.insert(member.next_hop, Reserved { owner, is_next_hop: true });
        for link in &member.links {
            all.insert(link.next_hop, Reserved { owner, is_next_hop: true });
            all.insert(link.address, Reserved { owner, is_next_hop: false });
        }
        all.insert(member.address, Reserved { owner, is_next_hop: false });
    }
    for witness in &config.witnesses {
        all.insert(witness.address, Reserved { owner: Owner::Witness(&witness.name), is_next_hop: false });
    }
    // Fields with errors have this placeholder.
    all.remove(&PLACEHOLDER_ADDRESS);
    all
}
