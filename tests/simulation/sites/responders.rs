//! What comes back when a node pings, checks or probes another host of the site.

use std::net::IpAddr;

use fixtures::random::Random;
use redirector_config::Protocol;
use redirector_node::addresses::floating::HostEligibility;
use redirector_node::path_health::host_check::ResponseKind;
use redirector_policy::backend::verdict::{BackendVerdict, ServerState};
use redirector_tables::desired::checks::{CheckedService, DISCARD, Expected};
use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::fabrics::Fabrics;
use super::layout::{ServerId, port};
use super::servers::Servers;
use super::{Health, Kind, Layout, Site};
use crate::agent::{ROUTER, Responders};
use crate::network::Network;
use crate::{Failure, MS};

/// The rounds of pings and of L4 checks are multiples of this time.
pub(super) const CHECK_STEP: u64 = 10 * MS;

/// The closed UDP ports of a host are checked in turn, at this pace.
const CLOSED_UDP_PACE: u64 = 1100 * MS;

/// The checks of this many closed UDP ports fit into the settling time.
const PROMPT_UDP_PORTS: usize = 2;

/// The site, as one node reaches it.
struct SiteFrom<'a> {
    node: NodeId,
    servers: &'a Servers,
    fabrics: &'a Fabrics,
    network: &'a Network,
    /// The nodes whose kernels run.
    running: &'a [NodeId],
    has_carrier: bool,
    is_blocked: bool,
    is_cut_from_backends: bool,
    lost_server: Option<ServerId>,
    /// The port at which servers have both TCP and UDP services.
    shared_port: Option<u16>,
    random: &'a mut Random,
}

/// A host of the site.
enum Remote {
    Router,
    /// A node. In some kinds of sites, it has the server of the same number.
    Node(NodeId),
    Server(ServerId),
}

impl Remote {
    /// Reverses the addresses of the [layout](super::Layout).
    fn at(address: IpAddr) -> Self {
        match address {
            ROUTER => Self::Router,
            IpAddr::V4(address) => match address.octets() {
                [.., 0, node] => Self::Node(NodeId(node)),
                [.., server] => Self::Server(server),
            },
            IpAddr::V6(address) => Self::Server(address.octets()[15]),
        }
    }
}

impl SiteFrom<'_> {
    /// Returns whether a request reaches a host that is alive, and its response gets back.
    fn has_round_trip(&mut self, host: IpAddr) -> bool {
        let (is_reachable, peer) = match Remote::at(host) {
            Remote::Node(node) if node == self.node => return true,
            Remote::Node(peer) => {
                (self.network.is_open_both_ways(self.node, peer) && self.running.contains(&peer), Some(peer))
            }
            Remote::Router => (self.has_carrier, None),
            Remote::Server(server) if self.is_cut_from_backends || self.lost_server == Some(server) => return false,
            Remote::Server(server) => (self.servers.health(server) != Health::Dead && self.fabrics.reach(host), None),
        };
        let me = Some(self.node);
        is_reachable
            && !self.is_blocked
            && !self.network.link_drops(me, peer, self.random)
            && !self.network.link_drops(peer, me, self.random)
    }

    fn health(&self, host: IpAddr) -> Health {
        match Remote::at(host) {
            Remote::Node(NodeId(server)) | Remote::Server(server) => self.servers.health(server),
            Remote::Router => unreachable!("the router is no backend"),
        }
    }
}

