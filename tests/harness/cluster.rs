//! A cluster in memory: several nodes and the network between them.

use redirector::config::Config;
use redirector::dataplane::maps::in_memory::MemoryTables;
use redirector_ebpf::reason::{Reason, XdpAction};

use super::node::{self, Done, mac};
use super::packet::{Mac, ROUTER};

/// How nodes forward packets to each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ForwardMode {
    /// By MAC address, within a segment.
    Mac,
    /// With a forward header, across routers.
    Udp,
}

/// The configuration of node `me` in a cluster of `nodes`: one pool of four backends, stateless and stateful services.
pub fn configuration(me: u8, nodes: u8, mode: ForwardMode) -> Config {
    let mut text = format!(
        "[node]\nid = {me}\n[cluster]\nid = 7\nkey = \"000102030405060708090a0b0c0d0e0f\"\n\
         ca = \"ca.crt\"\ncertificate = \"node.crt\"\nprivate_key = \"node.key\"\nslots = 256\n\
         [limits]\nreplies_per_second = 0\n[map_sizes]\nflows4 = 8192\nflows6 = 1024\n\
         [[interface]]\nname = \"eth0\"\n[[interface]]\nname = \"eth1\"\n\
         [[vip]]\naddress = \"198.51.100.1\"\n[[pool]]\nname = \"pool\"\nmode = \"l2\"\n"
    );
    for (name, protocol, port, stateful) in [
        ("tcp", "tcp", 80, false),
        ("udp", "udp", 53, false),
        ("stateful", "tcp", 443, true),
        ("stateful-udp", "udp", 5060, true),
    ] {
        text += &format!(
            "[[service]]\nname = \"{name}\"\nvip = \"198.51.100.1\"\nprotocol = \"{protocol}\"\nports = {port}\n\
             stateful = {stateful}\npool = \"pool\"\n"
        );
    }
    for backend in ["a", "b", "c", "d"] {
        let address = 1 + backend.as_bytes()[0] - b'a';
        text += &format!(
            "[[pool.backend]]\nname = \"{backend}\"\naddress = \"10.0.1.{address}\"\n\
             [[pool.backend.path]]\ninterface = \"eth0\"\n"
        );
    }
    for id in 1..=nodes {
        text += &match mode {
            ForwardMode::Mac => format!("[[member]]\nid = {id}\naddress = \"10.0.0.{id}\"\ninterface = \"eth0\"\n"),
            ForwardMode::Udp => format!(
                "[[member]]\nid = {id}\naddress = \"10.{id}.0.1\"\ninterface = \"eth0\"\n\
                 next_hop = \"10.0.0.254\"\nforward = \"udp\"\n"
            ),
        };
    }
    node::parse(&text)
}

/// A cluster.
pub struct Cluster {
    /// Its nodes; the first has the id 1.
    pub nodes: Vec<MemoryTables>,
    mode: ForwardMode,
}

/// The route of a packet through the cluster.
#[derive(Debug)]
pub struct Route {
    /// Ids of the visited nodes, in order.
    pub visited: Vec<u8>,
    /// The result at the last node.
    pub done: Done,
}

impl Cluster {
    /// A cluster of `nodes` nodes with consistent tables.
    pub fn new(nodes: u8, mode: ForwardMode) -> Self {
        let nodes = (1..=nodes).map(|me| node::tables(&configuration(me, nodes, mode))).collect();
        Self { nodes, mode }
    }

    /// Sends a frame to node `entry` and follows it while nodes forward it, for 10 nodes at most.
    pub fn send(&self, entry: u8, frame: &[u8]) -> Route {
        let (mut at, mut frame, mut from, mut visited) = (entry, frame.to_vec(), ROUTER, Vec::new());
        loop {
            frame[..6].copy_from_slice(&mac(at, 0));
            frame[6..12].copy_from_slice(&from);
            visited.push(at);
            let done = node::send(&self.nodes[usize::from(at) - 1], &frame);
            let is_forwarded = matches!(done.verdict.reason, Reason::Forwarded | Reason::ForwardedFinal);
            if !is_forwarded || visited.len() == 10 {
                return Route { visited, done };
            }
            assert_eq!(done.verdict.reason.action(), XdpAction::Transmit);
            frame = done.bytes;
            (at, from) = self.next(&frame);
        }
    }

    /// The node that receives a forwarded frame, and the frame's source MAC address there.
    fn next(&self, frame: &[u8]) -> (u8, Mac) {
        let from = frame[6..12].try_into().expect("six bytes");
        match self.mode {
            // Byte 4 of a node's MAC address is its id.
            ForwardMode::Mac => (frame[4], from),
            // The second byte of a node's address is its id. The destination is at offset 16 of the IPv4 header.
            ForwardMode::Udp => (frame[14 + 17], ROUTER),
        }
    }
}
