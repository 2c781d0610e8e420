//! The settings of VIPs, services and pools. Names are those of the file, and `example.toml` explains each.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use super::text_form;
use crate::{CanaryConfig, GroupConfig, InterfaceName, PoolHealthConfig, PortRange, Prefix, ProbeConfig};

/// A virtual address, or a prefix of virtual addresses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VipConfig {
    /// The address or prefix.
    pub address: Prefix,
    /// What happens to packets that match no service.
    pub default_action: DefaultAction,
    /// What happens to echo requests if the VIP has no ICMP service.
    pub icmp_echo: Echo,
    /// How the network sends its packets to the nodes.
    pub advertise: Advertise,
    /// Interface on which the VIP holder answers ARP or neighbour discovery. `None`: the node's first one.
    pub interface: Option<InterfaceName>,
    /// Names of the nodes that may hold a floating VIP, the preferred one first. Empty: all members, in their order.
    /// With `Arp`: the nodes that come before all others.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<String>,
    /// Whether a preferred node takes a floating VIP back when it returns. With `Arp`: whether the cluster takes the
    /// VIP from a host outside the cluster.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub preempt: bool,
    /// Whether a node withdraws the route while all services of the VIP are down.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub withdraw_when_down: bool,
    /// Whether a node whose local check fails may hold a floating VIP, while no other node passes its own.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub last_resort: bool,
    /// The floating VIP with which this one moves.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub follows: Option<Prefix>,
    /// Prefix length of a floating VIP's subnet, for a holder without an address of its own there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefix_length: Option<u8>,
    /// Whether the application has one primary, which alone passes the probe of this floating VIP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub one_active: Option<bool>,
    /// The check that a node must pass to hold a floating VIP. It goes to the node itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub probe: Option<ProbeConfig>,
    /// Whether a controller manages it. A backend on a node then translates it, so the kernel does not get the address.
    #[serde(skip)]
    pub is_managed: bool,
}

impl VipConfig {
    /// Returns whether one node holds it, and answers ARP or neighbour discovery.
    pub fn has_holder(&self) -> bool {
        matches!(self.advertise, Advertise::Arp | Advertise::Floating)
    }

    /// Returns whether an application that responds to the check, but does not pass it, is a healthy replica.
    pub fn has_one_active(&self) -> bool {
        self.one_active == Some(true)
    }
}

/// How the network sends the packets of a VIP to the nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Advertise {
    /// By routes that are configured elsewhere.
    None,
    /// One node holds the VIP and answers ARP or neighbour discovery. If it fails, another node takes over.
    Arp,
    /// Every node that is ready installs a route, which BIRD or FRR announces.
    Route,
    /// As `Arp`, but nothing is balanced: the holder's own stack gets all packets.
    Floating,
    /// `Arp` in a subnet of the nodes, and `None` elsewhere. The agent that reads the text decides, so no running or
    /// committed configuration has this value.
    Auto,
}

/// What happens to packets to a VIP that match no service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum DefaultAction {
    /// XDP drops them without a response.
    Drop,
    /// Answered by a TCP RST or an ICMP error.
    Reject,
    /// Passed to the kernel.
    Pass,
}

/// What happens to echo requests to a VIP without an ICMP service. An ICMP service serves them in any case.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Echo {
    /// Answered by the node.
    Answer,
    /// Passed to the kernel, whatever the default action is.
    Pass,
    /// Dropped without a response.
    Drop,
}

