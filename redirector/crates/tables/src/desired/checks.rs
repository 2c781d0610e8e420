//! The targets of the health checks on each path to a backend: L4 checks of its services' ports, and configured probes.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use redirector_config::{L4CheckTiming, ProbeConfig};
use redirector_ebpf::tables::Path;

/// The discard port, for checks that need any response. A host that does not listen there still responds with a RST.
pub const DISCARD: u16 = 9;

/// TTL of checks and probes to a VIP. It reaches a container on the backend, but does not last for the way back to a
/// node. Otherwise a backend that lacks the VIP could forward the check, and another backend would answer it.
pub const CHECK_TTL: u8 = 2;

/// The services that the end of a path must serve.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct L4Checks {
    /// The end of the path.
    pub host: CheckedHost,
    /// The ports of the services, each with its service's id. At least one.
    pub services: Vec<(u16, CheckedService)>,
}

/// A host, as a path reaches it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct CheckedHost {
    /// The path. Its MTU does not matter.
    pub path: Path,
    /// The neighbour to whose MAC address the checks are sent.
    pub next_hop: IpAddr,
    /// Name of the interface on which the checks are sent.
    pub interface: String,
    /// The kernel's index of the interface.
    pub ifindex: u32,
    /// The interface's MAC address.
    pub mac: u64,
    /// The address from which the host gets this node's flows, in mode `snat`.
    pub snat_source: Option<IpAddr>,
    /// The pool's timing of L4 checks, or the default for backends on nodes.
    pub timing: L4CheckTiming,
}

/// A service, as a path's end must serve it. Ordered by VIP and port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CheckedService {
    /// Destination of the check: the VIP, or the backend's address if the path translates it.
    pub vip: IpAddr,
    /// Destination port, in host byte order.
    pub port: u16,
    /// The response that counts as success.
    pub expected: Expected,
    /// Address of this node for the responses, of the VIP's family. In mode `snat`, it is only a fallback.
    pub source: IpAddr,
}

impl CheckedService {
    /// Returns whether it is a UDP service with the port and the family of this address.
    pub fn is_udp_at(&self, address: SocketAddr) -> bool {
        self.expected == Expected::OpenUdpPort && self.port == address.port() && self.vip.is_ipv6() == address.is_ipv6()
    }
}

/// The response that shows that a service is alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Expected {
    /// The port accepts connections.
    Connection,
    /// Something responds at the VIP. For ranges of ports, of which only some may be open, and for ICMP.
    Response,
    /// Something responds at the VIP, and no ICMP error tells that the UDP port is closed.
    OpenUdpPort,
}

/// What to probe, where, and how often.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Target {
    /// The backend's own probe, or else that of its pool.
    pub probe: ProbeConfig,
    /// The address where the path ends.
    pub address: IpAddr,
    /// The next hop, which the ARP or ND probe asks for.
    pub next_hop: IpAddr,
    /// Name of the path's interface on this host.
    pub interface: String,
    /// Whether the kernel's routes choose the interface: the path uses a VLAN without an interface, or ends on this host.
    pub follows_routes: bool,
    /// The source of a probe that must reach this host's own server at a VIP, although local clients are balanced.
    pub local_source: Option<IpAddr>,
    /// The interface's MAC address.
    pub mac: [u8; 6],
    /// The user as which a command runs.
    pub check_user: String,
    /// The path to the VIPs, if the probe goes there and not to `address`.
    pub vips: Option<VipPath>,
    /// Whether the probe may ask for a role, so that the target must not be used without a result.
    pub may_select_role: bool,
    /// Whether ARP or ND must tell a filtered port from a dead host, since no L4 check does.
    pub checks_host: bool,
}

impl Target {
    /// Returns the target of a probe that goes to this host's loopback address.
    pub fn local(probe: ProbeConfig, is_v6: bool, check_user: &str) -> Self {
        let address = if is_v6 { Ipv6Addr::LOCALHOST.into() } else { Ipv4Addr::LOCALHOST.into() };
        let interface = "lo".to_owned();
        let check_user = check_user.to_owned();
        Self {
            probe,
            address,
            next_hop: address,
            interface,
            follows_routes: false,
            local_source: None,
            mac: [0; 6],
            check_user,
            vips: None,
            may_select_role: true,
            checks_host: false,
        }
    }
}

/// A path to VIPs.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct VipPath {
    /// The path. Its MTU does not matter.
    pub path: Path,
    /// The kernel's index of its interface.
    pub ifindex: u32,
    /// The interface's MAC address.
    pub mac: u64,
    /// The VIPs, at least one.
    pub vips: Vec<ProbedVip>,
}

/// A VIP of a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ProbedVip {
    /// The destination of the probe.
    pub address: IpAddr,
    /// This node's source address, of the same family.
    pub source: IpAddr,
}
