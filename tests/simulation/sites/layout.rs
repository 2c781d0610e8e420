//! The shape of a site, and its configuration file.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use clap::ValueEnum;
use fixtures::random::Random;
use redirector_config::{Protocol, Scheduler};
use redirector_types::node::NodeId;

use super::cluster;
use super::fabrics::{self, FABRICS};
use crate::MS;
use crate::injected_bugs::InjectedBug;
use crate::timeline::Timeline;
use crate::witness::WITNESS;

/// A host with servers. It is the backend `bN` in each pool that has it.
pub type ServerId = u8;

/// The default interval of a probe would find a fault only after the site must have settled.
const PROBE: &str = "probe = { kind = 'tcp', port = 9, interval = '500ms' }\n";

/// The kinds of sites in the guide. Hot standby has a simulation of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Kind {
    /// Nodes in front of backends, with direct server return.
    Tier,
    /// The same through tunnels.
    Tunnels,
    /// The same with NAT.
    Nat,
    /// The same with source NAT.
    Snat,
    /// Two nodes that are their own backends.
    TwoServers,
    /// Pools with `one_active`.
    Database,
    /// A floating VIP without any service.
    Floating,
    /// A tier of five nodes with any timing, whose faults overlap while its pool changes. It runs only if it is named.
    Cluster,
}

/// How fast the nodes detect faults, and how well their clocks agree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Timing {
    pub(super) heartbeat: &'static str,
    /// The detection time of these heartbeats, in ns.
    pub(super) timeout: u64,
    pub(super) down_after: &'static str,
    pub(super) drift_ppm_max: i64,
}

impl Timing {
    const DEFAULT: Self = Self { heartbeat: "standard", timeout: 300 * MS, down_after: "10s", drift_ppm_max: 50 };
}

#[derive(Clone, Debug)]
pub struct Layout {
    pub kind: Kind,
    pub nodes: u8,
    /// Whether its two nodes have a witness.
    pub has_witness: bool,
    /// Whether clients and backends have IPv6. The nodes use IPv4 among themselves.
    pub is_ipv6: bool,
    /// Size of the flow table.
    pub flows: usize,
    /// Whether the pools have a probe besides their L4 checks, unless their settings have one.
    pub has_probes: bool,
    /// Whether each backend has a path through each [fabric](fabrics), with heartbeats.
    pub has_fabrics: bool,
    pub pools: Vec<Pool>,
    pub services: Vec<Service>,
    /// Further tables, as TOML.
    pub settings: &'static str,
    /// A second VIP, without services, that comes from a foreign host.
    pub(super) migrated_vip: Option<MigratedVip>,
    pub(super) timing: Timing,
    /// The bug that all nodes have.
    pub(super) bug: InjectedBug,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct MigratedVip {
    pub(super) address: IpAddr,
    pub(super) preempt: bool,
}

#[derive(Clone, Debug, Default)]
pub struct Pool {
    pub name: String,
    pub servers: Vec<ServerId>,
    pub draining: BTreeSet<ServerId>,
    /// Whether the `draining` servers have the state `out`.
    pub takes_out: bool,
    /// Index of its backup.
    pub backup: Option<usize>,
    /// The port of its backends, which all its services share. `None`: the port of each service.
    pub port: Option<u16>,
    /// The limit of each backend.
    pub max_connections: Option<u32>,
    /// Further keys, as TOML.
    pub settings: &'static str,
}

/// A service. Its port follows from its index.
#[derive(Clone, Debug)]
pub struct Service {
    pub name: String,
    /// Index of its pool.
    pub pool: usize,
    pub protocol: Protocol,
    pub is_stateful: bool,
    /// Whether it has `hash = "client"`.
    pub is_sticky: bool,
    /// Whether it has `one_reply = true`.
    pub has_one_reply: bool,
    pub scheduler: Scheduler,
}

/// Returns the port of the service with this index.
pub(super) fn port(service: usize) -> u16 {
    1000 + service as u16
}

/// Returns the priority of the service with this index.
pub(super) fn priority(service: usize) -> &'static str {
    ["normal", "low", "high", "critical"][service % 4]
}

