//! Asks all other agents for a part of their state. Views of the whole cluster use it.
//!
//! ```text
//! view ─► Handle::ask_peers ─► QUIC ═══► the peer's loop ─► task ─► its Handle::status_response
//! ```

use std::time::Duration;

use redirector_base::clock::now;
use redirector_transport::quic::Transport;
use redirector_types::node::{NodeId, name};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::peer::{PeerQuery, call};
use super::{Rejection, Status, StatusPart, StatusResponse};

/// How long a peer may take to respond. A busy agent sends its last known state after one second.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a peer may take to acknowledge the request. The connection to a dead agent stays open for some seconds.
const ACK_TIMEOUT: Duration = Duration::from_millis(500);

/// Most requests for a peer's clock, and the round trip after which no further one is needed.
const CLOCK_SAMPLES: usize = 8;
const GOOD_ROUND_TRIP: Duration = Duration::from_millis(2);

/// The response of another node or a witness.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PeerResponse<T = StatusResponse, E = String> {
    pub node: NodeId,
    pub name: String,
    /// Its response, or why there is none. A witness rejects most requests.
    pub response: Result<T, E>,
    /// This host's monotonic time halfway between request and response, in ms. It relates the two clocks.
    pub midway_ms: u64,
}

impl PeerResponse {
    /// Returns the part that was requested. A missing response becomes a temporary rejection.
    pub fn into_part<T: StatusPart>(self) -> PeerResponse<T, Rejection> {
        let Self { node, name, response, midway_ms } = self;
        let response = response.map_err(Rejection::temporary).and_then(StatusResponse::into_part);
        PeerResponse { node, name, response, midway_ms }
    }
}

/// Asks all other members at the same time. Returns one entry for each, sorted by id.
pub(crate) async fn ask_all(transport: Transport, status: Status) -> Vec<PeerResponse> {
    let nodes: Vec<NodeId> = transport.counters().peers.into_keys().collect();
    ask_some(&transport, &nodes, status).await
}

/// As [`ask_all`], for these members.
pub(crate) async fn ask_some(transport: &Transport, nodes: &[NodeId], status: Status) -> Vec<PeerResponse> {
    let mut asked = JoinSet::new();
    for &node in nodes {
        let transport = transport.clone();
        asked.spawn(async move {
            match status {
                Status::Clock => read_clock(&transport, node).await,
                _ => ask_timed(&transport, node, status).await.0,
            }
        });
    }
    let mut responses = asked.join_all().await;
    responses.sort_by_key(|response| response.node);
    responses
}

/// Returns the quickest of several responses. A clock is only known to within half of the round trip.
async fn read_clock(transport: &Transport, node: NodeId) -> PeerResponse {
    let (mut best, mut least) = ask_timed(transport, node, Status::Clock).await;
    for _ in 1..CLOCK_SAMPLES {
        if best.response.is_err() || least <= GOOD_ROUND_TRIP {
            break;
        }
        match ask_timed(transport, node, Status::Clock).await {
            (PeerResponse { response: Err(_), .. }, _) => break,
            (response, round_trip) if round_trip < least => (best, least) = (response, round_trip),
            _ => {}
        }
    }
    best
}

/// Returns a response, and how long it took.
async fn ask_timed(transport: &Transport, node: NodeId, status: Status) -> (PeerResponse, Duration) {
    let asked_at = now();
    let response = call_if_alive(transport, node, status, RESPONSE_TIMEOUT).await;
    let answered_at = now();
    let midway_ms = asked_at.midpoint(answered_at) / 1_000_000;
    (PeerResponse { node, name: name(node), response, midway_ms }, Duration::from_nanos(answered_at - asked_at))
}

/// As [`call`], but does not wait for a peer that sends nothing at all.
pub(super) async fn call_if_alive<Q: PeerQuery>(
    transport: &Transport,
    node: NodeId,
    query: Q,
    timeout: Duration,
) -> Result<Q::Reply, String> {
    let received = transport.datagrams_from(node);
    let is_dead = async {
        sleep(ACK_TIMEOUT).await;
        transport.datagrams_from(node) == received
    };
    tokio::select! {
        response = call(transport, node, query, timeout) => response.map_err(|error| error.to_string()),
        true = is_dead => Err("its agent does not run, or cannot be reached".to_owned()),
    }
}
