//! Tells members from hosts outside the cluster that answer for a VIP.
//!
//! Such a host is known by its MAC address, which is not that of a member. The maps have the members' addresses on the
//! interfaces over which this node forwards to them. Their agents report the others.

use std::collections::BTreeSet;

use redirector_base::net::arp_nd::packet::Mac;
use redirector_config::{Config, Forward, MemberConfig};
use redirector_dataplane::maps::Maps;
use redirector_tables::address::mac_word;

/// The MAC addresses that the agents of the peers have reported.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReportedMacs {
    pub(crate) macs: BTreeSet<Mac>,
    /// Whether a peer serves that cannot report its addresses. Outside the [`known_interfaces`], any host may be that peer.
    pub(crate) has_unknown_peer: bool,
}

/// Returns the interfaces for which the maps have the MAC addresses of all members.
pub(super) fn known_interfaces(config: &Config) -> BTreeSet<String> {
    let is_neighbour = |member: &MemberConfig, name: &str| {
        let has_link = member.links.iter().any(|link| link.interface.as_str() == name && link.next_hop == link.address);
        member.id == config.node.id || member.forward == Forward::L2 && (member.interface.as_str() == name || has_link)
    };
    let names = config.interfaces.iter().map(|interface| &interface.name);
    names.filter(|name| config.members.iter().all(|member| is_neighbour(member, name))).cloned().collect()
}

/// Returns whether a MAC address is one of this node or of a peer. It is if the maps cannot be read.
pub(super) fn is_member(maps: &Maps, mac: Mac) -> bool {
    let word = mac_word(mac);
    !matches!(maps.peer_macs.get(&word, 0), Err(aya::maps::MapError::KeyNotFound))
        || maps.interfaces.iter().flatten().any(|interface| interface.mac == word)
}
