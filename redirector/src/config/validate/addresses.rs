//! Addresses that other fields must not use: VIPs may not cover what nodes must reach, and no backend runs on a node.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use redirector_base::node::NodeId;

use crate::config::parse::diagnostic::DiagnosticCollector;
use crate::config::{BackendConfig, Config, PoolConfig};

/// Reports VIPs that are or cover an address of a node, witness, router, next hop or backend. XDP would take all packets
/// to it.
pub(crate) fn check(config: &Config, notes: &DiagnosticCollector) {
    let reserved = addresses(config);
    for (index, vip) in config.vips.iter().enumerate() {
        let field = format!("vip[{index}].address");
        let next = reserved.range(vip.address.address()..).next();
        if let Some((address, of)) = next.filter(|(address, _)| vip.address.contains(**address))
            && !notes.is_wrong(&field)
        {
            let message = match vip.address.is_single() {
                true => format!("{address} is the address of {of}"),
                false => format!("the VIP {} covers {address}, the address of {of}", vip.address),
            };
            notes.report(&field, message, "write an address or a prefix that belongs to services only");
        }
    }
}

/// Reports backends with the address of a node. The node's XDP program takes the packets that other nodes send there, so
/// only the connections that this node itself balances would work.
pub(super) fn check_backends(config: &Config, notes: &DiagnosticCollector) {
    let mut nodes = BTreeMap::new();
    for member in &config.members {
        nodes.insert(member.address, member.id);
        nodes.extend(member.links.iter().map(|link| (link.address, member.id)));
    }
    nodes.remove(&IpAddr::from([0, 0, 0, 0]));
    for (pool_index, pool) in config.pools.iter().enumerate() {
        for (index, backend) in pool.backends.iter().enumerate() {
            let Some(id) = nodes.get(&backend.address) else { continue };
            let field = format!("pool[{pool_index}].backend[{index}].address");
            if !notes.is_wrong(&field) {
                let message =
                    format!("{} is the address of node {id}, and a node cannot be a backend", backend.address);
                notes.report(&field, message, "run the service on another host");
            }
        }
    }
}

/// Who has an address.
#[derive(Clone, Copy)]
enum Owner<'a> {
    Backend(&'a PoolConfig, &'a BackendConfig),
    Node(NodeId),
    Witness(NodeId),
    BfdNeighbour,
}

impl fmt::Display for Owner<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Backend(pool, backend) => write!(f, "backend {}/{}", pool.name, backend.name),
            Self::Node(id) => write!(f, "node {id}"),
            Self::Witness(id) => write!(f, "witness {id}"),
            Self::BfdNeighbour => f.write_str("a BFD neighbour"),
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
fn addresses(config: &Config) -> BTreeMap<IpAddr, Reserved<'_>> {
    let mut all = BTreeMap::new();
    let mut add = |address, owner, is_next_hop| {
        all.insert(address, Reserved { owner, is_next_hop });
    };
    for pool in &config.pools {
        for backend in &pool.backends {
            let owner = Owner::Backend(pool, backend);
            for path in &backend.paths {
                add(path.next_hop(), owner, true);
                add(path.remote, owner, false);
            }
            add(backend.address, owner, false);
        }
    }
    config.bfds.iter().for_each(|bfd| add(bfd.peer, Owner::BfdNeighbour, false));
    for member in &config.members {
        let owner = Owner::Node(member.id);
        add(member.next_hop, owner, true);
        for link in &member.links {
            add(link.next_hop, owner, true);
            add(link.address, owner, false);
        }
        add(member.address, owner, false);
    }
    config.witnesses.iter().for_each(|witness| add(witness.address, Owner::Witness(witness.id), false));
    // Fields with errors have this placeholder.
    all.remove(&IpAddr::from([0, 0, 0, 0]));
    all
}
