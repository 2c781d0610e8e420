//! Configuration files of the lab's nodes and backends.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde::Serialize;

use super::topology::{Between, Fabric, Role, Topology, source_addresses, vip4, vip6};
use crate::traffic::{ECHO_PORT, HTTP_PORT};

pub(super) const CLUSTER: u32 = 7;

/// Id of the witness.
pub(super) const WITNESS: u8 = 9;

const PATH_KEY: &str = "f0f1f2f3f4f5f6f7f8f9fafbfcfdfeff";

/// Directory of the nodes' certificates, below the lab's directory.
pub(super) const PKI: &str = "pki";

/// Configuration that all nodes share. Tests change it as they need.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Config {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub vip: Vec<Vip>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub service: Vec<Service>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub pool: Vec<Pool>,
    /// Flow timeouts by name, where they differ from the defaults.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub flow_timeouts: BTreeMap<String, String>,
    /// Heartbeat profile or interval, if not the default: `fast`, `extreme`, `25ms x 4`.
    #[serde(skip)]
    pub heartbeat: Option<String>,
    #[serde(skip)]
    pub unreplicated: bool,
    #[serde(skip)]
    pub path_heartbeat_key: bool,
    /// Whether the client's host is a witness too.
    #[serde(skip)]
    pub has_witness: bool,
    /// Fabrics that connect the nodes in addition to the shared segment.
    #[serde(skip)]
    pub links: Vec<Between>,
    /// Weights of the members by id. If empty, all nodes of the lab are members with weight 1.
    #[serde(skip)]
    pub members: BTreeMap<u8, u32>,
    /// Time from suspect to down for a node, if not the default.
    #[serde(skip)]
    pub down_after: Option<String>,
    /// More TOML tables, appended to the file.
    #[serde(skip)]
    pub more: String,
    /// Whether the members get source addresses for the pools in `more`.
    #[serde(skip)]
    pub has_source_addresses: bool,
    /// Size of the IPv4 flow table, if not the lab's default of 65,536.
    #[serde(skip)]
    pub flows4: Option<u32>,
}

#[derive(Clone, Debug, Serialize)]
pub struct Vip {
    pub address: String,
    /// `drop`, `reject` or `pass`. Empty for a floating VIP.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub default_action: String,
    /// `answer`, `pass` or `drop`. Empty for a floating VIP.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub icmp_echo: String,
    /// `none`, `arp`, `route` or `floating`.
    pub advertise: String,
}

#[derive(Clone, Debug, Serialize)]
pub struct Service {
    pub name: String,
    pub vip: String,
    /// `tcp`, `udp` or `icmp`.
    pub protocol: String,
    /// One port, a range or any.
    pub ports: Ports,
    /// Priority class: `critical`, `high`, `normal` or `low`.
    pub priority: String,
    /// Whether the nodes track its flows.
    pub stateful: bool,
    pub pool: String,
}

#[derive(Clone, Debug, Serialize)]
#[serde(untagged)]
pub enum Ports {
    One(u16),
    /// `"first-last"` or `"any"`.
    Text(String),
}

/// Backends of a service.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Pool {
    pub name: String,
    /// `l2`, `nat`, `snat`, `ipip` or `gue`. With `snat`, the members get their source addresses.
    pub mode: String,
    /// Minimum time for which entries migrate after a change of the pool, if not the default.
    pub min_migration_time: Option<String>,
    /// Time after a change of the pool in which unknown UDP flows count as old, if not the default.
    pub udp_migration_time: Option<String>,
    /// Health settings that differ from the defaults.
    #[serde(skip_serializing_if = "Health::is_default")]
    pub health: Health,
    /// Probe of its paths, as fields of `[pool.probe]`. If empty, paths are not probed.
    #[serde(skip_serializing_if = "toml::Table::is_empty")]
    pub probe: toml::Table,
    /// Pool that serves while no backend is healthy.
    pub backup: Option<String>,
    /// Whether only one backend gets flows.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub one_active: bool,
    pub backend: Vec<Backend>,
}

/// Health settings of a pool. `None` means the default.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Health {
    /// Share of healthy weight below which all backends are used (panic mode), in per cent.
    pub panic_threshold: Option<u8>,
    /// What happens to the flows of a backend that is down: `auto`, `keep`, `rehash` or `reset`.
    pub on_down: Option<String>,
    /// Timing of L4 checks, or `off`.
    pub l4_check: Option<String>,
    /// Passive check of paths: `off`, `warn` or `eject`.
    pub passive_check: Option<String>,
    /// Time in which a recovered backend gets its full weight.
    pub slow_start: Option<String>,
    /// Longest time for which a draining backend keeps its flows.
    pub drain_timeout: Option<String>,
    /// What happens to the remaining flows then: `rehash` or `reset`.
    pub on_drain_timeout: Option<String>,
}

