//! Chooses ping targets on the client-facing interface of a NAT node that has no router and no tracked address.
//!
//! NAT replies leave by that interface, but neither heartbeats nor health checks use it. So the nodes ping each other
//! there. If those pings fail, two nodes cannot tell which of them has the fault. Each node then reports its most
//! recent clients, and both nodes ping all of these.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use redirector_base::netlink;
use redirector_config::{Config, Prefix};
use redirector_node::eligibility::meter::{Role, Target};
use redirector_types::node::NodeId;

/// Most addresses of peers that get pings on an interface.
const PEERS_MAX: usize = 3;
/// Most clients that a node reports for an interface. It pings twice as many.
const CLIENTS_MAX: usize = 4;

/// The hosts that a node knows about.
pub struct KnownHosts {
    /// The addresses of its peers, on all their interfaces.
    pub peers: BTreeMap<IpAddr, NodeId>,
    /// The clients that its peers report.
    pub clients: BTreeSet<IpAddr>,
    /// The targets that have stopped answering its pings.
    pub unreachable: BTreeSet<IpAddr>,
}

#[derive(Default, PartialEq, Eq)]
pub(super) struct ClientSide {
    pub(super) targets: Vec<Target>,
    /// This node's latest clients, on the interfaces on which it reaches no peer.
    pub(super) clients: BTreeSet<IpAddr>,
}

impl ClientSide {
    /// Chooses the targets. `subnets` are those of this host, each with its interface.
    pub(super) async fn look_up(config: &Config, subnets: &[(String, Prefix)], known: &KnownHosts) -> Self {
        let mut side = Self::default();
        for interface in client_interfaces(config) {
            let is_on_link = |host: &IpAddr| {
                subnets.iter().any(|(name, subnet)| name == interface && subnet.contains(*host))
                    && can_ping(*host, config)
            };
            // Heartbeats watch this interface already.
            if config.members.iter().any(|member| is_on_link(&member.address)) {
                continue;
            }

            let peers: BTreeSet<IpAddr> = known.peers.keys().copied().filter(is_on_link).take(PEERS_MAX).collect();
            if !peers.is_empty() && peers.is_subset(&known.unreachable) {
                let clients = latest_neighbours().await.filter(|host| !known.peers.contains_key(host));
                side.clients.extend(clients.filter(is_on_link).take(CLIENTS_MAX));
            }
            let clients = side.clients.union(&known.clients).copied().filter(is_on_link).take(2 * CLIENTS_MAX);
            for address in &peers | &clients.collect() {
                side.targets.push(Target { interface: interface.to_owned(), address, role: Role::ClientSide });
            }
        }
        side
    }
}

/// Returns the interfaces of the VIPs, if this host has several and translates replies.
fn client_interfaces(config: &Config) -> BTreeSet<&str> {
    if config.interfaces.len() < 2 || !config.pools.iter().any(|pool| pool.mode.is_translated()) {
        return BTreeSet::new();
    }
    config.vips.iter().filter(|vip| vip.has_holder()).map(|vip| vip.interface_on(config)).collect()
}

/// Excludes VIPs, which may move to this node, and link-local addresses, which do not identify an interface.
pub(super) fn can_ping(host: IpAddr, config: &Config) -> bool {
    let is_link_local = matches!(host, IpAddr::V6(host) if host.is_unicast_link_local());
    !is_link_local && config.vips.iter().all(|vip| !vip.address.contains(host))
}

/// Returns the kernel's neighbours, the last to respond first. After an error there are none until the next call.
async fn latest_neighbours() -> impl Iterator<Item = IpAddr> {
    let mut neighbours = netlink::neighbours().await.unwrap_or_default();
    neighbours.sort_by_key(|neighbour| neighbour.unconfirmed_for);
    neighbours.into_iter().map(|neighbour| neighbour.address)
}
