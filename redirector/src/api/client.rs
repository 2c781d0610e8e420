//! A blocking client of the control socket.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use axum::body::Bytes;
use axum::http::{self, Method, header};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use redirector_agent::DrillOptions;
use redirector_agent::request::inspect::InspectResult;
use redirector_agent::request::{PeerResponse, Status, StatusPart, StatusResponse};
use redirector_base::worker;
use redirector_policy::state::backup::Backup;
use redirector_types::node::NodeId;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::net::UnixStream;
use tokio::runtime::Runtime;

use super::access::GROUP;
use super::inspect::InspectPeers;
use super::types::{Changed, Draft, DrainOptions, DrainState, DrillReport, Edits, Replacement};
use super::view::PoolFilter;
use super::{AGE_HEADER, Problem};

/// How long a client waits for the response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// Why a client has no response.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The agent has rejected the request.
    #[error(transparent)]
    Rejected(#[from] Problem),
    #[error("no agent responds at {}: start it with `systemctl start redirector` or `redirector run`", .0.display())]
    NoAgent(PathBuf, #[source] io::Error),
    /// The user may not connect.
    #[error("{} needs root or the group {GROUP}: try `sudo redirector …`", .0.display())]
    Denied(PathBuf),
    /// The connection has failed, or the time limit is over.
    #[error("the agent does not respond; the request may have been done")]
    NoResponse(#[from] io::Error),
    /// The agent has only a cached state, and the client [needs the current one](Client::current_only).
    #[error("the agent is busy")]
    Busy,
    /// The response is not the expected JSON.
    #[error("cannot read the agent's response: if the agent is of an older version, run `redirector upgrade`")]
    Unreadable(#[from] serde_json::Error),
}

type Result<T> = std::result::Result<T, ClientError>;

/// Sends requests to the agent at a socket.
#[derive(Clone, Debug)]
pub struct Client {
    socket: PathBuf,
    timeout: Duration,
    needs_current_state: bool,
}

impl Client {
    /// Creates a client. It connects for each request.
    pub fn new(socket: PathBuf) -> Self {
        Self { socket, timeout: RESPONSE_TIMEOUT, needs_current_state: false }
    }

    /// Returns a client with another time limit for each response.
    #[must_use]
    pub fn within(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Returns a client that fails with [`ClientError::Busy`] instead of accepting the cached state of a busy agent.
    #[must_use]
    pub fn current_only(self) -> Self {
        Self { needs_current_state: true, ..self }
    }

    /// Reads a path, such as `/v1/version`.
    pub fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        self.request(Method::GET, path)
    }

    /// Reads a path whose response has one value per line, such as `/v1/events?follow=true`. The iterator ends when the
    /// agent stops.
    ///
    /// # Errors
    /// Fails if the agent cannot be reached in time, or rejects the request. An item is an error if its line is not the
    /// expected JSON.
    pub fn follow<T: DeserializeOwned>(&self, path: &str) -> Result<impl Iterator<Item = Result<T>> + use<T>> {
        let runtime = worker::runtime()?;
        let mut body = self.wait(&runtime, self.send(Method::GET, path, Vec::new()))?;
        let mut received = Vec::new();
        Ok(std::iter::from_fn(move || {
            loop {
                if let Some(end) = memchr::memchr(b'\n', &received) {
                    let value = serde_json::from_slice(received.drain(..=end).as_slice());
                    return Some(value.map_err(ClientError::from));
                }
                received.extend(runtime.block_on(body.frame())?.ok()?.into_data().unwrap_or_default());
            }
        }))
    }

    /// Returns a part of the agent's state.
    pub fn status<T: StatusPart>(&self) -> Result<T> {
        Ok(self.status_response(T::STATUS, &PoolFilter::ALL)?.into_part::<T>().map_err(Problem::from)?)
    }

    /// As [`Self::status`], for callers that pass the response on.
    pub(crate) fn status_response(&self, status: Status, filter: &PoolFilter) -> Result<StatusResponse> {
        self.get(&filter.route(&format!("/internal/status/{}", path_segment(status)?)))
    }

    /// Returns a part of the state of all other agents.
    pub(crate) fn ask_peers(&self, status: Status) -> Result<Vec<PeerResponse>> {
        self.get(&format!("/internal/peers/{}", path_segment(status)?))
    }

    /// Has the agent ask other nodes about their maps.
    pub(crate) fn inspect_peers(&self, asked: &InspectPeers) -> Result<Vec<InspectResult>> {
        self.request_with(Method::POST, "/internal/inspect", asked)
    }

    fn request<T: DeserializeOwned>(&self, method: Method, path: &str) -> Result<T> {
        Ok(serde_json::from_slice(&self.call(method, path, Vec::new())?)?)
    }

    fn request_with<T: DeserializeOwned>(&self, method: Method, path: &str, body: &impl Serialize) -> Result<T> {
        Ok(serde_json::from_slice(&self.call(method, path, serde_json::to_vec(body)?)?)?)
    }

    /// Returns the whole body of the response.
    fn call(&self, method: Method, path: &str, body: Vec<u8>) -> Result<Bytes> {
        self.wait(&worker::runtime()?, async { collect(self.send(method, path, body).await?).await })
    }

    fn wait<T>(&self, runtime: &Runtime, work: impl Future<Output = Result<T>>) -> Result<T> {
        runtime.block_on(async { tokio::time::timeout(self.timeout, work).await.map_err(io::Error::from)? })
    }

    /// Sends a request, and returns the body of a successful response as it arrives.
    async fn send(&self, method: Method, path: &str, body: Vec<u8>) -> Result<Incoming> {
        let stream = UnixStream::connect(&self.socket).await.map_err(|error| match error.kind() {
            io::ErrorKind::PermissionDenied => ClientError::Denied(self.socket.clone()),
            _ => ClientError::NoAgent(self.socket.clone(), error),
        })?;
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
        tokio::spawn(connection);
        let request = http::Request::builder().method(method).uri(path).header(header::HOST, "localhost");
        let request = request.body(Full::new(Bytes::from(body))).map_err(io::Error::other)?;
        let (head, body) = sender.send_request(request).await.map_err(io::Error::other)?.into_parts();
        if !head.status.is_success() {
            return Err(ClientError::Rejected(serde_json::from_slice(&collect(body).await?)?));
        }
        if let Some(age) = head.headers.get(AGE_HEADER).and_then(|age| age.to_str().ok()?.parse().ok()) {
            if self.needs_current_state {
                return Err(ClientError::Busy);
            }
            eprintln!("warning: the agent is busy. This is its state of {:.1?} ago", Duration::from_millis(age));
        }
        Ok(body)
    }
}

/// The requests that commands make. After a timeout, the agent may still have carried out the request.
impl Client {
    /// Makes a request that has no parameters.
    pub(crate) fn post(&self, path: &str) -> Result<Changed> {
        self.request(Method::POST, path)
    }

    /// Makes a request whose parameters are a body of JSON.
    pub(crate) fn post_json(&self, path: &str, body: &impl Serialize) -> Result<Changed> {
        self.request_with(Method::POST, path, body)
    }

    pub(crate) fn diff(&self, name: &str, text: &str) -> Result<Changed> {
        self.post_json("/v1/config/diff", &Draft { text: text.to_owned(), name: name.to_owned() })
    }

    pub(crate) fn apply(&self, replacement: &Replacement) -> Result<Changed> {
        self.request_with(Method::PUT, "/v1/config", replacement)
    }

    pub(crate) fn edit(&self, edits: &Edits) -> Result<Changed> {
        self.request_with(Method::PATCH, "/v1/config", edits)
    }

    /// Returns the content of a backup file.
    pub(crate) fn backup(&self) -> Result<Bytes> {
        self.call(Method::GET, "/v1/cluster/backup", Vec::new())
    }

    pub(crate) fn restore(&self, backup: &Backup) -> Result<Changed> {
        Ok(serde_json::from_slice(&self.call(Method::POST, "/v1/cluster/restore", backup.seal()?)?)?)
    }

    pub(crate) fn drain_state(&self, node: NodeId) -> Result<DrainState> {
        self.get(&format!("/v1/nodes/{node}/drain"))
    }

    pub(crate) fn drain(&self, node: NodeId, options: DrainOptions) -> Result<Changed> {
        self.request(Method::PUT, &format!("/v1/nodes/{node}/drain?unless_last={}", options.unless_last))
    }

    pub(crate) fn undrain(&self, node: NodeId) -> Result<Changed> {
        self.request(Method::DELETE, &format!("/v1/nodes/{node}/drain"))
    }

    pub(crate) fn drill(&self, node: NodeId, options: DrillOptions) -> Result<DrillReport> {
        self.request_with(Method::POST, &format!("/v1/nodes/{node}/drill"), &options)
    }
}

fn path_segment(status: Status) -> Result<String> {
    Ok(serde_json::from_value(serde_json::to_value(status)?)?)
}

async fn collect(body: Incoming) -> Result<Bytes> {
    Ok(body.collect().await.map_err(io::Error::other)?.to_bytes())
}
