//! Chooses the peers that get link echoes on interfaces without heartbeats.
//!
//! The other hosts there get ARP or neighbour discovery, which has no payload, so a NIC that corrupts payloads would look
//! healthy. A peer sends a damaged echo back, and the [pinger](super::pinger) then uses ICMP instead. These echoes do not
//! count for loss, since a clean way to a peer would hide a lossy one to the router.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use redirector_config::{Config, Prefix};
use redirector_node::eligibility::meter::{Role, Target};
use redirector_types::node::NodeId;

use super::client_side::can_ping;

/// Most addresses of peers that get echoes on an interface. One still replies if a peer is dead.
const PEERS_MAX: usize = 2;

/// Returns the peers in the `subnets` of those interfaces whose `targets` measure loss, but include no peer.
pub(super) fn choose(
    config: &Config,
    targets: &[Target],
    subnets: &[(String, Prefix)],
    peers: &BTreeMap<IpAddr, NodeId>,
) -> Vec<Target> {
    let measured = targets.iter().filter(|target| target.role.counts_for_loss());
    let mut interfaces: BTreeSet<&String> = measured.map(|target| &target.interface).collect();
    for target in targets.iter().filter(|target| matches!(target.role, Role::Peer(_))) {
        interfaces.remove(&target.interface);
    }
    // An echo comes from this member's address, so it has the IP version of the members.
    let can_echo = |host: IpAddr| config.members.iter().all(|member| member.address.is_ipv4() == host.is_ipv4());

    let mut chosen = Vec::new();
    for interface in interfaces {
        let is_on_link = |host: IpAddr| subnets.iter().any(|(name, subnet)| name == interface && subnet.contains(host));
        let usable =
            peers.iter().filter(|(host, _)| is_on_link(**host) && can_echo(**host) && can_ping(**host, config));
        for (&address, &peer) in usable.take(PEERS_MAX) {
            chosen.push(Target { interface: interface.clone(), address, role: Role::Peer(peer) });
        }
    }
    chosen
}
