//! Tests with real sockets on the loopback interface and real certificates. Only a fault reaches the timeouts.

mod access;
mod codec;
mod conversation;
mod identities;
mod rejection;

use std::collections::BTreeMap;
use std::fs;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use redirector_config::IdentityFiles;
use redirector_types::node::NodeId;
use tokio::time::{Instant, sleep, timeout};

use super::*;
use crate::pki;

/// Much longer than any expected wait.
const TIMEOUT: Duration = Duration::from_secs(90);

/// Port 0: the kernel chooses a free port.
const ANY: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// A temporary directory, removed after the test.
struct Scratch(tempfile::TempDir);

impl Scratch {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    /// Creates a subdirectory.
    fn directory(&self, name: &str) -> PathBuf {
        let path = self.0.path().join(name);
        fs::create_dir_all(&path).unwrap();
        path
    }
}

/// A cluster's certificate authority, in its own directory.
struct Authority {
    scratch: Scratch,
    ca: PathBuf,
}

impl Authority {
    fn of(cluster: u32) -> Self {
        let scratch = Scratch::new();
        let ca = scratch.directory("ca");
        pki::init(&ca, cluster, false).unwrap();
        Self { scratch, ca }
    }

    /// Issues a certificate. The node trusts the authorities in the file `trusted_ca`.
    fn files(&self, node: NodeId, trusted_ca: &Path) -> IdentityFiles {
        let out = self.scratch.directory("nodes");
        let issued = pki::issue(&self.ca, &format!("n{node}"), &out, 30).unwrap();
        IdentityFiles { ca: trusted_ca.to_owned(), certificate: issued.certificate, private_key: issued.key }
    }

    fn identity(&self, node: NodeId) -> Identity {
        Identity::read(&self.files(node, &self.ca.join("ca.crt"))).unwrap()
    }

    fn node(&self, id: NodeId) -> TestNode {
        TestNode::of(self.identity(id))
    }
}

/// A listening node without members.
struct TestNode {
    id: NodeId,
    transport: Transport,
    inboxes: Inboxes,
}

impl TestNode {
    fn of(identity: Identity) -> Self {
        let id = identity.name().node;
        let (transport, inboxes) = start(identity, id, 0, Vec::new()).unwrap();
        Self { id, transport, inboxes }
    }

    fn address_entry(&self) -> Member {
        Member::node(self.id, self.address())
    }

    fn address(&self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.transport.port()).into()
    }

    fn counts(&self, peer: NodeId) -> PeerCounters {
        self.transport.counters().peers.remove(&peer).unwrap_or_default()
    }

    fn strangers(&self) -> u64 {
        self.transport.counters().unknown_senders
    }

    async fn wait_connected(&self, peer: NodeId) {
        until("a connection", || self.transport.connected().contains(&peer)).await;
    }
}

/// Makes all nodes members of each other, and waits for their connections.
async fn connect_all(nodes: &[&TestNode]) {
    let entries: Vec<_> = nodes.iter().map(|node| node.address_entry()).collect();
    nodes.iter().for_each(|node| node.transport.set_members(entries.clone()));
    for node in nodes {
        for peer in nodes.iter().filter(|peer| peer.id != node.id) {
            node.wait_connected(peer.id).await;
        }
    }
}

/// Creates two connected nodes of a new cluster.
async fn pair() -> (Authority, TestNode, TestNode) {
    let authority = Authority::of(7);
    let one = authority.node(NodeId(1));
    let two = authority.node(NodeId(2));
    connect_all(&[&one, &two]).await;
    (authority, one, two)
}

async fn until(what: &str, mut is_true: impl FnMut() -> bool) {
    let start = Instant::now();
    while !is_true() {
        assert!(start.elapsed() < TIMEOUT, "timed out waiting for {what}");
        sleep(Duration::from_millis(5)).await;
    }
}

async fn next(inbox: &mut mpsc::Receiver<Incoming>) -> Incoming {
    timeout(TIMEOUT, inbox.recv()).await.expect("timed out waiting for a message").expect("the inbox is closed")
}

/// Returns the counters by peer.
fn peer_counters(node: &TestNode) -> BTreeMap<NodeId, PeerCounters> {
    node.transport.counters().peers
}