impl Responders for SiteFrom<'_> {
    fn ping(&mut self, host: IpAddr) -> bool {
        self.has_round_trip(host)
    }

    fn check_service(&mut self, host: IpAddr, service: &CheckedService) -> &'static [ResponseKind] {
        use ResponseKind::{Accepted, DatagramRefused, Refused};
        let is_open = service.port != DISCARD && self.health(host).serves(usize::from(service.port - port(0)));
        let has_response = self.has_round_trip(host) && self.health(host) != Health::Filtered;
        if service.expected != Expected::OpenUdpPort {
            return match (has_response, is_open) {
                (false, _) => &[],
                (true, true) => &[Accepted],
                (true, false) => &[Refused],
            };
        }

        // A UDP service gets a datagram and a SYN. Its host resets that SYN, unless a TCP service has the same port.
        match (has_response, !is_open && self.has_round_trip(host)) {
            (false, false) => &[],
            (false, true) => &[DatagramRefused],
            (true, false) if is_open && self.shared_port == Some(service.port) => &[Accepted],
            (true, false) => &[Refused],
            (true, true) => &[Refused, DatagramRefused],
        }
    }

    fn probe(&mut self, host: IpAddr) -> Result<(), BackendVerdict> {
        match self.health(host) {
            _ if !self.has_round_trip(host) => Err(BackendVerdict::Down),
            Health::Up | Health::Closed(_) => Ok(()),
            Health::Busy => Err(BackendVerdict::Busy),
            Health::FailsProbe => Err(BackendVerdict::NotReady(ServerState::Unhealthy)),
            Health::Refusing | Health::RefusesProbe => Err(BackendVerdict::NotReady(ServerState::Refusing)),
            Health::Filtered | Health::Dead => Err(BackendVerdict::Down),
        }
    }
}

impl Site {
    /// Lets time pass in the cluster. Agents check their paths and links, but clients send nothing.
    pub(super) fn advance_cluster(&mut self, time: u64) -> Result<(), Failure> {
        for _ in 0..time / CHECK_STEP {
            self.world.advance(CHECK_STEP)?;
            self.run_checks();
            if self.checks_problems && self.world.status_checks.is_due() {
                self.trace_connections();
                self.check_problems();
            }
        }
        Ok(())
    }

    /// Gives the services of a server that has refused them the time that the checks of its UDP ports take.
    pub(super) fn expect_late_udp_checks(&mut self, server: ServerId) {
        let Layout { pools, services, .. } = &self.layout;
        let has_server = |pool: usize| pools[pool].servers.contains(&server);
        let served = || services.iter().enumerate().filter(|(_, service)| has_server(service.pool));
        let udp_ports = served().filter(|(_, service)| service.protocol == Protocol::Udp).count();
        for (index, service) in served() {
            let mut turns = udp_ports.saturating_sub(PROMPT_UDP_PORTS);
            // Without a TCP port in its pool, the backend stays down for 2.5 s after the last ICMP error, which is three
            // turns, and then for the 2 s that each backend must be healthy.
            if services.iter().all(|other| other.pool != service.pool || other.protocol == Protocol::Udp) {
                turns += 2;
            }
            self.rechecked_at.insert(index, self.world.now + CLOSED_UDP_PACE * turns as u64);
        }
    }

    /// Lets each node send the pings, L4 checks and probes that are due, and runs its timer of paths.
    fn run_checks(&mut self) {
        let Self { world, layout, servers, fabrics, .. } = self;
        let running: Vec<NodeId> = world.hosts.iter().filter(|host| host.forwards()).map(|host| host.id).collect();
        for host in world.hosts.iter_mut().filter(|host| !host.paused) {
            let time = host.time(world.now);
            if let Some(plane) = &mut host.plane {
                plane.check_paths(time);
            }
            let node = host.id;
            let is_running = host.is_agent_running();
            let Some(agent) = host.agent.as_mut().filter(|_| is_running) else { continue };

            let is_up = servers.health(node.0) == Health::Up;
            agent.local_check = if is_up { HostEligibility::Eligible } else { HostEligibility::Ineligible };
            let has_carrier = world.segment.unplugged != Some(node);
            let mut site = SiteFrom {
                node,
                // The nodes of a cluster have another NIC for all hosts but the clients.
                is_blocked: world.segment.dead_nic == Some(node) && layout.kind != Kind::Cluster,
                is_cut_from_backends: host.is_cut_from_backends,
                lost_server: host.lost_server,
                shared_port: layout.pools.iter().find_map(|pool| pool.port),
                servers,
                fabrics,
                network: &world.network,
                running: &running,
                has_carrier,
                random: &mut world.random,
            };
            agent.run_checks(&mut site, Time::from_nanos(time));
        }
    }
}
