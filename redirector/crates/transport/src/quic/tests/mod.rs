//! Tests with real sockets on the loopback interface and real certificates. Only a fault reaches the timeouts.

mod access;
mod codec;
mod conversation;
mod identities;
mod rejection;

use std::fs;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use redirector_config::IdentityFiles;
use redirector_types::node::NodeId;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use super::*;
use crate::pki;

/// Much longer than any expected wait.
const TIMEOUT: Duration = Duration::from_secs(90);

/// Port 0: the kernel chooses a free port.
const ANY: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// The port of `discard`, where nothing listens. A peer with this address must dial itself.
const NOWHERE: SocketAddr = SocketAddr::new(ANY.ip(), 9);

/// A cluster's certificate authority, in its own directory.
struct Authority {
    scratch: tempfile::TempDir,
    ca: PathBuf,
}

impl Authority {
    fn of(cluster: u32) -> Self {
        let scratch = tempfile::tempdir().unwrap();
        let ca = scratch.path().to_owned();
        pki::init(&ca, cluster, false).unwrap();
        Self { scratch, ca }
    }

    /// Issues a certificate. The node trusts the authorities in the file `trusted_ca`.
    fn files(&self, node: NodeId, trusted_ca: &Path) -> IdentityFiles {
        let issued = pki::issue(&self.ca, &format!("n{node}"), self.scratch.path(), 30).unwrap();
        IdentityFiles { ca: trusted_ca.to_owned(), certificate: issued.certificate, private_key: issued.key }
    }

    /// Returns a file with the certificates of both authorities.
    fn bundle_with(&self, other: &Self) -> PathBuf {
        let bundle = self.ca.join("both.crt");
        fs::write(&bundle, [self, other].map(|one| fs::read(one.ca.join("ca.crt")).unwrap()).concat()).unwrap();
        bundle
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
        let id = identity.name.node;
        let (transport, inboxes) = start(identity, id, 0, Vec::new()).unwrap();
        Self { id, transport, inboxes }
    }

    fn address_entry(&self) -> Member {
        Member::node(self.id, self.address())
    }

    fn address(&self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.transport.port()).into()
    }

    /// Makes a node at this address the only peer.
    fn set_peer(&self, id: NodeId, address: SocketAddr) {
        self.transport.set_members(vec![Member::node(id, address)]);
    }

    fn counts(&self, peer: NodeId) -> PeerCounters {
        self.transport.counters().peers.remove(&peer).unwrap_or_default()
    }

    fn unknown_senders(&self) -> u64 {
        self.transport.counters().unknown_senders
    }

    /// Sends a request on the control channel from a task of its own.
    fn spawn_request(&self, to: NodeId, payload: &[u8], limit: Duration) -> JoinHandle<Result<Vec<u8>, RequestError>> {
        let transport = self.transport.clone();
        let payload = payload.to_vec();
        tokio::spawn(async move { transport.request(to, Channel::Control, payload, limit).await })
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

/// Makes exactly one connection. If both nodes dialled, a second one could replace it later, and reorder messages.
async fn connect(from: &TestNode, to: &TestNode) {
    to.set_peer(from.id, NOWHERE);
    from.set_peer(to.id, to.address());
    from.wait_connected(to.id).await;
    to.wait_connected(from.id).await;
}

/// Creates two connected nodes of a new cluster.
async fn pair() -> (Authority, TestNode, TestNode) {
    let authority = Authority::of(7);
    let one = authority.node(NodeId(1));
    let two = authority.node(NodeId(2));
    connect(&one, &two).await;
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
