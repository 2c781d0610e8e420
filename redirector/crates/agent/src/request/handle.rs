//! The [`Handle`] by which clients and peers reach an agent or a witness.

use std::sync::Arc;
use std::time::Duration;

use redirector_dataplane::flows::scan_thread::LastScan;
use redirector_health::rates::{RateMeter, ServedRates};
use redirector_policy::state::backup::Backup;
use redirector_transport::quic::Transport;
use redirector_types::node::NodeId;
use tokio::sync::{mpsc, oneshot};

use super::clocks::Clocks;
use super::inspect::Inspections;
use super::peer::Caller;
use super::survey::{PeerResponse, ask_all};
use super::{
    Changed, Operation, RatesStatus, Rejection, Reply, Status, StatusCache, StatusPart, StatusReply, StatusResponse,
};
use crate::moment;
use crate::request::managed::{ManagedRevision, ManagedView};

/// Most requests that wait for the agent.
const QUEUE_MAX: usize = 16;

/// How long a status request waits for the agent, before it gets the last known status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// How often a reload is repeated if another change comes first, and the pause before each attempt.
const RELOAD_RETRIES: usize = 50;
const RELOAD_PAUSE: Duration = Duration::from_millis(200);

/// A call of a [`Handle`], with the channel for its response.
#[derive(Debug)]
pub enum Message {
    Status { part: Status, pool: Option<String>, reply: StatusReply },
    Execute { operation: Operation, user: String, reply: Reply<Changed> },
    IsDraining(NodeId, Reply<bool>),
    Managed(Reply<ManagedView>),
    ManagedRevision(Reply<ManagedRevision>),
    ControllerHeartbeat(Reply<()>),
    Backup(Reply<Backup>),
}

/// Passes requests to a running agent or witness, from any thread.
#[derive(Clone)]
pub struct Handle {
    messages: mpsc::Sender<Message>,
    cache: StatusCache,
    /// `None` if it cannot ask other agents.
    pub(crate) peers: Option<Transport>,
    /// Stays empty on a witness.
    pub last_scan: LastScan,
    meter: RateMeter,
    pub(super) inspections: Inspections,
}

impl Handle {
    /// Returns a handle, and the queue of its requests.
    pub fn new(cache: StatusCache) -> (Self, mpsc::Receiver<Message>) {
        let (messages, queue) = mpsc::channel(QUEUE_MAX);
        let handle = Self {
            messages,
            cache,
            peers: None,
            last_scan: LastScan::default(),
            meter: RateMeter::default(),
            inspections: Inspections::default(),
        };
        (handle, queue)
    }

    /// Asks all other nodes and witnesses for a part of their state, within two seconds. It does not wait for this agent.
    /// A witness asks no peer, and neither does a node without a certificate.
    pub async fn ask_peers(&self, status: Status) -> Vec<PeerResponse> {
        match &self.peers {
            Some(transport) => ask_all(transport.clone(), status).await,
            None => Vec::new(),
        }
    }

    /// Carries out an operation in the name of a user, and waits for the result.
    pub async fn execute(&self, operation: Operation, user: String) -> Result<Changed, Rejection> {
        // In a rotation, each member must get a certificate that all others accept.
        if matches!(operation, Operation::RotateKeys)
            && let Some(transport) = self.peers.as_ref().filter(|transport| transport.is_renewed_by_agent())
        {
            let checked = Clocks::compare(transport).await.check_all();
            checked.map_err(|error| Rejection::temporary(format!("nothing was changed: {error}")))?;
        }
        // If all nodes reload the same edit at once, one commits it. The others find it applied at their next attempt.
        if matches!(operation, Operation::Reload) {
            for _ in 0..RELOAD_RETRIES {
                match self.execute_once(Operation::Reload, user.clone()).await {
                    Err(Rejection { present: Some(_), .. }) => tokio::time::sleep(RELOAD_PAUSE).await,
                    result => return result,
                }
            }
        }
        self.execute_once(operation, user).await
    }

    async fn execute_once(&self, operation: Operation, user: String) -> Result<Changed, Rejection> {
        self.call(move |reply| Message::Execute { operation, user, reply }).await?
    }

    /// Returns whether the committed state drains a node.
    pub async fn is_draining(&self, node: NodeId) -> Result<bool, Rejection> {
        self.call(move |reply| Message::IsDraining(node, reply)).await?
    }

    /// Returns the objects that a controller manages.
    pub async fn managed(&self) -> Result<ManagedView, Rejection> {
        self.call(Message::Managed).await?
    }

    /// Returns the revision of the managed objects.
    pub async fn managed_revision(&self) -> Result<ManagedRevision, Rejection> {
        self.call(Message::ManagedRevision).await?
    }

    /// Records that the controller on this host works.
    pub async fn controller_heartbeat(&self) -> Result<(), Rejection> {
        self.call(Message::ControllerHeartbeat).await?
    }