/// A protocol and ports of a VIP, served by a pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServiceConfig {
    /// Name, unique among the services.
    pub name: String,
    /// Its VIP, written as in the `[[vip]]`.
    pub vip: Prefix,
    /// TCP, UDP or ICMP.
    pub protocol: Protocol,
    /// Ports in ascending order, without overlaps. [`PortRange::ANY`] alone for ICMP.
    pub ports: Vec<PortRange>,
    /// Its priority under load.
    pub priority: Priority,
    /// Whether the DSCP of a packet, if it implies a priority, overrides this one.
    pub priority_from_dscp: bool,
    /// Whether the nodes track its flows. Otherwise, any node serves a packet by its Maglev entry alone.
    pub stateful: bool,
    /// The parts of a flow by which a backend is chosen.
    pub hash: HashBy,
    /// How a new flow gets its backend.
    #[serde(default, skip_serializing_if = "Scheduler::is_hash")]
    pub scheduler: Scheduler,
    /// Whether each UDP request gets one reply, so that source NAT can reuse its port once that has come.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub one_reply: bool,
    /// The prefixes of the clients that may use it. Empty: all may.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub clients: Vec<Prefix>,
    /// Name of the pool.
    pub pool: String,
    /// Another pool that gets some of its new flows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub canary: Option<CanaryConfig>,
}

/// The parts of a flow by which a service chooses a backend. Flows that are equal in these parts reach the same one, also
/// those of other services with the same pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum HashBy {
    /// Both addresses and ports, and the protocol.
    Flow,
    /// The client's address.
    Client,
    /// The client's address and port.
    ClientPort,
    /// The service's port.
    ServicePort,
}

/// How a service chooses the backend of a new flow. All schedulers follow the weights.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Scheduler {
    /// By a consistent hash, which needs no state.
    #[default]
    Hash,
    /// The backends take turns.
    RoundRobin,
    /// The backend with the fewest open connections.
    LeastConnections,
    /// The backends take turns for each UDP datagram.
    PerDatagram,
}

impl Scheduler {
    fn is_hash(&self) -> bool {
        *self == Self::Hash
    }
}

/// The protocol of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    Tcp,
    Udp,
    /// ICMP of the VIP's family.
    Icmp,
}

/// Priorities, the most important first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Priority {
    Critical,
    High,
    Normal,
    Low,
}

/// A set of weighted backends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PoolConfig {
    /// Name, unique among the pools.
    pub name: String,
    /// How packets reach its backends.
    pub mode: Mode,
    /// Shortest time for which a Maglev entry migrates. `None`: as long as a connection of its services may be idle.
    #[serde(with = "text_form::optional_duration")]
    pub min_migration_time: Option<Duration>,
    /// How long after a change unknown flows of protocols other than TCP count as old flows.
    #[serde(with = "text_form::duration")]
    pub udp_migration_time: Duration,
    /// How its paths and backends are checked.
    pub health: PoolHealthConfig,
    /// Active check of the paths' ends. `None`: heartbeats only.
    pub probe: Option<ProbeConfig>,
    /// Name of the pool that serves while none of its backends is healthy.
    pub backup: Option<String>,
    /// Whether only one of its backends gets packets at a time.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub one_active: bool,
    /// Set for a standby group, whose supervisors elect the active backend.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<GroupConfig>,
    /// DNS name of further backends. A name that starts with `_` has SRV records, any other one A and AAAA records.
    pub dns: Option<String>,
    /// The name server for that name and for those of its backends. `None`: those of `/etc/resolv.conf`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resolver: Option<SocketAddr>,
    /// Its configured backends. At least one is active, unless it has a DNS name.
    #[serde(rename = "backend")]
    pub backends: Vec<BackendConfig>,
}

impl PoolConfig {
    /// Returns whether it has a DNS name, or a backend with one.
    pub fn uses_dns(&self) -> bool {
        self.dns.is_some() || self.backends.iter().any(|backend| backend.dns.is_some())
    }

    /// Returns its probe, and those of its backends.
    pub fn probes(&self) -> impl Iterator<Item = &ProbeConfig> {
        self.probe.iter().chain(self.backends.iter().filter_map(|backend| backend.probe.as_deref()))
    }
}

