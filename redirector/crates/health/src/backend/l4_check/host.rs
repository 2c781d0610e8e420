//! Builds and queues the frames for one backend host: L4 checks, and requests that look for [`super::symptoms`].

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::IpAddr;
use std::time::Duration;

use redirector_base::net::arp_nd;
use redirector_base::net::arp_nd::socket::Segment;
use redirector_base::net::packet_socket::PacketSocket;
use redirector_base::netlink::loopback::LOOPBACK;
use redirector_ebpf::tables::path::kind;
use redirector_node::path_health::host_check::{DueCheck, HostCheck};
use redirector_node::path_health::l4_plan::{is_neighbour, own_address};
use redirector_tables::address::{ip, mac_bytes};
use redirector_tables::desired::checks::{CHECK_TTL, CheckedHost, CheckedService, Expected};
use redirector_types::time::Time;

use super::packet::{self, ROUTED_TTL, Request, Secret};
use crate::backend::probe::ProbeResults;
use crate::path_frame::FrameAddresses;

/// Least time between two requests that look for the same symptom.
const SYMPTOM_INTERVAL: Duration = Duration::from_secs(1);

/// Symptom intervals between two ARP or ND probes for a VIP, while the host does not *claim* (answer for) any VIP.
const CLAIM_INTERVALS: u32 = 5;

/// Symptom intervals until a symptom expires. There are several, so that one lost response does not hide it.
const SYMPTOM_LIFETIME: u32 = 4;

/// The sockets of the interfaces that lead to hosts, by index.
#[derive(Default)]
pub(super) struct Sockets {
    /// Each with the frames to send next.
    pub(super) interfaces: BTreeMap<u32, (PacketSocket, Frames)>,
    /// The interfaces on which hosts are asked by ARP or neighbour discovery.
    pub(super) segments: BTreeMap<u32, Segment>,
}

/// The frames to send next: the first `count` buffers. Buffers are reused, since there are thousands per second.
#[derive(Default)]
pub(super) struct Frames {
    pub(super) buffers: Vec<Vec<u8>>,
    pub(super) count: usize,
}

impl Frames {
    /// Returns the buffer for one more frame. The caller must overwrite its old contents.
    fn add(&mut self) -> &mut Vec<u8> {
        if self.count == self.buffers.len() {
            self.buffers.push(Vec::new());
        }
        self.count += 1;
        &mut self.buffers[self.count - 1]
    }
}

/// A host and the state of its checks.
pub(super) struct Host {
    /// The id in its packets.
    id: u16,
    secret: Secret,
    pub(super) checks: CheckedHost,
    pub(super) state: HostCheck<ProbeResults>,
    /// MAC address of the next hop.
    pub(super) mac: [u8; 6],
    /// Whether this node held its source NAT address at the last request.
    pub(super) holds_source: bool,
    /// The unreachable service that caused the last request to the host's own address, and when.
    asked_directly: Option<(CheckedService, Time)>,
    /// When to probe next whether it claims a VIP.
    claim_probe_due: Time,
}

impl Host {
    pub(super) fn new(id: u16, secret: Secret, checks: CheckedHost, state: HostCheck<ProbeResults>) -> Self {
        Self {
            id,
            secret,
            checks,
            state,
            mac: [0; 6],
            holds_source: false,
            asked_directly: None,
            claim_probe_due: Time::ZERO,
        }
    }

    /// Returns whether it is this node.
    pub(super) fn is_local(&self) -> bool {
        self.checks.path.kind == kind::LOCAL
    }

    /// Returns the index of the interface under which its frames are queued.
    pub(super) fn queue_index(&self) -> u32 {
        if self.is_local() { LOOPBACK } else { self.checks.ifindex }
    }

    fn symptom_interval(&self) -> Duration {
        self.state.interval().max(SYMPTOM_INTERVAL)
    }

    /// Returns when a symptom that is seen now expires.
    pub(super) fn symptom_end(&self, now: Time) -> Time {
        now + self.symptom_interval() * SYMPTOM_LIFETIME
    }

    /// Queues the frames of a request, and those that look for symptoms if they are due.
    pub(super) fn queue_request(&mut self, due_check: &DueCheck, now: Time, sockets: &mut Sockets) {
        let DueCheck { service, asks_neighbour } = due_check;
        self.queue(Request::Syn, service, sockets);
        if service.expected == Expected::OpenUdpPort {
            self.queue(Request::Datagram, service, sockets);
        }
        if *asks_neighbour {
            self.queue_arp_nd(self.neighbour_request(service), sockets);
        }
        // The symptoms below concern VIPs on the host, and a host behind NAT has none.
        if self.checks.path.is_translated() {
            return;
        }
        let is_direct_request_due = self.asked_directly.is_none_or(|(_, at)| now >= at + SYMPTOM_INTERVAL);
        if self.state.is_unreachable(service) && is_direct_request_due {
            self.asked_directly = Some((*service, now));
            self.queue_directly(Request::Syn, sockets);
        }
        if now >= self.claim_probe_due && is_neighbour(&self.checks) {
            self.claim_probe_due = now + self.symptom_interval() * CLAIM_INTERVALS;
            // One VIP of each family is enough: the settings for ARP are the same for all addresses of a host.
            for vip in self.state.first_vips() {
                self.queue_arp_nd(arp_nd::packet::probe(vip, mac_bytes(self.checks.mac), 0), sockets);
            }
        }
    }

