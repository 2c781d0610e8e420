//! Distinguishes members from hosts outside the cluster that answer for a VIP.
//!
//! A foreign host is recognized by its MAC address. The maps have the members' MACs on the interfaces over which this
//! node forwards to them. The members' agents report their other MACs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use redirector_base::net::arp_nd::packet::Mac;
use redirector_config::{Config, Forward, MemberConfig};
use redirector_dataplane::maps::Maps;
use redirector_status::problem::{ClusterProblem, ProblemKind};
use redirector_tables::address::mac_word;
use redirector_types::node::NodeId;

/// The MAC addresses that the agents of the peers have reported, each with its peer and the IP addresses of that host.
pub(crate) type ReportedMacs = BTreeMap<Mac, (NodeId, BTreeSet<IpAddr>)>;

/// Returns the interfaces on which this node can learn the MAC addresses of all members.
pub(super) fn known_interfaces(config: &Config) -> BTreeSet<String> {
    let is_neighbour = |member: &MemberConfig, name: &str| {
        let has_link = member.links.iter().any(|link| link.interface.as_str() == name && link.next_hop == link.address);
        member.id == config.node.id || member.forward == Forward::L2 && (member.interface.as_str() == name || has_link)
    };
    let names = config.interfaces.iter().map(|interface| &interface.name);
    // Without a certificate, the agents cannot report to each other.
    let gets_reports = config.cluster.identity.is_some();
    names
        .filter(|name| gets_reports || config.members.iter().all(|member| is_neighbour(member, name)))
        .cloned()
        .collect()
}

/// Returns whether an answer for a VIP comes from its holder, and not from a host that has this address itself.
pub(super) fn is_holder(maps: &Maps, reported: &ReportedMacs, mac: Mac, vip: IpAddr, is_managed: bool) -> bool {
    let word = mac_word(mac);
    let is_peer = if is_managed {
        // The controller may have assigned a host's own address as a VIP before it joined. Only its report shows that.
        reported.get(&mac).is_some_and(|(_, own)| !own.contains(&vip))
    } else {
        reported.contains_key(&mac) || !matches!(maps.peer_macs.get(&word, 0), Err(aya::maps::MapError::KeyNotFound))
    };
    is_peer || maps.interfaces.iter().any(|interface| interface.mac == word)
}

pub(super) fn conflict(vip: IpAddr, mac: Mac) -> ClusterProblem {
    let mac = mac.map(|byte| format!("{byte:02x}")).join(":");
    let cause = format!("the host with the MAC address {mac} answers for it, and is no node: remove the VIP there");
    ClusterProblem::new(ProblemKind::VipConflict, vip.to_string(), cause, format!("ip neighbour | grep {mac}"))
}