/// How packets reach backends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// XDP rewrites the MAC addresses. The backend has the VIP as a local address.
    L2,
    /// IP in IP. Inner and outer address family may differ.
    Ipip,
    /// Generic UDP encapsulation.
    Gue,
    /// XDP translates the destination. The backend routes its replies through a node, which translates them back.
    Nat,
    /// XDP also translates the source, to a member's source address. The backend needs no preparation.
    Snat,
}

impl Mode {
    /// Returns whether packets get outer headers.
    pub(crate) fn is_tunnel(self) -> bool {
        matches!(self, Self::Ipip | Self::Gue)
    }

    /// Returns whether open connections survive a change to another mode: backends see the same addresses in both.
    pub fn keeps_connections_in(self, next: Self) -> bool {
        self == next || !self.is_translated() && !next.is_translated()
    }

    /// Returns whether packets get the backend's own address and port as their destination.
    pub fn is_translated(self) -> bool {
        matches!(self, Self::Nat | Self::Snat)
    }
}

/// A host that serves flows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackendConfig {
    /// Unique in the pool. The Maglev table is computed from the names.
    pub name: String,
    /// The backend's own address. If a member has the same one, the backend runs on that node. It is unspecified until
    /// `dns` is resolved.
    pub address: IpAddr,
    /// The DNS name that the file has in place of an address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dns: Option<String>,
    /// Its port in the modes `nat` and `snat`. `None`: that of the service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// Share of the Maglev entries, relative to the other backends.
    pub weight: u32,
    /// Whether it gets new flows.
    pub state: BackendState,
    /// Most open connections. `None`: no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_connections: Option<u32>,
    /// Its whole probe, if that differs from the pool's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub probe: Option<Box<ProbeConfig>>,
    /// One to three paths to it, best first.
    #[serde(rename = "path")]
    pub paths: Vec<PathConfig>,
}

impl BackendConfig {
    /// Creates an active backend with the defaults of the file.
    pub fn new(name: String, address: IpAddr) -> Self {
        Self {
            name,
            address,
            dns: None,
            port: None,
            weight: 1,
            state: BackendState::Active,
            max_connections: None,
            probe: None,
            paths: vec![PathConfig::direct(address)],
        }
    }

    /// Returns a copy with the address that DNS has resolved, also in the paths that end at the backend.
    pub(crate) fn with_address(&self, address: IpAddr) -> Self {
        let mut resolved = Self { address, ..self.clone() };
        for path in resolved.paths.iter_mut().filter(|path| path.remote == self.address) {
            path.remote = address;
        }
        resolved
    }
}

/// Whether a backend gets new flows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum BackendState {
    /// It gets new flows.
    Active,
    /// It keeps its flows and gets no new ones.
    Draining,
    /// It gets no new flows, and its flows are reset at once.
    Out,
}

/// A path to a backend.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PathConfig {
    /// Interface that packets leave by. `None`: that of each node's route, or else its first one.
    pub interface: Option<InterfaceName>,
    /// Next hop: frames carry its MAC address. `None`: that of each node's route, or else `remote`.
    pub next_hop: Option<IpAddr>,
    /// VLAN on that interface; 0 is untagged.
    pub vlan: u16,
    /// Remote address of the tunnel. In mode `l2`, the backend's address.
    pub remote: IpAddr,
    /// Local address of the tunnel. In mode `ipip` also a prefix, whose host bits vary with the flow. `None`: that of each
    /// node's route, or else the first address of the interface in the remote end's family.
    pub source: Option<Prefix>,
    /// Largest packet, in bytes. `None`: the interface's MTU.
    pub mtu: Option<u16>,
}

impl PathConfig {
    /// The path of a backend that names none: by the route to the backend's address.
    pub fn direct(backend: IpAddr) -> Self {
        Self { interface: None, next_hop: None, vlan: 0, remote: backend, source: None, mtu: None }
    }

    /// Returns its next hop, unless a route gives it another one.
    pub fn next_hop(&self) -> IpAddr {
        self.next_hop.unwrap_or(self.remote)
    }
}
