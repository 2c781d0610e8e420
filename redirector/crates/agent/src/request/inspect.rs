//! Requests for what another node's maps hold, such as its flows.
//!
//! The API defines these requests and responds to them, so the agent only carries their text.
//!
//! ```text
//! view ─► Handle::inspect ─► QUIC ═══► the peer's loop ─► Inspections ─► the peer's API
//! ```

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::join_all;
use redirector_types::node::NodeId;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use super::Handle;
use super::peer::{Caller, PeerQuery, PeerRequest, Responder};
use super::survey::call_if_alive;

/// How long a peer may take to respond. It may have to read millions of flows.
pub const INSPECT_TIMEOUT: Duration = Duration::from_secs(4);

/// Most requests that wait for the API.
const QUEUE_MAX: usize = 16;

/// A request to the API of another node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct InspectRequest(pub String);

/// The response to an [`InspectRequest`], or why there is none.
pub type InspectResult = Result<String, String>;

impl PeerQuery for InspectRequest {
    const REQUEST: fn(Self) -> PeerRequest = PeerRequest::Inspect;
    type Reply = InspectResult;
}

/// A peer's request that waits for its response.
pub struct PendingInspection {
    pub request: InspectRequest,
    responder: Responder<InspectRequest>,
}

impl PendingInspection {
    pub fn respond(self, result: &InspectResult) {
        self.responder.send(result);
    }
}

/// The queue to the API. It is empty until the API has started.
pub(super) type Inspections = Arc<OnceLock<mpsc::Sender<PendingInspection>>>;

impl Handle {
    /// Sends a request to all these nodes at once. Returns their responses in the same order.
    pub async fn inspect(&self, nodes: &[NodeId], request: &InspectRequest) -> Vec<InspectResult> {
        let Some(transport) = &self.peers else {
            return vec![Err("this node has no certificate, so it cannot ask other nodes".to_owned()); nodes.len()];
        };
        let calls = nodes.iter().map(|node| call_if_alive(transport, *node, request.clone(), INSPECT_TIMEOUT));
        join_all(calls).await.into_iter().map(|reply| reply?).collect()
    }

    /// Returns the queue of the peers' requests. Only the first caller gets any.
    pub fn inspections(&self) -> mpsc::Receiver<PendingInspection> {
        let (sender, queue) = mpsc::channel(QUEUE_MAX);
        self.inspections.get_or_init(|| sender);
        queue
    }

    /// Passes a peer's request to the API. If the queue is full, the peer learns that there is no reply.
    pub(crate) fn serve_inspection(&self, request: InspectRequest, caller: Caller) {
        let responder = caller.responder(&request);
        if let Some(queue) = self.inspections.get() {
            let _ = queue.try_send(PendingInspection { request, responder });
        }
    }
}
