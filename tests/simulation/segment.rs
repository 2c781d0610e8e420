//! The segment of the VIPs: ARP between the nodes, the address that clients have, and the invariant that it works.

use std::collections::BTreeMap;
use std::net::IpAddr;

use fixtures::random::Random;
use redirector_node::addresses::holder::{AddressInput, Claim};
use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::SECOND;
use super::foreign_host::ForeignHost;
use super::host::Host;
use super::timeline::time;
use super::world::World;

/// A new cluster serves its VIPs after this time, in ns.
const BOOT_TIME: u64 = 8 * SECOND;

#[derive(Default)]
pub(crate) struct Segment {
    /// The node whose NIC in this segment is dead. Its heartbeats use another one.
    pub dead_nic: Option<NodeId>,
    /// The node without a carrier towards the clients. It has its source addresses on another NIC.
    pub unplugged: Option<NodeId>,
    /// Whether ARP passes where the network is cut, as with a firewall between the nodes.
    pub spans_cuts: bool,
    /// A host outside the cluster that has, or has had, one of the VIPs.
    pub foreign_host: Option<ForeignHost>,
    /// For each VIP, the node that clients and backends send to: the last one whose announcement they got.
    announcers: BTreeMap<IpAddr, NodeId>,
    /// How often clients were sent to another node for the VIP of the services.
    pub vip_moves: u64,
    /// Whether the VIPs have ever been served.
    was_served: bool,
}

impl Segment {
    pub(crate) fn announcer(&self, vip: IpAddr) -> Option<NodeId> {
        self.announcers.get(&vip).copied()
    }
}

impl World {
    fn is_on_segment(&self, host: &Host, vip: IpAddr) -> bool {
        let is_unplugged = vip == self.vip && self.segment.unplugged == Some(host.id);
        host.forwards() && self.segment.dead_nic != Some(host.id) && !is_unplugged
    }

    fn hears(&self, from: usize, to: usize, vip: IpAddr) -> bool {
        let from = &self.hosts[from];
        let to = &self.hosts[to];
        let is_open = self.segment.spans_cuts || self.network.is_open(from.id, to.id);
        // The frames of one millisecond share their fate.
        let mut random = Random::new(self.now + (u64::from(from.id.0) << 8 | u64::from(to.id.0)));
        let is_open = is_open && !self.network.link_drops(Some(from.id), Some(to.id), &mut random);
        from.id != to.id && self.is_on_segment(from, vip) && self.is_on_segment(to, vip) && is_open
    }

    /// Sends a probe of a host, which gets the response at once.
    pub(super) fn probe(&mut self, at: usize, vip: IpAddr) {
        for holder in self.holders_of(vip).into_iter().map(|id| usize::from(id) - 1) {
            if !self.hears(at, holder, vip) {
                continue;
            }
            if vip.is_ipv6() {
                // The advertisement goes to all hosts (RFC 4861, section 7.2.4).
                self.announce(holder, vip);
            } else if self.hears(holder, at, vip) {
                self.deliver_claim(at, reply_of(self.hosts[holder].id, vip));
            }
        }
        self.probe_foreign_host(at, vip);
    }

    /// Sends a probe that makes a holder without an agent release a floating VIP.
    pub(super) fn evict(&mut self, at: usize, vip: IpAddr) {
        for other in 0..self.hosts.len() {
            let time = self.hosts[other].time(self.now);
            if self.hears(at, other, vip)
                && let Some(plane) = &mut self.hosts[other].plane
            {
                plane.handle_eviction(vip, time);
            }
        }
        self.probe(at, vip);
    }

    /// Sends an announcement of a host to the clients and the other hosts.
    pub(super) fn announce(&mut self, at: usize, vip: IpAddr) {
        let id = self.hosts[at].id;
        if !self.is_on_segment(&self.hosts[at], vip) {
            return;
        }
        if self.segment.announcers.insert(vip, id) != Some(id) {
            self.log(format_args!("n{id} announces {vip}"));
            self.segment.vip_moves += u64::from(vip == self.vip);
        }
        if let Some(foreign) = self.segment.foreign_host.as_mut().filter(|foreign| foreign.vip == vip) {
            foreign.has_clients_since = None;
        }
        for other in 0..self.hosts.len() {
            if self.hears(at, other, vip) {
                self.deliver_claim(other, Claim { is_broadcast: true, ..reply_of(id, vip) });
            }
        }
    }

    /// Sends a release request of a host to the holder of a VIP.
    pub(super) fn request_release(&mut self, at: usize, holder: usize, vip: IpAddr) {
        if self.hears(at, holder, vip) {
            self.deliver_frame(holder, AddressInput::ReleaseRequested(vip));
        }
    }

    pub(super) fn deliver_claim(&mut self, at: usize, claim: Claim) {
        self.deliver_frame(at, AddressInput::Claim(claim));
    }

    fn deliver_frame(&mut self, at: usize, input: AddressInput) {
        let host = &mut self.hosts[at];
        let time = host.time(self.now);
        let is_running = host.is_agent_running();
        if let (Some(plane), Some(agent), true) = (&mut host.plane, &mut host.agent, is_running) {
            agent.handle_address(input, plane, Time::from_nanos(time));
        }
    }

    fn is_served(&self, vip: IpAddr) -> bool {
        let works = |id: NodeId| self.is_on_segment(self.host(id), vip);
        self.holders_of(vip).into_iter().any(works) && self.segment.announcer(vip).is_some_and(works)
    }

    /// Returns whether a node answers ARP for each VIP, and clients send to a live node.
    pub(super) fn are_vips_served(&self) -> bool {
        let serves = self.hosts.iter().any(|host| host.forwards() && host.is_serving);
        serves && self.segment.announcers.keys().copied().chain([self.vip]).all(|vip| self.is_served(vip))
    }

    /// Checks that the VIPs are served whenever requests must succeed.
    pub(super) fn check_vip_is_served(&mut self) {
        if self.are_vips_served() {
            self.segment.was_served = true;
            return;
        }
        if !self.segment.was_served && self.now < BOOT_TIME {
            return;
        }
        if let Some(exemption) = self.timeline.promise().request_exemption(time(self.now)) {
            return self.checks.tally.excuse(exemption);
        }
        let announcers = &self.segment.announcers;
        let status = self.cluster_status();
        self.checks.fail(format_args!("a VIP is not served: clients send to {announcers:?}\n{status}"));
    }
}

/// Returns the reply of a node to a probe. Its MAC address ends with its id.
fn reply_of(node: NodeId, vip: IpAddr) -> Claim {
    let sender = [2, 0, 0, 0, 0, node.0];
    Claim { vip, peer: Some(node), sender, is_foreign: false, is_on_own_interface: true, is_broadcast: false }
}
