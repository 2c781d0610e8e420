//! Finds hosts outside the cluster that answer for a VIP, such as the old load balancer. It uses no clock or socket.
//!
//! Such a host is known by its MAC address, which is not that of a member. This node knows the members' addresses only on
//! interfaces over which it forwards to all of them by MAC address. On other interfaces, every host counts as a member.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use redirector_base::net::arp_nd::packet::Mac;
use redirector_config::{Config, Forward, MemberConfig};
use redirector_dataplane::maps::Maps;
use redirector_tables::address::mac_word;
use redirector_types::time::Time;

/// Interval of the probes that find out whether a foreign host still answers.
const INTERVAL: Duration = Duration::from_secs(1);

/// A claim counts for this time, so that one lost reply does not hide it.
const LIFETIME: Duration = Duration::from_millis(2_500);

/// A shorter claim is not named: a member with a new MAC address looks foreign until this node has learnt that.
const DURATION_MIN: Duration = Duration::from_millis(900);

/// Most VIPs whose claims are kept. `status` lists no more.
const CLAIMS_MAX: usize = 100;

/// Returns the interfaces on which this node knows the MAC addresses of all members.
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

#[derive(Clone, Copy, Debug)]
struct Claim {
    mac: Mac,
    first: Time,
    last: Time,
    probe_due: Time,
}

/// The claims of foreign hosts. The VIP thread writes them, and the agent reads them.
#[derive(Clone, Debug, Default)]
pub(super) struct ForeignClaims(Arc<Mutex<BTreeMap<IpAddr, Claim>>>);

impl ForeignClaims {
    /// Records that a foreign host has answered for a VIP, or announced it.
    pub(super) fn note(&self, vip: IpAddr, mac: Mac, now: Time) {
        let mut claims = self.0.lock();
        if claims.len() < CLAIMS_MAX || claims.contains_key(&vip) {
            let first = claims.get(&vip).map_or(now, |claim| claim.first);
            claims.insert(vip, Claim { mac, first, last: now, probe_due: now + INTERVAL });
        }
    }

    /// Returns when [`Self::take_probes`] must be called next.
    pub(super) fn due(&self) -> Option<Time> {
        self.0.lock().values().map(|claim| claim.probe_due).min()
    }

    /// Returns the VIPs to probe for now, and forgets old claims.
    pub(super) fn take_probes(&self, now: Time) -> Vec<IpAddr> {
        let mut claims = self.0.lock();
        let mut probes = Vec::new();
        claims.retain(|_, claim| now < claim.last + LIFETIME);
        for (vip, claim) in claims.iter_mut().filter(|(_, claim)| claim.probe_due <= now) {
            claim.probe_due = now + INTERVAL;
            probes.push(*vip);
        }
        probes
    }

    /// Returns the VIPs for which a foreign host keeps answering, each with its MAC address.
    pub(super) fn persistent(&self) -> Vec<(IpAddr, Mac)> {
        let is_persistent = |(_, claim): &(&IpAddr, &Claim)| claim.last - claim.first >= DURATION_MIN;
        self.0.lock().iter().filter(is_persistent).map(|(vip, claim)| (*vip, claim.mac)).collect()
    }
}
