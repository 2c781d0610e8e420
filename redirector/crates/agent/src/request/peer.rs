//! RPC between agents. The `Gate` authorizes each request by its sender's role: see [`redirector_policy::access`].
//!
//! ```text
//! call(query) ═══► Gate::admit ─► the handler of that request ─► Responder ═══► the query's reply
//! ```

use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::time::Duration;

use redirector_base::clock::TimeExt as _;
use redirector_policy::access::{KeyHash, MemberKeys, PeerRole, Permission};
use redirector_policy::codec::{self, FrameError, Kind};
use redirector_policy::event::Event;
use redirector_transport::quic::{Channel, Incoming, RequestError, Transport};
use redirector_types::node::{NodeId, name};
use redirector_types::time::Time;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

pub use super::config::{ConfigRequest, ConfigResponse};
pub use super::drill::{DrillRequest, DrillResponse};
use super::inspect::InspectRequest;
use super::{Status, StatusResponse};
use crate::event_log::EventLog;

/// Least time between two events about one peer. A flood of requests would push all other events out of the log.
const EVENT_INTERVAL: Duration = Duration::from_secs(60);

/// Any request to another agent.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum PeerRequest {
    /// For a part of its state.
    Status(Status),
    Config(ConfigRequest),
    /// To become unreachable for a drill.
    Drill(DrillRequest),
    /// For a new certificate.
    Signing(SigningRequest),
    /// For the key of a new CA.
    CaKey(CaKeyRequest),
    /// For the keys that it accepts.
    MemberKeys(MemberKeysRequest),
    /// For what its maps hold, or for a trace.
    Inspect(InspectRequest),
}

/// A signing request (RFC 2986), in PEM.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SigningRequest(pub String);

/// Names the CA whose private key the sender needs.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct CaKeyRequest(pub KeyHash);

/// Asks for the receiver's [`MemberKeys`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct MemberKeysRequest;

impl PeerRequest {
    fn permission(&self) -> Permission {
        match self {
            Self::Status(_) | Self::Inspect(_) | Self::Config(ConfigRequest::Version) => Permission::ReadStatus,
            Self::Config(ConfigRequest::Check { .. }) => Permission::CheckConfig,
            Self::Drill(_) => Permission::StartDrill,
            Self::Signing(_) => Permission::RenewCertificate,
            Self::CaKey(_) => Permission::ReadCaKey,
            Self::MemberKeys(_) => Permission::ReadMemberKeys,
        }
    }
}

/// The content of one kind of [`PeerRequest`].
pub trait PeerQuery: Sized {
    const REQUEST: fn(Self) -> PeerRequest;
    /// What the peer replies.
    type Reply: Serialize + DeserializeOwned;
}

impl PeerQuery for Status {
    const REQUEST: fn(Self) -> PeerRequest = PeerRequest::Status;
    type Reply = StatusResponse;
}

impl PeerQuery for ConfigRequest {
    const REQUEST: fn(Self) -> PeerRequest = PeerRequest::Config;
    type Reply = ConfigResponse;
}

impl PeerQuery for DrillRequest {
    const REQUEST: fn(Self) -> PeerRequest = PeerRequest::Drill;
    type Reply = DrillResponse;
}

impl PeerQuery for SigningRequest {
    const REQUEST: fn(Self) -> PeerRequest = PeerRequest::Signing;
    /// The certificate in PEM, or why the peer has not signed it.
    type Reply = Result<String, String>;
}

impl PeerQuery for CaKeyRequest {
    const REQUEST: fn(Self) -> PeerRequest = PeerRequest::CaKey;
    /// The key in PEM, if the peer has it.
    type Reply = Option<String>;
}

impl PeerQuery for MemberKeysRequest {
    const REQUEST: fn(Self) -> PeerRequest = PeerRequest::MemberKeys;
    type Reply = MemberKeys;
}

/// What a peer sends back.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum PeerReply<T> {
    Done(T),
    Denied,
}