impl Layout {
    /// Returns a site with one TCP service, on the servers from 1 to `servers`.
    pub fn new(kind: Kind, nodes: u8, servers: u8) -> Self {
        let mut layout = Self {
            kind,
            nodes,
            has_witness: false,
            is_ipv6: false,
            flows: 4096,
            has_probes: true,
            has_fabrics: false,
            pools: Vec::new(),
            services: Vec::new(),
            settings: "",
            migrated_vip: None,
            timing: Timing::DEFAULT,
            bug: InjectedBug::None,
        };
        if kind != Kind::Floating {
            let pool = layout.add_pool(1..=servers);
            layout.add_service(pool, Protocol::Tcp);
        }
        layout
    }

    /// Adds a pool, and returns its index.
    pub fn add_pool(&mut self, servers: impl IntoIterator<Item = ServerId>) -> usize {
        let name = format!("p{}", self.pools.len());
        let servers = servers.into_iter().collect();
        self.pools.push(Pool { name, servers, ..Pool::default() });
        self.pools.len() - 1
    }

    /// Adds a service, and returns its index. It is stateless if the kind of site allows that.
    pub fn add_service(&mut self, pool: usize, protocol: Protocol) -> usize {
        let name = format!("s{}", self.services.len());
        let is_stateful = self.kind == Kind::Snat;
        self.services.push(Service {
            name,
            pool,
            protocol,
            is_stateful,
            is_sticky: false,
            has_one_reply: false,
            scheduler: Scheduler::Hash,
        });
        self.services.len() - 1
    }

    /// Draws a site of the given kind, or of any.
    pub(super) fn draw(random: &mut Random, kind: Option<Kind>) -> Self {
        use Kind::{Cluster, Database, Floating, Nat, Snat, Tier, Tunnels, TwoServers};
        // It is drawn in any case, so that naming a seed's own kind does not change its run.
        let any_kind =
            random.pick(&[Tier, Tier, Snat, Tunnels, Nat, TwoServers, TwoServers, Database, Database, Floating]);
        let kind = kind.unwrap_or(any_kind);
        let any_size = 1 + random.below(100) as u8;
        let mut layout = match kind {
            Cluster => return cluster::draw_layout(random),
            Floating => return Self::new(kind, random.pick(&[2, 3]), 0),
            TwoServers => Self::new(kind, 2, 2),
            Database => Self::new(kind, 3, 3),
            // Few backends, so that flows compete for ports.
            Snat => Self::new(kind, random.pick(&[1, 2, 2, 3, 3, 4]), random.pick(&[1, 2, 3, 4, 20])),
            // One more backend doubles the Maglev table at 10, 20, 40 and 81.
            _ => Self::new(kind, random.pick(&[1, 2, 3, 3, 5]), random.pick(&[1, 2, 3, 4, 10, 20, 40, 81, any_size])),
        };
        // Vanished clients keep their entries for hours, and a long run has a thousand of them. Source NAT must reject new
        // clients if those fill the table.
        let small_table = if kind == Snat { 4096 } else { 1024 };
        layout.flows = random.pick(&[small_table, 4096]);

        let services = random.pick(&[2, 3, 5, 12, 40, 100]);
        for number in 0..1 + services as u8 / 8 {
            let first = if kind == TwoServers { 1 } else { 110 + 2 * number };
            layout.add_pool([first, first + 1]);
        }
        for number in 1..services {
            let protocol = if kind != Database && random.once_in(3) { Protocol::Udp } else { Protocol::Tcp };
            layout.add_service(number % layout.pools.len(), protocol);
            layout.services[number].is_stateful |= random.once_in(2);
            layout.services[number].is_sticky = random.once_in(4);
        }
        if kind == Snat {
            layout.pools[1].port = Some(8080);
        }
        if matches!(kind, Tier | Tunnels | Snat) && random.once_in(3) {
            layout.pools[0].backup = Some(layout.add_pool([105, 106]));
        }
        layout.is_ipv6 = !layout.has_servers_on_nodes() && random.once_in(3);
        if (layout.nodes == 2 || kind == Database) && random.once_in(2) {
            layout.nodes = 2;
            layout.has_witness = true;
        }
        layout.has_probes = !random.once_in(3);
        if random.once_in(2) {
            layout.services.iter_mut().for_each(|service| service.scheduler = service.draw_scheduler(kind, random));
            // No backend reaches this limit, but its services are counted.
            layout.pools[1].max_connections = random.once_in(3).then_some(100_000);
        }
        layout
    }

