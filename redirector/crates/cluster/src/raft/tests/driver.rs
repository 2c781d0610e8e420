//! A node and a witness with real sockets, threads and files. Timeouts are so long that only a fault reaches them.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use redirector_base::breaker::{Breaker, Policy};
use redirector_config::IdentityFiles;
use redirector_policy::access::PeerRole;
use redirector_policy::planner::NodeReport;
use redirector_policy::state::Command;
use redirector_policy::version::{ClusterVersion, SupportedVersions};
use redirector_transport::quic::{Identity, Transport};
use redirector_transport::{pki, quic};
use redirector_types::node::NodeId;
use tokio::time::timeout;

use super::net::genesis;
use crate::raft::driver;
use crate::raft::driver::coordinator::PlannerConfig;
use crate::raft::driver::{CommitResult, ConsensusSettings, Handle, ProposeError};
use crate::raft::node::RaftConfig;

const TIMEOUT: Duration = Duration::from_secs(90);

const NODE: NodeId = NodeId(1);
const WITNESS: NodeId = NodeId(2);

struct Cluster {
    scratch: tempfile::TempDir,
    nodes: BTreeMap<NodeId, (Handle, Transport)>,
    starts: u128,
    /// The versions that nodes claim from their next start on.
    versions: BTreeMap<NodeId, SupportedVersions>,
}

/// Returns the address at which other nodes of the test reach this one.
fn local_address(transport: &Transport) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, transport.port()).into()
}

impl Cluster {
    async fn new() -> Self {
        let scratch = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(scratch.path().join("ca")).unwrap();
        pki::init(&scratch.path().join("ca"), 7, false).unwrap();
        let mut cluster = Self { scratch, nodes: BTreeMap::new(), starts: 0, versions: BTreeMap::new() };
        cluster.start(NODE).await;
        cluster.start(WITNESS).await;
        // A node that has dialled before its peer knew it counts as refused until it is connected.
        cluster.wait_for_connections().await;
        cluster.nodes[&NODE].0.bootstrap(Box::new(|disk| genesis(NODE, disk)), Vec::new()).await.unwrap();
        cluster
    }

    async fn start(&mut self, id: NodeId) {
        self.starts += 1;
        let issued = pki::issue(&self.scratch.path().join("ca"), &format!("n{id}"), self.scratch.path(), 30).unwrap();
        let ca = self.scratch.path().join("ca/ca.crt");
        let files = IdentityFiles { ca, certificate: issued.certificate, private_key: issued.key };
        let identity = Identity::read(&files).unwrap();
        let time = Duration::from_secs(1);
        let policy = Policy { failures: 3, window: time, timeout: time, call_timeout: time };
        let (transport, inboxes) = quic::start(identity, id, 0, Vec::new()).unwrap();
        let peer = if id == NODE { WITNESS } else { NODE };
        let machine = RaftConfig {
            cluster: 7,
            node: id,
            name: format!("n{id}"),
            peers: vec![peer],
            address: local_address(&transport).to_string(),
            weight: 1,
            witness: id == WITNESS,
            incarnation: 1,
            seed: self.starts << 64 | u128::from(std::process::id()),
            snapshot_every: 100,
            versions: self.versions.get(&id).copied().unwrap_or_default(),
        };
        let file = self.scratch.path().join(format!("node{id}.redb"));
        let planner = PlannerConfig { allowed_members: [peer].into(), ..PlannerConfig::default() };
        let breaker = Arc::new(Breaker::new("disk", policy));
        let settings = ConsensusSettings { machine, file, breaker, planner };
        let handle = driver::start(settings, Some((transport.clone(), inboxes.consensus))).unwrap();
        self.nodes.insert(id, (handle, transport));
        let mut members = Vec::new();
        for (&id, (_, transport)) in &self.nodes {
            let role = if id == WITNESS { PeerRole::Witness } else { PeerRole::Node };
            members.push(quic::Member { id, address: local_address(transport), role });
        }
        self.nodes.values().for_each(|(_, transport)| transport.set_members(members.clone()));
    }

    async fn end(&mut self, id: NodeId) {
        let (handle, transport) = self.nodes.remove(&id).unwrap();
        handle.end().await;
        transport.close().await;
        self.wait_for_connections().await;
    }

    /// Waits until exactly the running nodes are connected.
    async fn wait_for_connections(&self) {
        for (_, transport) in self.nodes.values() {
            self.wait_until("the connections", |_| transport.connected().len() == self.nodes.len() - 1).await;
        }
    }

    /// Proposes a command until the result is final. A stall of the machine can start an election at any time.
    async fn propose(&self, id: NodeId, command: Command) -> Result<CommitResult, ProposeError> {
        let attempts = async {
            loop {
                match self.nodes[&id].0.propose(command.clone()).await {
                    Err(ProposeError::Unknown) => {}
                    Err(ProposeError::NotAccepted(why)) if why.is_transient() => {}
                    result => return result,
                }
            }
        };
        timeout(TIMEOUT, attempts).await.expect("no leader accepts the proposal")
    }

    /// Waits until a condition is true on every node. All nodes report that they have installed everything.
    async fn wait_until(&self, what: &str, holds: impl Fn(&Handle) -> bool) {
        let waited = timeout(TIMEOUT, async {
            while !self.nodes.values().all(|(handle, _)| holds(handle)) {
                for (handle, _) in self.nodes.values() {
                    let version = handle.state().borrow().index;
                    let report =
                        NodeReport { incarnation: 1, installed: version, resynced: version, ..NodeReport::default() };
                    handle.report(report);
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        });
        let shown = || self.nodes.values().map(|(handle, _)| handle.overview().borrow().clone()).collect::<Vec<_>>();
        assert!(waited.await.is_ok(), "{what}: {:#?}", shown());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_version_rises_after_node_and_witness_are_upgraded() {
    let mut cluster = Cluster::new().await;
    cluster.wait_until("both are members", |handle| handle.state().borrow().members.len() == 2).await;
    let raise = Command::RaiseClusterVersion(ClusterVersion(2));
    let upgraded = SupportedVersions::new(1, 2);
    for id in [NODE, WITNESS] {
        let refusal = cluster.propose(NODE, raise.clone()).await.unwrap_err().to_string();
        assert_eq!(refusal, format!("n{id} supports only version 1, not cluster version 2: upgrade it first"));
        cluster.end(id).await;
        cluster.versions.insert(id, upgraded);
        cluster.start(id).await;
        let is_known = |handle: &Handle| {
            handle.state().borrow().supported_by(id) == upgraded
                && handle.overview().borrow().status.leader == Some(NODE)
        };
        cluster.wait_until("its versions are committed", is_known).await;
    }
    cluster.propose(NODE, raise).await.unwrap();
    cluster.wait_until("version 2", |handle| handle.state().borrow().cluster_version == ClusterVersion(2)).await;
}
