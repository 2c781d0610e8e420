//! Asks kube-proxy on each worker whether it keeps its rules up to date.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt as _;
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::controller::plan::{WorkerProbe, worker_nodes};
use crate::node;

/// The port at which kube-proxy reports its own health.
pub(crate) const KUBE_PROXY_PORT: u16 = 10256;

/// Time limit for a request. It allows for one retransmission of the SYN.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Most requests at a time.
const REQUESTS_MAX: usize = 128;

const RESPONSE_BYTES_MAX: u64 = 4096;

/// Time in which kube-proxy applies a change.
pub(crate) const SYNC_TIME: Duration = Duration::from_secs(2);

/// A Node without the API server is `NotReady` after this time. Older edits are ignored: one that needed no new rule
/// would otherwise count as missed forever.
const CUT_OFF_TIME: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(crate) struct HealthPorts {
    /// The probe that the workers support.
    pub(crate) probe: WorkerProbe,
    /// The Nodes that are `Ready`, and fail it.
    pub(crate) failing: BTreeSet<String>,
    /// When kube-proxy on each Node last wrote its rules.
    pub(crate) synced_at: BTreeMap<String, Timestamp>,
    pub(crate) checked_at: Timestamp,
}

struct Response {
    is_healthy: bool,
    synced_at: Option<Timestamp>,
}

impl HealthPorts {
    pub(super) async fn check(nodes: &[Arc<Node>]) -> Self {
        let mut ports = Self { checked_at: Timestamp::now(), ..Self::default() };
        let ready = worker_nodes(nodes).into_iter().filter(|node| node::is_ready(node));
        let requests = stream::iter(ready).map(|node| async move { (node.name_any(), ask(node).await) });
        let results: Vec<_> = requests.buffer_unordered(REQUESTS_MAX).collect().await;

        // k3s binds the port to localhost, and Cilium has none. Half is enough, since one of two workers may be down.
        let responses = results.iter().filter(|(_, response)| response.is_some()).count();
        if responses == 0 || 2 * responses < results.len() {
            return Self { probe: WorkerProbe::Neighbour, ..ports };
        }
        for (name, response) in results {
            if !response.as_ref().is_some_and(|response| response.is_healthy) {
                ports.failing.insert(name.clone());
            }
            ports.synced_at.extend(response.and_then(|response| Some((name, response.synced_at?))));
        }
        ports
    }

    /// Returns whether kube-proxy on a Node has missed an edit that others have applied. Its health check does not show
    /// that: it still passes without the API server.
    pub(crate) fn has_missed(&self, node: &str, seen_at: Timestamp) -> bool {
        let age = Duration::try_from(self.checked_at.duration_since(seen_at));
        // kube-proxy may have applied the edit before this pod saw it.
        let has_applied = |synced_at: &Timestamp| *synced_at >= seen_at - SYNC_TIME;
        age.is_ok_and(|age| (SYNC_TIME..CUT_OFF_TIME).contains(&age))
            && self.synced_at.get(node).is_some_and(|at| !has_applied(at))
            && self.synced_at.values().any(has_applied)
    }
}

async fn ask(node: &Node) -> Option<Response> {
    let address = node::internal_addresses(node).next()?;
    timeout(TIMEOUT, request_health(address)).await.ok()?.ok()
}

async fn request_health(address: IpAddr) -> io::Result<Response> {
    let mut stream = TcpStream::connect((address, KUBE_PROXY_PORT)).await?;
    stream.write_all(b"GET /healthz HTTP/1.0\r\n\r\n").await?;
    let mut text = String::new();
    stream.take(RESPONSE_BYTES_MAX).read_to_string(&mut text).await?;
    Ok(Response { is_healthy: text.split(' ').nth(1) == Some("200"), synced_at: last_sync(&text) })
}

/// Reads the time of the last sync from a response, and converts it to the clock of this host.
fn last_sync(response: &str) -> Option<Timestamp> {
    let body: Value = serde_json::from_str(response.split_once("\r\n\r\n")?.1).ok()?;
    // Use the per-family times: the top-level `lastUpdated` is just the current time.
    let families = body["status"].as_object()?.values();
    let updated: Timestamp = families.filter_map(|family| family["lastUpdated"].as_str()?.parse().ok()).max()?;
    let current: Timestamp = body["currentTime"].as_str()?.parse().ok()?;
    Timestamp::now().checked_sub(current.duration_since(updated)).ok()
}