    /// Returns whether its backends can have several paths. Those of a large pool would make the run slow.
    pub(super) fn can_have_fabrics(&self) -> bool {
        matches!(self.kind, Kind::Tier | Kind::Tunnels) && !self.is_ipv6 && self.pools[0].servers.len() <= 20
    }

    /// Returns whether a quorum is left if one node fails.
    pub(super) fn has_spare_vote(&self) -> bool {
        self.nodes > 2 || self.has_witness
    }

    /// Returns its timeline before any fault.
    pub(super) fn timeline(&self) -> Timeline {
        let voters = self.nodes + u8::from(self.has_witness);
        Timeline::new(self.nodes, (self.kind == Kind::Database).then_some(voters))
    }

    /// Returns whether server N runs on node N.
    pub(super) fn has_servers_on_nodes(&self) -> bool {
        matches!(self.kind, Kind::TwoServers | Kind::Floating)
    }

    pub(super) fn server_address(&self, server: ServerId) -> IpAddr {
        let subnet = if self.has_servers_on_nodes() { 0 } else { 1 };
        self.address(subnet, server)
    }

    /// Returns the address of a node for source NAT.
    pub(super) fn source_address(&self, node: u8) -> IpAddr {
        self.address(0, 200 + node)
    }

    pub(super) fn vip(&self) -> IpAddr {
        self.address(0, 100)
    }

    /// Returns the address and the port of a service.
    pub(super) fn target(&self, service: usize) -> SocketAddr {
        SocketAddr::new(self.vip(), port(service))
    }

    pub(super) fn address(&self, subnet: u8, host: u8) -> IpAddr {
        if self.is_ipv6 {
            [0x2001, 0xdb8, 0, 0, 0, 0, u16::from(subnet), u16::from(host)].into()
        } else {
            [10, 0, subnet, host].into()
        }
    }

    /// Returns the configuration of a node.
    pub(super) fn text(&self, me: NodeId) -> String {
        let vip = self.vip();
        let advertise = if self.kind == Kind::Floating { "floating" } else { "arp" };
        let path_key = if self.has_fabrics { "path_heartbeat_key = 'f0f1f2f3f4f5f6f7f8f9fafbfcfdfeff'" } else { "" };
        let mut text = format!(
            "[node]\nid = {me}\n[cluster]\nid = 7\nkey = '000102030405060708090a0b0c0d0e0f'\n{path_key}\n\
             ca = 'ca.crt'\ncertificate = 'node.crt'\nprivate_key = 'node.key'\n\
             [map_sizes]\nflows4 = {}\n[[interface]]\nname = 'eth0'\n[[vip]]\naddress = '{vip}'\nadvertise = '{advertise}'\n",
            self.flows
        );
        if self.timing != Timing::DEFAULT {
            let Timing { heartbeat, down_after, .. } = self.timing;
            text += &format!("[liveness]\nheartbeat = '{heartbeat}'\ndown_after = '{down_after}'\n");
        }
        if let Some(MigratedVip { address, preempt }) = self.migrated_vip {
            text += &format!("[[vip]]\naddress = '{address}'\nadvertise = 'arp'\npreempt = {preempt}\n");
        }
        for id in 1..=self.nodes {
            text += &format!("[[member]]\nname = \"n{id}\"\naddress = '10.0.0.{id}'\ninterface = 'eth0'\n");
            if self.kind == Kind::Snat {
                text += &format!("source = '{}'\n", self.source_address(id));
            }
        }
        if self.has_witness {
            text += &format!("[[witness]]\nname = 'n{WITNESS}'\naddress = '10.0.9.{WITNESS}'\n");
        }
        for (index, service) in self.services.iter().enumerate() {
            let Service { name, pool, protocol, is_stateful, is_sticky, has_one_reply, scheduler } = service;
            let is_stateful = *is_stateful && *scheduler != Scheduler::PerDatagram;
            text += &format!(
                "[[service]]\nname = '{name}'\nvip = '{vip}'\nprotocol = '{}'\nports = {}\npool = '{}'\n\
                 stateful = {is_stateful}\nhash = '{}'\n",
                if *protocol == Protocol::Tcp { "tcp" } else { "udp" },
                port(index),
                self.pools[*pool].name,
                if *is_sticky { "client" } else { "flow" },
            );
            text.extend(scheduler.to_possible_value().map(|value| format!("scheduler = '{}'\n", value.get_name())));
            text += &format!("priority = '{}'\n", priority(index));
            text.extend(has_one_reply.then_some("one_reply = true\n"));
        }
        text.extend(self.pools.iter().map(|pool| self.pool_text(pool)));
        text + self.settings
    }

