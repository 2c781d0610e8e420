//! The workload: clients with connections to the VIP, and an operator who changes the pool.

use std::net::SocketAddr;

use fixtures::packet::Packet;
use fixtures::random::Random;
use fixtures::{node, packet};
use promises::Exemption;
use redirector_ebpf::packet::Tuple;
use redirector_types::node::NodeId;

use super::{MS, SECOND, VIP};

/// The port of the service whose flows are always tracked.
pub(crate) const STATEFUL_PORT: u16 = 443;

/// Number of simultaneous connections.
pub(crate) const CONNECTIONS: usize = 24;

/// A connection of a client.
pub(crate) struct Connection {
    /// Address of the client.
    pub client: SocketAddr,
    /// Address of the service.
    pub service: SocketAddr,
    /// The backend that served it first.
    pub backend: Option<String>,
    /// Number of served packets.
    pub served: u64,
    /// Time of the next packet.
    pub next: u64,
    /// Time at which it ends.
    pub ends: u64,
    /// When a packet after its SYN was first served by a redundant cluster.
    pub works_since: Option<u64>,
    /// Whether it has changed its backend, or more hosts have failed than the cluster tolerates.
    pub may_be_broken: bool,
    /// Why it need not stay on its backend for now.
    pub exemption: Option<Exemption>,
    /// Whether it has never had an exemption.
    pub is_checked: bool,
    /// A node that served it with another backend while it was cut off.
    pub strayed: Option<NodeId>,
}

impl Connection {
    /// Creates a connection from a new client address.
    pub(crate) fn new(number: u64, now: u64, random: &mut Random) -> Self {
        let port = 1_024 + (number % 60_000) as u16;
        let client = format!("192.0.2.{}:{port}", 1 + number / 60_000 % 250).parse().expect("an address");
        let service =
            format!("{VIP}:{}", if random.once_in(3) { 80 } else { STATEFUL_PORT }).parse().expect("an address");
        let ends = now + SECOND + random.number() % (30 * SECOND);
        Self {
            client,
            service,
            backend: None,
            served: 0,
            next: now + random.number() % (500 * MS),
            ends,
            works_since: None,
            may_be_broken: false,
            exemption: None,
            is_checked: true,
            strayed: None,
        }
    }

    /// Returns the next packet.
    pub(crate) fn packet(&self) -> Packet {
        let packet = packet::tcp_between(self.client, self.service);
        if self.served == 0 { packet.syn() } else { packet }
    }

    /// Returns the tuple, as in the flow tables.
    pub(crate) fn tuple(&self) -> Tuple {
        node::tuple((self.client.ip(), self.client.port()), (self.service.ip(), self.service.port()), 6)
    }

    /// Returns the time until the next packet.
    pub(crate) fn wait(&self, random: &mut Random) -> u64 {
        if self.served <= 1 { 2 * MS + random.number() % (20 * MS) } else { 200 * MS + random.number() % (700 * MS) }
    }
}

/// Returns the configuration of a node after the operator's `change`.
pub(crate) fn configuration(me: NodeId, heartbeats: &str, down_after: &str, change: u64) -> String {
    let mut text = format!(
        "# change {change}\n[node]\nid = {me}\n[cluster]\nid = 7\nkey = \"000102030405060708090a0b0c0d0e0f\"\n\
         ca = \"ca.crt\"\ncertificate = \"node.crt\"\nprivate_key = \"node.key\"\n\
         [liveness]\nheartbeat = \"{heartbeats}\"\ndown_after = \"{down_after}\"\n\
         [limits]\nreplies_per_second = 0\n[map_sizes]\nflows4 = 1024\nflows6 = 1024\n\
         [flow_timeouts]\ntcp_established = \"20s\"\n\
         [[interface]]\nname = \"eth0\"\n[[vip]]\naddress = \"{VIP}\"\nadvertise = \"arp\"\n\
         [[pool]]\nname = \"pool\"\nmode = \"l2\"\nmin_migration_time = \"1s\"\n"
    );
    for (name, port, stateful) in [("stateless", 80, false), ("stateful", 443, true)] {
        text += &format!(
            "[[service]]\nname = \"{name}\"\nvip = \"{VIP}\"\nprotocol = \"tcp\"\nports = {port}\n\
             stateful = {stateful}\npool = \"pool\"\n"
        );
    }
    for (place, backend) in ["a", "b", "c"].iter().enumerate() {
        // Each change drains one backend and activates the last one again.
        let state = if change % 4 == place as u64 + 1 { "state = \"draining\"\n" } else { "" };
        text += &format!(
            "[[pool.backend]]\nname = \"{backend}\"\naddress = \"10.0.0.{}\"\n{state}\
             [[pool.backend.path]]\ninterface = \"eth0\"\n",
            101 + place
        );
    }
    for id in 1..=5 {
        text += &format!("[[member]]\nname = \"n{id}\"\naddress = \"10.0.0.{id}\"\ninterface = \"eth0\"\n");
    }
    text
}

/// Reads the file of a node. It gets few slots, since the checks compare the slot tables after each step.
pub(crate) fn parse(text: &str) -> redirector_config::Config {
    let mut config = redirector_config::parse("file", text).unwrap_or_else(|mistakes| panic!("{mistakes}"));
    config.cluster.slots = 256;
    // The default is the name of the host that runs the simulation.
    config.node.name = format!("n{}", config.node.id);
    config
}