impl Health {
    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

#[derive(Clone, Debug, Serialize)]
pub struct Backend {
    pub name: String,
    /// Its address, which is also the default tunnel endpoint.
    pub address: IpAddr,
    pub weight: u32,
    /// `active` or `draining`.
    pub state: String,
    /// Paths to it, best first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub path: Vec<BackendPath>,
}

#[derive(Clone, Debug, Serialize)]
pub struct BackendPath {
    pub interface: String,
    /// Next hop, whose MAC frames are sent to.
    pub next_hop: IpAddr,
    /// VLAN, or 0.
    pub vlan: u16,
    /// Tunnel endpoint, if it is not the backend's address.
    pub remote: Option<IpAddr>,
}

impl Config {
    /// Two VIPs of each family. The first pair: TCP port 80, stateless, without a tunnel (GUE where a router lies
    /// between). The second pair: TCP port 80, stateful, IPIP.
    pub fn standard(topology: &Topology) -> Self {
        let stateless_mode = if topology.fabric == Fabric::Switched { "l2" } else { "gue" };
        let mut config = Self::default();
        for (number, kind, stateful, mode) in [(1, "stateless", false, stateless_mode), (2, "stateful", true, "ipip")] {
            for vip in [IpAddr::from(vip4(number)), vip6(number).into()] {
                let name = format!("{kind}{}", if vip.is_ipv4() { 4 } else { 6 });
                config.vip.push(Vip::new(vip));
                config.service.push(Service { stateful, ..Service::new(&name, vip, "tcp", HTTP_PORT) });
                config.pool.push(Pool::of_all(topology, &name, mode, vip.is_ipv6()));
            }
        }
        config
    }

    /// Adds a UDP echo service on every VIP.
    pub fn with_echo(mut self) -> Self {
        let echo = |web: &Service| {
            let name = format!("{}-echo", web.name);
            let protocol = "udp".into();
            let ports = Ports::One(ECHO_PORT);
            Service { name, protocol, ports, ..web.clone() }
        };
        let echo: Vec<Service> = self.service.iter().map(echo).collect();
        self.service.extend(echo);
        self
    }

    /// Returns every VIP that is a single address, with this port.
    pub fn targets(&self, port: u16) -> Vec<SocketAddr> {
        self.vip.iter().filter_map(|vip| Some(SocketAddr::new(vip.address.parse().ok()?, port))).collect()
    }

    /// Lets one node hold each VIP and answer ARP or neighbour discovery for it.
    pub fn with_holders(mut self) -> Self {
        self.vip.iter_mut().for_each(|vip| vip.advertise = "arp".into());
        self
    }

    /// Gives every pool the mode `snat`, which makes its services stateful.
    pub fn with_source_nat(mut self) -> Self {
        self.pool.iter_mut().for_each(|pool| pool.mode = "snat".into());
        self.service.iter_mut().for_each(|service| service.stateful = true);
        self
    }

    /// Gives every backend three paths, with path heartbeats: fabric A, fabric B, then the shared segment.
    pub fn with_fabrics(mut self, topology: &Topology) -> Self {
        for pool in &mut self.pool {
            let tunnelled = pool.mode != "l2";
            for backend in &mut pool.backend {
                let Some(role) = topology.find(&backend.name) else { continue };
                let paths = Between::ALL.map(|between| {
                    let next_hop = role.addresses_on(between)[usize::from(backend.address.is_ipv6())];
                    let interface = between.interface().to_owned();
                    BackendPath { interface, next_hop, vlan: 0, remote: tunnelled.then_some(next_hop) }
                });
                backend.path.splice(0..0, paths);
            }
        }
        self.path_heartbeat_key = true;
        self
    }

    /// Returns whether the backends need decapsulators, for tunnels or for path heartbeats. Pools in `more` do not count.
    pub fn needs_decapsulators(&self) -> bool {
        self.path_heartbeat_key || self.pool.iter().any(|pool| ["ipip", "gue"].contains(&pool.mode.as_str()))
    }

    /// Returns the configuration of the backends' decapsulators: permitted tunnel sources, and VIPs.
    pub(super) fn backend_file(&self, topology: &Topology) -> String {
        let addresses = |role: Role| {
            let further = topology.fabrics_of(role).iter().flat_map(move |between| role.addresses_on(*between));
            role.addresses().into_iter().chain(further).collect::<Vec<_>>()
        };
        let sources = (1..=topology.nodes).flat_map(|number| addresses(Role::Node(number)));
        let sources: Vec<String> = sources.map(|address| address.to_string()).collect();
        let vips: Vec<&str> = self.vip.iter().map(|vip| vip.address.as_str()).collect();
        let interfaces = topology.interfaces(Role::Backend(1));
        format!(
            "[decap]\ninterface = {interfaces:?}\nsources = {sources:?}\nvips = {vips:?}\ncluster = {CLUSTER}\n{}",
            self.path_key()
        )
    }

    fn path_key(&self) -> String {
        if self.path_heartbeat_key { format!("path_heartbeat_key = \"{PATH_KEY}\"\n") } else { String::new() }
    }

    fn weights(&self, topology: &Topology) -> impl Iterator<Item = (u8, u32)> {
        let all = self.members.is_empty().then(|| (1..=topology.nodes).map(|id| (id, 1)));
        self.members.iter().map(|(&id, &weight)| (id, weight)).chain(all.into_iter().flatten())
    }