    fn pool_text(&self, pool: &Pool) -> String {
        let mode = match self.kind {
            _ if pool.settings.starts_with("mode") => "",
            Kind::Tunnels => "mode = 'ipip'",
            Kind::Nat => "mode = 'nat'",
            Kind::Snat => "mode = 'snat'",
            Kind::Database => "one_active = true",
            Kind::Tier | Kind::TwoServers | Kind::Floating | Kind::Cluster => "",
        };
        let mut text = format!("[[pool]]\nname = '{}'\n{mode}\n{}\n", pool.name, pool.settings);
        text.extend((self.has_probes && !pool.settings.contains("probe =")).then_some(PROBE));
        text.extend(pool.backup.map(|backup| format!("backup = '{}'\n", self.pools[backup].name)));
        for server in &pool.servers {
            let state = match (pool.draining.contains(server), pool.takes_out) {
                (false, _) => "active",
                (true, false) => "draining",
                (true, true) => "out",
            };
            let address = self.server_address(*server);
            text += &format!("[[pool.backend]]\nname = 'b{server}'\naddress = '{address}'\nstate = '{state}'\n");
            text.extend(pool.max_connections.map(|limit| format!("max_connections = {limit}\n")));
            text.extend(pool.port.map(|port| format!("port = {port}\n")));
            if self.has_fabrics {
                text.extend(FABRICS.map(|fabric| self.path_text(fabric, *server)));
            }
        }
        text
    }

    fn path_text(&self, fabric: u8, server: ServerId) -> String {
        let address = fabrics::address(fabric, server);
        let mut text = format!("[[pool.backend.path]]\ninterface = 'eth0'\nnext_hop = '{address}'\n");
        text.extend((self.kind == Kind::Tunnels).then(|| format!("remote = '{address}'\n")));
        text
    }
}

impl Service {
    /// Draws one of the schedulers that it may have.
    pub(super) fn draw_scheduler(&self, kind: Kind, random: &mut Random) -> Scheduler {
        use Scheduler::{Hash, LeastConnections, PerDatagram, RoundRobin};
        match self.protocol {
            _ if self.is_sticky => Hash,
            // All clients of these sites expect replies, which `per-datagram` does not pass with source NAT.
            Protocol::Udp if kind != Kind::Snat => random.pick(&[Hash, RoundRobin, LeastConnections, PerDatagram]),
            _ => random.pick(&[Hash, RoundRobin, LeastConnections]),
        }
    }
}

impl Pool {
    /// Returns whether its servers may fail their probe on purpose.
    pub(super) fn selects_role(&self) -> bool {
        self.settings.contains("probe_selects_role")
    }

    /// Returns the servers that shall get new flows.
    pub(super) fn active(&self) -> Vec<ServerId> {
        self.servers.iter().copied().filter(|server| !self.draining.contains(server)).collect()
    }
}

/// Returns the server of a backend such as `b7` or `p0/b7`.
pub(super) fn server_of(backend: &str) -> ServerId {
    backend.rsplit('b').next().and_then(|number| number.parse().ok()).expect("backends are named after their servers")
}
