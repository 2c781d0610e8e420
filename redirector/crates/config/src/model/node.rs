//! The settings of a node and its cluster. Names are those of the file, and `example.toml` explains each.

use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::ValueEnum;
use redirector_ebpf::abi::{BACKENDS_MAX, INTERFACES_MAX, NODES};
use redirector_types::node::NodeId;
use serde::{Deserialize, Serialize};

use super::text_form;
use crate::{
    DecapConfig, HealthConfig, HeartbeatTiming, HookConfig, InterfaceName, Key, PoolConfig, ServiceConfig,
    SheddingConfig, VipConfig,
};

/// Time limit for the confirmation of a version. An operator needs some seconds to look at the result.
pub const CONFIRMATION: RangeInclusive<Duration> = Duration::from_secs(5)..=Duration::from_secs(3600);

/// A node's whole configuration.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Config {
    /// This node's identity and directories.
    pub node: NodeConfig,
    /// Identity and keys of the cluster, as this node has them.
    pub cluster: ClusterConfig,
    /// Sizes of the BPF maps.
    pub map_sizes: MapSizesConfig,
    /// When an unreachable node is suspect and down.
    pub liveness: LivenessConfig,
    pub limits: LimitsConfig,
    /// Idle times after which flow entries expire.
    pub flow_timeouts: FlowTimeoutsConfig,
    /// Replication of flows to the other owners of their slots.
    pub replication: ReplicationConfig,
    /// When new flows are denied because of load, and how.
    pub shedding: SheddingConfig,
    /// How this node reacts to its own health.
    pub health: HealthConfig,
    /// Interfaces on which XDP receives packets.
    #[serde(rename = "interface")]
    pub interfaces: Vec<InterfaceConfig>,
    /// Programs and URLs that are notified of events.
    #[serde(rename = "hook")]
    pub hooks: Vec<HookConfig>,
    /// Every node of the cluster, including this one. Empty for a cluster of one.
    #[serde(rename = "member")]
    pub members: Vec<MemberConfig>,
    /// Voters without a data plane.
    #[serde(rename = "witness")]
    pub witnesses: Vec<WitnessConfig>,
    #[serde(rename = "vip")]
    pub vips: Vec<VipConfig>,
    /// Services at these addresses.
    #[serde(rename = "service")]
    pub services: Vec<ServiceConfig>,
    /// Backends of the services.
    #[serde(rename = "pool")]
    pub pools: Vec<Arc<PoolConfig>>,
    /// Time after which the cluster reverts this version unless it is confirmed. Zero: no confirmation is needed. It
    /// comes from `apply --revert-after`, not from a file.
    #[serde(skip)]
    pub confirm_within: Duration,
    /// Settings for `redirector run --decap` on a backend.
    pub decap: Option<DecapConfig>,
}

/// This node's identity and directories.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct NodeConfig {
    /// 1 to 254, unique in the cluster. Operators use the name instead.
    pub id: NodeId,
    /// Name of its `[[member]]`, and in logs and output. Default: the host's name.
    pub name: String,
    /// Directory on a BPF file system for pinned maps and BPF links.
    pub pin_dir: PathBuf,
    /// Directory for state that must survive a reboot.
    pub data_dir: PathBuf,
    /// Directory of the control socket.
    pub run_dir: PathBuf,
    /// Address of the read-only HTTP listener. `None`: it is off.
    pub http: Option<SocketAddr>,
    /// Host names under which that listener responds, besides addresses, `localhost` and the node's name.
    pub http_names: Vec<String>,
    /// Commands that `command` probes may run on this node: each is a program with all its arguments.
    pub check_commands: Vec<Vec<String>>,
    /// The user that runs `check_commands`.
    pub check_user: String,
    /// Whether the connections of this node's own programs and containers are balanced.
    pub local_clients: bool,
    /// Format of the log on standard error. It is read at the start.
    pub log_format: LogFormat,
}

/// Formats of the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Plain lines for people to read.
    #[default]
    Text,
    /// One JSON object in a line.
    Json,
}