    pub(super) fn file(&self, topology: &Topology, lab: &Path, node: u8) -> Result<String> {
        let routed = topology.fabric == Fabric::Routed;
        ensure!(
            !routed || self.pool.iter().all(|pool| pool.mode != "l2"),
            "a pool of mode l2 needs backends on the same segment, and a routed lab has none: use ipip or gue"
        );
        let name = Role::Node(node).name(topology.fabric);
        let mut text = format!(
            r#"
[node]
id = {node}
name = "{name}"
pin_dir = "/sys/fs/bpf/{namespace}"
data_dir = "{lab}/{name}/data"
run_dir = "{lab}/{name}/run"

[map_sizes]
flows4 = {flows4}
flows6 = 65536

[replication]
enabled = {is_replicated}

[cluster]
id = {CLUSTER}
key = "000102030405060708090a0b0c0d0e0f"
# Tests run on any machine.
skip_latency_check = true
ca = "{lab}/{PKI}/ca.crt"
certificate = "{lab}/{PKI}/node-n{node}.crt"
private_key = "{lab}/{PKI}/node-n{node}.key"
{path_key}
[liveness]
{heartbeat}{down_after}"#,
            lab = lab.display(),
            namespace = super::namespace(&topology.name, &name),
            flows4 = self.flows4.unwrap_or(65536),
            is_replicated = !self.unreplicated,
            path_key = self.path_key(),
            heartbeat = field("heartbeat", &self.heartbeat),
            down_after = field("down_after", &self.down_after),
        );
        for interface in topology.interfaces(Role::Node(node)) {
            text += &format!("\n[[interface]]\nname = \"{interface}\"\nmode = \"native\"\n");
        }
        for (id, weight) in self.weights(topology) {
            let address = Role::Node(id).v4();
            let next_hop = if routed { Role::Fabric } else { Role::Node(id) }.v4();
            let forward = if routed { "udp" } else { "l2" };
            text += &format!(
                "\n[[member]]\nname = \"n{id}\"\nweight = {weight}\naddress = \"{address}\"\ninterface = \"eth0\"\n\
                 next_hop = \"{next_hop}\"\nforward = \"{forward}\"\n"
            );
            if self.pool.iter().any(|pool| pool.mode == "snat") || self.has_source_addresses {
                text += &format!("source = {:?}\n", source_addresses(id).map(|address| address.to_string()));
            }
            for between in &self.links {
                let address = Role::Node(id).addresses_on(*between)[0];
                let interface = between.interface();
                text += &format!("\n[[member.link]]\naddress = \"{address}\"\ninterface = \"{interface}\"\n");
            }
        }
        if self.has_witness {
            text += &format!("\n[[witness]]\nname = \"n{WITNESS}\"\naddress = \"{}\"\n", Role::Client.v4());
        }
        let shared =
            toml::to_string(self).with_context(|| format!("cannot write the configuration of {name} as TOML"))?;
        // All nodes share the machine's CPUs, so each would count the soft interrupts of all nodes as its own.
        let shedding = if self.more.contains("[shedding]") { "" } else { "[shedding]\ncount_softirq = false\n" };
        Ok(format!("{text}\n{shared}\n{}\n{shedding}", self.more))
    }
}

/// Returns the line of a field, if it has a value.
fn field(name: &str, value: &Option<String>) -> String {
    value.as_ref().map_or_else(String::new, |value| format!("{name} = \"{value}\"\n"))
}

impl Vip {
    /// Returns a VIP that rejects packets without a service, and that external routes lead to the nodes.
    pub fn new(address: IpAddr) -> Self {
        let [default_action, icmp_echo, advertise] = ["reject", "answer", "none"].map(str::to_owned);
        Self { address: address.to_string(), default_action, icmp_echo, advertise }
    }
}

impl Service {
    /// Returns a service with default settings, whose pool has the same name.
    pub fn new(name: &str, vip: IpAddr, protocol: &str, port: u16) -> Self {
        Self {
            name: name.into(),
            vip: vip.to_string(),
            protocol: protocol.into(),
            ports: Ports::One(port),
            priority: "normal".into(),
            stateful: protocol == "tcp",
            pool: name.into(),
        }
    }
}

impl Pool {
    /// Returns a pool with all backends of the lab.
    pub fn of_all(topology: &Topology, name: &str, mode: &str, v6: bool) -> Self {
        let backend = (1..=topology.backends).map(|number| Backend::new(topology, number, v6)).collect();
        Self { name: name.into(), mode: mode.into(), backend, ..Self::default() }
    }
}

impl Backend {
    /// Returns the backend `b{number}` of the lab, with one path.
    pub fn new(topology: &Topology, number: u8, v6: bool) -> Self {
        let role = Role::Backend(number);
        let hop = if topology.fabric == Fabric::Routed { Role::Fabric } else { role };
        let next_hop = hop.addresses()[usize::from(v6)];
        Self {
            name: role.name(topology.fabric),
            address: role.addresses()[usize::from(v6)],
            weight: 1,
            state: "active".into(),
            path: vec![BackendPath { interface: "eth0".into(), next_hop, vlan: 0, remote: None }],
        }
    }
}