    /// Returns a backup of the committed state.
    pub async fn backup(&self) -> Result<Backup, Rejection> {
        self.call(Message::Backup).await?
    }

    /// Returns a part of the agent's state, and waits for it if the agent is busy.
    pub async fn fresh_status<T: StatusPart>(&self) -> Result<T, Rejection> {
        self.call(move |reply| Message::Status { part: T::STATUS, pool: None, reply }).await?.into_part()
    }

    /// Sends a message, and waits for its response.
    async fn call<T>(&self, message: impl FnOnce(oneshot::Sender<T>) -> Message) -> Result<T, Rejection> {
        let (reply, response) = oneshot::channel();
        // If this fails, the channel for the response closes.
        let _ = self.messages.send(message(reply)).await;
        response.await.map_err(|_| Rejection::temporary("the agent is stopping"))
    }

    /// Returns a part of the agent's state. If the agent is busy, returns the last known one and its age.
    pub async fn status<T: StatusPart>(&self) -> Result<(T, Option<Duration>), Rejection> {
        let (response, age) = self.status_response(T::STATUS, None).await;
        Ok((Arc::unwrap_or_clone(response).into_part()?, age))
    }

    /// As [`Self::status`], for callers that pass the response on. With a `pool`, it may lack the backends and paths of
    /// other pools.
    pub async fn status_response(
        &self,
        status: Status,
        pool: Option<String>,
    ) -> (Arc<StatusResponse>, Option<Duration>) {
        let (reply, response) = oneshot::channel();
        // The queue is full only if the agent is busy. Then the channel for the response closes at once.
        let _ = self.messages.try_send(Message::Status { part: status, pool, reply });
        let response = match tokio::time::timeout(STATUS_TIMEOUT, response).await {
            Ok(Ok(StatusResponse::Rates(rates))) => {
                StatusResponse::from(RatesStatus { served: self.served_rates().await, ..*rates })
            }
            Ok(Ok(response)) => response,
            _ => return self.last_status(status),
        };
        (Arc::new(response), None)
    }

    /// Measures on another thread. Without a measurement, the result is marked as incomplete.
    async fn served_rates(&self) -> ServedRates {
        let meter = self.meter.clone();
        let scan = self.last_scan.get();
        let measured = tokio::task::spawn_blocking(move || meter.measure(&scan?.maps).ok());
        measured.await.ok().flatten().unwrap_or_default()
    }

    /// Returns the last known part of the agent's state and its age, without asking the agent.
    pub fn last_status(&self, status: Status) -> (Arc<StatusResponse>, Option<Duration>) {
        match self.cache.last(status) {
            Some((response, age)) => (response, Some(age)),
            None => (Arc::new(StatusResponse::Rejected(Rejection::temporary("the agent is busy"))), None),
        }
    }

    /// Starts a task that sends a part of the agent's state to a peer.
    pub(crate) fn serve_status(&self, status: Status, caller: Caller) {
        let responder = caller.responder(&status);
        if status == Status::Clock {
            // Respond at once: a queueing delay would distort the peer's estimate of the clock offset.
            return responder.send(&moment::now().into());
        }
        let agent = self.clone();
        tokio::spawn(async move {
            let (response, _) = agent.status_response(status, None).await;
            // The response of a large site has megabytes, and the agent's loop runs on this thread.
            tokio::task::spawn_blocking(move || responder.send(&response));
        });
    }
}

#[cfg(test)]
mod tests {
    use redirector_config::ConfigVersion;

    use super::*;
    use crate::request::Version;

    #[tokio::test]
    async fn status_of_a_busy_agent_is_the_last_known_one() {
        let cache = StatusCache::default();
        let (handle, mut waiting) = Handle::new(cache.clone());
        assert_eq!(handle.status::<Version>().await.unwrap_err().reason, "the agent is busy");
        cache.store(Status::Version, Version { node: "n1".to_owned(), version: ConfigVersion(3) }.into());
        let (version, age) = handle.status::<Version>().await.unwrap();
        assert_eq!(version.version, ConfigVersion(3));
        assert!(age.unwrap() >= STATUS_TIMEOUT);
        waiting.try_recv().unwrap();
    }

    #[test]
    fn version_and_rejection_keep_their_format() {
        let version = r#"{"version":{"node":"n1","version":3}}"#;
        let rejected = r#"{"rejected":{"reason":"why","present":null,"is_unsure":false,"is_temporary":true}}"#;
        let parse = |json: &str| serde_json::from_str::<StatusResponse>(json).unwrap();
        for json in [version, rejected] {
            assert_eq!(serde_json::to_string(&parse(json)).unwrap(), json);
        }
        assert_eq!(parse(version).into_part::<Version>().unwrap().node, "n1");
        assert_eq!(parse(rejected).into_part::<Version>().unwrap_err().reason, "why");
    }
}