/// Identity and keys of the cluster, as this node has them.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct ClusterConfig {
    /// Distinguishes clusters on one network.
    pub id: u32,
    /// Secret of heartbeats and forwarded packets. A cluster of one does not need it.
    pub key: Option<Key>,
    /// Number of ownership slots, a power of two. No file sets it: only simulations use fewer.
    pub slots: u32,
    /// Whether to use heartbeats faster than `fast` on a host that `doctor` has not approved.
    pub skip_latency_check: bool,
    /// Key of the heartbeats to the ends of paths. Without it, none are sent.
    pub path_heartbeat_key: Option<Key>,
    /// Certificate files of this node's agent. Without them, agents do not connect to each other.
    #[serde(flatten)]
    pub identity: Option<IdentityFiles>,
    /// File with the CA's key. With it, the agent signs certificates, and lets hosts with a join token join.
    pub ca_key: Option<PathBuf>,
    /// Validity of new certificates. The agent renews its own after half of this time. `None`: the operator renews it.
    #[serde(with = "text_form::optional_duration")]
    pub certificate_lifetime: Option<Duration>,
    /// Port of the agents, the same on every node. They talk by UDP, and hosts join by TCP.
    pub agent_port: u16,
}

/// When an unreachable node is suspect and down.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LivenessConfig {
    /// Heartbeat timing between nodes. It decides how fast a failure is detected.
    pub heartbeat: HeartbeatTiming,
    /// A node is marked down when a quorum has suspected it for this long.
    #[serde(with = "text_form::duration")]
    pub down_after: Duration,
}

impl Default for LivenessConfig {
    fn default() -> Self {
        Self { heartbeat: HeartbeatTiming::STANDARD, down_after: Duration::from_secs(10) }
    }
}

/// Paths of the PEM files that identify a node. They differ on each node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct IdentityFiles {
    /// CA certificates that peers are checked against: one, or several while the CA changes.
    pub ca: PathBuf,
    /// This node's certificate, followed by intermediate ones.
    pub certificate: PathBuf,
    pub private_key: PathBuf,
}

/// Sizes of the maps in entries, powers of two. They are fixed when the maps are created.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct MapSizesConfig {
    pub flows4: u32,
    pub flows6: u32,
    pub services: u32,
    pub backends: u32,
    pub vips: u32,
    pub pools: u32,
}

impl MapSizesConfig {
    /// The largest sizes that a file can set.
    pub const LARGEST: Self =
        Self { flows4: 1 << 26, flows6: 1 << 26, services: 1 << 20, backends: 1 << 16, vips: 1 << 20, pools: 1 << 15 };

    /// Returns the bound for the ids of services, which have 16 bits. Ids start at 1, and stay below their bound.
    pub fn service_ids(&self) -> u32 {
        self.services.min(1 << 16)
    }

    /// Returns the bound for the ids of backends.
    pub fn backend_ids(&self) -> u32 {
        self.backends.min(BACKENDS_MAX + 1)
    }

    /// Returns the bound for the ids of paths. Each backend has up to three, and a changed one needs a further id.
    pub fn path_ids(&self) -> u32 {
        (self.backends * 4).min(1 << 16)
    }

    /// Returns the bound for the ids of next hops. Each path and each link to a node may have one of its own.
    pub fn next_hop_ids(&self) -> u32 {
        self.path_ids() + (NODES * INTERFACES_MAX) as u32
    }
}

impl Default for MapSizesConfig {
    fn default() -> Self {
        Self { flows4: 1 << 20, flows6: 1 << 18, services: 1 << 14, backends: 1 << 13, vips: 1 << 12, pools: 1 << 10 }
    }
}

/// Rate limits of this node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LimitsConfig {
    /// New flows per second and CPU. 0: no limit.
    pub new_flows_per_second: u32,
    /// New flows per second and source prefix (/24, /56). 0: no limit.
    pub new_flows_per_source: u32,
    /// ICMP errors that this node sends per second and CPU.
    pub replies_per_second: u32,
    /// Flow entries that each CPU inserts per second. 0: no limit.
    pub flow_inserts_per_second: u32,
    /// Lowest shed level at any load, 0 to 3.
    pub min_shed_level: u8,
}

