//! A host outside the cluster that answers for a VIP, such as the old load balancer.

use std::net::IpAddr;

use promises::outage;
use redirector_node::addresses::holder::Claim;

use crate::nanos;
use crate::world::World;

pub(crate) const FOREIGN_MAC: [u8; 6] = [2, 0xf0, 0, 0, 0, 1];

/// Longest time for which clients send to a foreign host instead of the cluster, after the last disturbance. A holder
/// replies to at most one claim per second.
const DIVERSION_MAX: u64 = nanos(outage::NEIGHBOUR_CHANGE);

/// A foreign host. It reaches all nodes, also in a partition.
pub(crate) struct ForeignHost {
    pub vip: IpAddr,
    /// Whether it still has the VIP.
    pub is_answering: bool,
    /// Whether the nodes must leave the VIP to it: it has had the VIP first, and the VIP has no `preempt`.
    pub has_priority: bool,
    /// Since when clients have its MAC address. `None` after an announcement of a node.
    pub has_clients_since: Option<u64>,
}

impl World {
    /// Lets the foreign host respond to the probe of a node. It does not answer in XDP, so it is later than any node.
    pub(super) fn probe_foreign_host(&mut self, at: usize, vip: IpAddr) {
        if !self.segment.foreign_host.as_ref().is_some_and(|foreign| foreign.vip == vip && foreign.is_answering) {
            return;
        }
        if vip.is_ipv6() {
            // The advertisement goes to all hosts (RFC 4861, section 7.2.4).
            self.announce_foreign_host();
        } else {
            self.deliver_claim(at, reply(vip));
        }
    }

    /// Sends an announcement of the foreign host to the clients and the nodes.
    pub(super) fn announce_foreign_host(&mut self) {
        let Some(foreign) = &mut self.segment.foreign_host else { return };
        foreign.has_clients_since.get_or_insert(self.now);
        let vip = foreign.vip;
        for at in 0..self.hosts.len() {
            self.deliver_claim(at, reply(vip));
        }
    }

    /// Checks that no node takes the VIP from a foreign host with priority, and that the cluster gets the clients otherwise.
    pub(super) fn check_foreign_host(&mut self) {
        let Some(foreign) = &self.segment.foreign_host else { return };
        let vip = foreign.vip;
        let holders = self.holders_of(vip);
        let is_overdue = |since: u64| self.now - since.max(self.last_disturbance) > DIVERSION_MAX;
        if foreign.has_priority && foreign.is_answering {
            if !holders.is_empty() {
                self.checks.fail(format_args!("{holders:?} have taken {vip} from a foreign host"));
            }
        } else if foreign.has_clients_since.is_some_and(is_overdue) {
            self.checks.fail(format_args!("clients still send to a foreign host; {vip} is held by {holders:?}"));
        }
    }
}

fn reply(vip: IpAddr) -> Claim {
    Claim { vip, peer: None, sender: FOREIGN_MAC, is_foreign: true, is_on_own_interface: true, is_broadcast: false }
}