/// Why a call has no reply.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    #[error(transparent)]
    Transport(#[from] RequestError),
    #[error("cannot read the reply: {0}")]
    Unreadable(#[from] FrameError),
    #[error("{} denies this request to a witness, and to a node that it does not list", name(*.0))]
    Denied(NodeId),
}

/// Sends a request to another agent, and waits for the reply.
///
/// # Errors
/// Fails if the peer is unreachable, does not reply within `timeout`, denies the request, or sends an unreadable reply.
/// Unless the request was denied, the peer may have carried it out.
pub async fn call<Q: PeerQuery>(
    transport: &Transport,
    to: NodeId,
    query: Q,
    timeout: Duration,
) -> Result<Q::Reply, CallError> {
    let cluster = transport.cluster_id().into();
    let request = codec::seal(Kind::PeerRequest, cluster, &Q::REQUEST(query));
    let reply = transport.request(to, Channel::Control, request, timeout).await?;
    match codec::open(Kind::PeerReply, cluster, &reply)? {
        PeerReply::Done(reply) => Ok(reply),
        PeerReply::Denied => Err(CallError::Denied(to)),
    }
}

/// The sender of a request that has passed the gate. If this is dropped, the sender learns that there is no reply.
pub(crate) struct Caller {
    /// From its certificate.
    pub(crate) id: NodeId,
    cluster: u32,
    reply: oneshot::Sender<Vec<u8>>,
}

impl Caller {
    /// Returns a responder that accepts only the reply type of this query.
    pub(crate) fn responder<Q: PeerQuery>(self, _query: &Q) -> Responder<Q> {
        Responder(self, PhantomData)
    }

    fn send(self, reply: &PeerReply<impl Serialize>) {
        // The peer may have given up.
        let _ = self.reply.send(codec::seal(Kind::PeerReply, self.cluster.into(), reply));
    }
}

/// Sends the reply to one query.
pub(crate) struct Responder<Q>(Caller, PhantomData<Q>);

impl<Q: PeerQuery> Responder<Q> {
    pub(crate) fn send(self, reply: &Q::Reply) {
        self.0.send(&PeerReply::Done(reply));
    }
}

/// Decodes requests, and denies those that the sender's role does not allow.
pub(crate) struct Gate {
    cluster: u32,
    event_log: EventLog,
    /// When a denial was last logged, by peer.
    logged_at: BTreeMap<NodeId, Time>,
}

impl Gate {
    pub(crate) fn new(cluster: u32, event_log: EventLog) -> Self {
        Self { cluster, event_log, logged_at: BTreeMap::new() }
    }

    /// Returns a request that must be served.
    pub(crate) fn admit(&mut self, incoming: Incoming) -> Option<(PeerRequest, Caller)> {
        let Incoming { from, role, payload, reply } = incoming;
        let caller = Caller { id: from, cluster: self.cluster, reply: reply? };
        let request: PeerRequest = match codec::open(Kind::PeerRequest, self.cluster.into(), &payload) {
            Ok(request) => request,
            // A newer version may send other requests. Without a reply, the peer goes on.
            Err(error) => {
                tracing::debug!(from = name(from), %error, "cannot read a peer's request");
                return None;
            }
        };
        if role.has(request.permission()) {
            return Some((request, caller));
        }
        self.log_denial(from, request.permission());
        caller.send(&PeerReply::<()>::Denied);
        None
    }

    fn log_denial(&mut self, from: NodeId, permission: Permission) {
        if self.logged_at.get(&from).is_some_and(|at| at.elapsed() < EVENT_INTERVAL) {
            return;
        }
        self.logged_at.insert(from, Time::now());
        tracing::warn!(from = name(from), ?permission, "request denied");
        self.event_log.record(Event::RequestDenied { node: from, permission });
    }
}

/// Passes any bytes to the gate, and the request to the parsers behind it. For fuzzing.
#[doc(hidden)]
pub fn fuzz(bytes: &[u8]) {
    // Random bytes would never have the checksum of a frame.
    let payload = match serde_json::from_slice::<serde_json::Value>(bytes) {
        Ok(json) => codec::seal(Kind::PeerRequest, 0, &json),
        Err(_) => bytes.to_vec(),
    };
    let incoming = Incoming { from: NodeId(2), role: PeerRole::Node, payload, reply: Some(oneshot::channel().0) };
    match Gate::new(0, EventLog::none()).admit(incoming) {
        Some((PeerRequest::Signing(request), _)) => drop(redirector_transport::pki::requested_key(&request.0)),
        Some((PeerRequest::Config(ConfigRequest::Check { change, .. }), _)) => {
            change.apply(&redirector_policy::state::Content::of_text("# größe\n[limits]\n"));
        }
        _ => {}
    }
}