impl Default for LimitsConfig {
    fn default() -> Self {
        Self {
            new_flows_per_second: 0,
            new_flows_per_source: 0,
            replies_per_second: 100,
            flow_inserts_per_second: 0,
            min_shed_level: 0,
        }
    }
}

/// Idle times after which a flow entry expires, by protocol and state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FlowTimeoutsConfig {
    #[serde(with = "text_form::duration")]
    pub tcp_syn: Duration,
    #[serde(with = "text_form::duration")]
    pub tcp_established: Duration,
    #[serde(with = "text_form::duration")]
    pub tcp_close: Duration,
    #[serde(with = "text_form::duration")]
    pub udp: Duration,
    #[serde(with = "text_form::duration")]
    pub udp_stream: Duration,
}

impl Default for FlowTimeoutsConfig {
    fn default() -> Self {
        Self {
            tcp_syn: Duration::from_secs(60),
            // Longer than TCP's usual keepalive (RFC 5382, REQ-5: 2 h 4 min).
            tcp_established: Duration::from_secs(125 * 60),
            tcp_close: Duration::from_secs(30),
            udp: Duration::from_secs(30),
            udp_stream: Duration::from_secs(3 * 60),
        }
    }
}

/// Replication of flows to the other owners of their slots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplicationConfig {
    /// Whether flows are replicated. If not, the failure of a node breaks the connections that it served.
    pub enabled: bool,
}

impl Default for ReplicationConfig {
    fn default() -> Self {
        Self { enabled: true }
    }
}

/// An interface on which XDP receives packets.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct InterfaceConfig {
    /// Name in the kernel.
    pub name: String,
    /// Name in the shared tables, if it differs from `name`.
    pub alias: Option<String>,
    /// How the XDP program is attached.
    pub mode: XdpMode,
}

/// How an XDP program is attached to an interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum XdpMode {
    /// Native if the driver supports it, else generic.
    Auto,
    /// In the driver only.
    Native,
    /// In the kernel's network stack.
    Generic,
}

/// A node of the cluster, as its peers reach it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MemberConfig {
    /// Name, unique among the nodes and witnesses.
    pub name: String,
    /// Id in packets, Raft and certificates.
    pub id: NodeId,
    /// Address at which peers reach it.
    pub address: IpAddr,
    /// Interface through which this node reaches it.
    pub interface: InterfaceName,
    /// Next hop: frames to the node carry its MAC address.
    pub next_hop: IpAddr,
    /// VLAN on that interface; 0 is untagged.
    pub vlan: u16,
    /// How packets are forwarded to it.
    pub forward: Forward,
    /// Share of the slots, relative to the other nodes.
    pub weight: u32,
    /// The addresses from which backends in mode `snat` get its packets. Each is also a VIP. Those of IPv4 come first.
    /// Within a family they have the order of the text, because a flow stores the position of its address.
    #[serde(rename = "source", default, skip_serializing_if = "Vec::is_empty")]
    pub sources: Vec<IpAddr>,
    /// Further links to it. Heartbeats use all links. Packets use one of these while the first link is unreachable.
    #[serde(rename = "link")]
    pub links: Vec<MemberLinkConfig>,
}

/// A voter without a data plane.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WitnessConfig {
    /// Name, unique among the nodes and witnesses.
    pub name: String,
    /// Id in Raft and certificates. No node has the same one.
    pub id: NodeId,
    /// Address of its agent.
    pub address: IpAddr,
}

/// A further link to a node, over another interface.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MemberLinkConfig {
    /// Address of the node on this link.
    pub address: IpAddr,
    /// Interface through which this node reaches it.
    pub interface: InterfaceName,
    /// Next hop: frames to the node carry its MAC address.
    pub next_hop: IpAddr,
    /// VLAN on that interface; 0 is untagged.
    pub vlan: u16,
}

/// How packets are forwarded between nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Forward {
    /// By MAC address, within one network segment.
    L2,
    /// In UDP behind a forward header, across routers.
    Udp,
}