    /// Probes sooner after the host has claimed a VIP, so that the symptom does not expire between two probes.
    pub(super) fn note_claim(&mut self, now: Time) {
        self.claim_probe_due = self.claim_probe_due.min(now + SYMPTOM_INTERVAL);
    }

    /// Returns the VIP that caused a request to the host's own address, if that is still unreachable.
    pub(super) fn unreachable_vip(&self) -> Option<IpAddr> {
        self.asked_directly.filter(|(service, _)| self.state.is_unreachable(service)).map(|(service, _)| service.vip)
    }

    /// Returns an ARP or ND request for the host. A probe without a source address (RFC 5227) is the last resort: a
    /// host that is just coming up would see it as an address conflict.
    fn neighbour_request(&self, service: &CheckedService) -> Vec<u8> {
        let CheckedHost { next_hop, mac, snat_source, .. } = self.checks;
        let mac = mac_bytes(mac);
        let source = if next_hop.is_ipv6() { link_local(mac) } else { service.source };
        match arp_nd::packet::request(source, mac, next_hop, Some(self.mac)) {
            // A request updates the host's entry for its source. A peer may hold this node's source NAT address now.
            Some(request) if Some(source) != snat_source => request,
            _ => arp_nd::packet::probe(next_hop, mac, 0),
        }
    }

    /// Queues an ARP or ND frame. Only this host gets it.
    fn queue_arp_nd(&self, mut frame: Vec<u8>, Sockets { interfaces, segments }: &mut Sockets) {
        let CheckedHost { ifindex, interface, mac, .. } = &self.checks;
        if let Entry::Vacant(missing) = segments.entry(*ifindex) {
            match Segment::open(interface, mac_bytes(*mac)) {
                Ok(segment) => drop(missing.insert(segment)),
                Err(error) => return tracing::error!(interface, %error, "cannot send ARP and ND probes to next hops"),
            }
        }
        frame[..6].copy_from_slice(&self.mac);
        if let Some((_, frames)) = interfaces.get_mut(ifindex) {
            *frames.add() = frame;
        }
    }

    /// Queues a request to a service, through the path.
    pub(super) fn queue(&self, request: Request, service: &CheckedService, sockets: &mut Sockets) {
        let Some((_, frames)) = sockets.interfaces.get_mut(&self.queue_index()) else { return };
        self.write(request, service, frames);
    }

    /// Adds the frames of a request: one, or two while this node does not hold its [source NAT address](super::snat).
    pub(super) fn write(&self, request: Request, service: &CheckedService, frames: &mut Frames) {
        if let Some(source) = self.checks.snat_source {
            let addresses = self.addresses(source, service.vip);
            packet::write(frames.add(), request, self.secret.for_snat(), self.id, service.port, ROUTED_TTL, &addresses);
            if self.holds_source || service.source == source || self.state.has_failed(service) {
                return;
            }
        }

        let addresses = self.addresses(service.source, service.vip);
        let ttl = if self.checks.path.is_translated() { ROUTED_TTL } else { CHECK_TTL };
        packet::write(frames.add(), request, self.secret, self.id, service.port, ttl, &addresses);
    }

    /// Queues a request to the unreachable service's port at the host's own address, without the path's tunnel. A
    /// firewall is most likely open at that port.
    pub(super) fn queue_directly(&self, request: Request, sockets: &mut Sockets) {
        let Some((service, _)) = self.asked_directly else { return };
        let Some((_, frames)) = sockets.interfaces.get_mut(&self.queue_index()) else { return };
        let path = &self.checks.path;
        let target = own_address(&self.checks);
        let source = match service.source {
            source if source.is_ipv6() == target.is_ipv6() => source,
            _ if !path.is_tunnel() => return,
            _ => ip(&path.local, path.outer_v6 != 0),
        };
        let addresses = FrameAddresses { tunnel: None, is_for_node: false, ..self.addresses(source, target) };
        packet::write(frames.add(), request, self.secret, self.id, service.port, ROUTED_TTL, &addresses);
    }

    fn addresses(&self, source: IpAddr, target: IpAddr) -> FrameAddresses {
        FrameAddresses {
            target_mac: self.mac,
            ..FrameAddresses::over(&self.checks.path, self.checks.mac, source, target)
        }
    }
}

/// Returns the link-local address of a MAC address (RFC 4291, appendix A). As a source, it passes a firewall that
/// blocks the nodes' other addresses.
fn link_local([a, b, c, d, e, f]: [u8; 6]) -> IpAddr {
    [0xfe, 0x80, 0, 0, 0, 0, 0, 0, a ^ 2, b, c, 0xff, 0xfe, d, e, f].into()
}
