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
use redirector_agent::PeerResponse;
use redirector_policy::state::{RolloutOptions, RolloutRequest};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::net::UnixStream;
use tokio::runtime::Runtime;

use super::access::GROUP;
use super::types::{Confirmation, Draft, Edits, MovedVip, Recovery, Replacement, Rollback, Switchover, UpgradeOptions};
use super::{AGE_HEADER, AgentResponse, Problem, Request, Status};

/// How long a client waits for the response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// Why a client has no response.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The agent has not done the request.
    #[error(transparent)]
    Rejected(#[from] Problem),
    /// No agent listens.
    #[error("no agent responds at {}: start it with `systemctl start redirector` or `redirector run`", .0.display())]
    NoAgent(PathBuf, #[source] io::Error),
    /// The user may not connect.
    #[error("{} needs root or the group {GROUP}: try `sudo redirector …`", .0.display())]
    Denied(PathBuf),
    /// The connection has failed, or the time limit is over.
    #[error("the agent does not respond; the request may have been done")]
    NoResponse(#[from] io::Error),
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
}

/// An HTTP request.
struct Call {
    method: Method,
    path: String,
    body: Vec<u8>,
}

impl Call {
    fn new(method: Method, path: impl Into<String>) -> Self {
        Self { method, path: path.into(), body: Vec::new() }
    }

    fn json(self, body: &impl Serialize) -> Result<Self> {
        Ok(Self { body: serde_json::to_vec(body)?, ..self })
    }

    /// Returns the call of the route that passes this request to the agent.
    fn of(request: &Request) -> Result<Self> {
        Ok(match request.clone() {
            Request::Get { status } => {
                let part = serde_json::to_value(status)?;
                Self::new(Method::GET, format!("/internal/status/{}", part.as_str().unwrap_or_default()))
            }
            Request::Learn => Self::new(Method::POST, "/v1/capacity/reload"),
            Request::Diff { name, text } => Self::new(Method::POST, "/v1/config/diff").json(&Draft { text, name })?,
            Request::Apply { name, text, expect, confirm, force } => {
                let confirm = confirm.map(|time| humantime::format_duration(time).to_string());
                Self::new(Method::PUT, "/v1/config").json(&Replacement { text, name, expect, confirm, force })?
            }
            Request::Edit { edits, expect, force } => {
                Self::new(Method::PATCH, "/v1/config").json(&Edits { edits, expect, force })?
            }
            Request::Managed => Self::new(Method::GET, "/v1/managed"),
            Request::ManagedRevision => Self::new(Method::GET, "/v1/managed/revision"),
            Request::Manage { change } => Self::new(Method::PATCH, "/v1/managed").json(&change)?,
            Request::Reload => Self::new(Method::POST, "/v1/config/reload"),
            Request::Rollback { version, expect, force } => {
                Self::new(Method::POST, "/v1/config/rollback").json(&Rollback { version, expect, force })?
            }
            Request::Confirm { expect } => {
                Self::new(Method::POST, "/v1/config/confirm").json(&Confirmation { expect })?
            }
            Request::Restart => Self::new(Method::POST, "/internal/restart"),
            Request::Bootstrap => Self::new(Method::POST, "/v1/cluster"),
            Request::Restore { backup } => {
                Self { body: backup.seal()?, ..Self::new(Method::POST, "/v1/cluster/restore") }
            }
            Request::Backup => Self::new(Method::GET, "/v1/cluster/backup"),
            Request::Recover { lost, only_check } => {
                Self::new(Method::POST, "/v1/cluster/unsafe-recover").json(&Recovery { lost, only_check })?
            }
            Request::Drain { node, unless_last } => {
                Self::new(Method::PUT, format!("/v1/nodes/{node}/drain?unless_last={unless_last}"))
            }
            Request::Draining { node } => Self::new(Method::GET, format!("/v1/nodes/{node}/drain")),
            Request::Undrain { node } => Self::new(Method::DELETE, format!("/v1/nodes/{node}/drain")),
            Request::Upgrade { request: RolloutRequest::Start(RolloutOptions { binary, watch, timeout, force }) } => {
                let [watch, timeout] = [watch, timeout].map(|time| Some(humantime::format_duration(time).to_string()));
                Self::new(Method::POST, "/v1/upgrade/start").json(&UpgradeOptions { binary, watch, timeout, force })?
            }
            Request::Upgrade { request: RolloutRequest::Resume } => Self::new(Method::POST, "/v1/upgrade/resume"),
            Request::Upgrade { request: RolloutRequest::Abort } => Self::new(Method::POST, "/v1/upgrade/abort"),
            Request::FinishUpgrade => Self::new(Method::POST, "/v1/upgrade/finish"),
            Request::MoveVip { vip, node } => {
                Self::new(Method::POST, format!("/v1/nodes/{node}/vips")).json(&MovedVip { address: vip })?
            }
            Request::Switchover { group, node, force, accept_damage } => {
                Self::new(Method::POST, format!("/v1/nodes/{node}/groups")).json(&Switchover {
                    group,
                    force,
                    accept_damage,
                })?
            }
            Request::Drill { node, options } => {
                Self::new(Method::POST, format!("/v1/nodes/{node}/drill")).json(&options)?
            }
            Request::ReportDrill { .. } => return Err(Problem::bad_request("only an agent reports a drill").into()),
            Request::RotateKeys => Self::new(Method::POST, "/v1/cluster/keys"),
        })
    }
}

impl Client {
    /// Creates a client. It connects for each request.
    pub fn new(socket: PathBuf) -> Self {
        Self { socket, timeout: RESPONSE_TIMEOUT }
    }

    /// Returns a client with another time limit for each response.
    #[must_use]
    pub fn within(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Reads a path, such as `/v1/version`.
    ///
    /// # Errors
    /// Fails if no agent listens, the user may not connect, the connection breaks or times out, the agent rejects the
    /// request, or the response is not the expected JSON.
    pub fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        Ok(serde_json::from_slice(&self.call(Call::new(Method::GET, path))?)?)
    }

    /// Sends a request by its route. The response to a change is [`super::Changed`].
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::get`]. After a timeout, the agent may still have carried out the request.
    pub fn ask<T: DeserializeOwned>(&self, request: &Request) -> Result<T> {
        Ok(serde_json::from_slice(&self.call(Call::of(request)?)?)?)
    }

    /// Reads a path whose response has one value in a line, such as `/v1/events?follow=true`. It ends with the agent.
    ///
    /// # Errors
    /// Fails if the agent cannot be reached in time, or rejects the request. An item is an error if its line is not the
    /// expected JSON.
    pub fn follow<T: DeserializeOwned>(&self, path: &str) -> Result<impl Iterator<Item = Result<T>> + use<T>> {
        let runtime = runtime()?;
        let mut body = self.wait(&runtime, self.send(Call::new(Method::GET, path)))?;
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
    pub(crate) fn status(&self, status: Status) -> Result<AgentResponse> {
        self.ask(&Request::Get { status })
    }

    /// Returns a part of the state of all other agents.
    pub(crate) fn ask_peers(&self, status: Status) -> Result<Vec<PeerResponse>> {
        self.get(&format!("/internal/peers/{}", serde_json::to_value(status)?.as_str().unwrap_or_default()))
    }

    /// Returns the content of a backup file.
    pub(crate) fn backup(&self) -> Result<Bytes> {
        self.call(Call::of(&Request::Backup)?)
    }

    /// Returns the whole body of the response.
    fn call(&self, call: Call) -> Result<Bytes> {
        self.wait(&runtime()?, async { collect(self.send(call).await?).await })
    }

    fn wait<T>(&self, runtime: &Runtime, work: impl Future<Output = Result<T>>) -> Result<T> {
        runtime.block_on(async { tokio::time::timeout(self.timeout, work).await.map_err(io::Error::from)? })
    }

    /// Sends a request, and returns the body of a successful response as it arrives.
    async fn send(&self, Call { method, path, body }: Call) -> Result<Incoming> {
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
            eprintln!("warning: the agent is busy. This is its state of {:.1?} ago", Duration::from_millis(age));
        }
        Ok(body)
    }
}

fn runtime() -> io::Result<Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()
}

async fn collect(body: Incoming) -> Result<Bytes> {
    Ok(body.collect().await.map_err(io::Error::other)?.to_bytes())
}
