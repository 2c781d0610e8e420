//! The client of the agent's control socket.

pub(crate) mod committed;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use http_body_util::BodyExt as _;
use hyper::body::Bytes;
use hyper::{Method, Request, StatusCode, header};
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::net::UnixStream;

use crate::agent::committed::Committed;
use crate::controller::plan::Change;

/// Time limit for a response. A commit waits for the disks of a quorum.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The agent on this host.
pub(crate) struct Agent {
    socket: PathBuf,
}

#[derive(PartialEq, Deserialize)]
pub(crate) struct AgentStatus {
    /// Revision of the bundles.
    pub(crate) revision: u64,
    /// Version of the operator's configuration.
    version: u64,
    pub(crate) is_leader: bool,
}

pub(crate) enum Decision {
    Accepted,
    /// The same changes would be refused again, for this reason.
    Refused(String),
}

#[derive(Deserialize)]
struct Problem {
    error: String,
}

impl Agent {
    /// Finds the agent's socket. It is named after the member, which Kubernetes may know by another name.
    pub(crate) async fn find(run_dir: &Path) -> Result<Self> {
        let mut failure = anyhow!("{} has no socket", run_dir.display());
        for file in fs::read_dir(run_dir).with_context(|| format!("cannot read {}", run_dir.display()))? {
            let agent = Self { socket: file?.path() };
            if agent.socket.extension().is_some_and(|extension| extension == "sock") {
                match agent.status().await {
                    Ok(_) => return Ok(agent),
                    Err(error) => failure = error,
                }
            }
        }
        Err(failure.context("waiting for an agent on this host"))
    }

    pub(crate) async fn status(&self) -> Result<AgentStatus> {
        self.get("/v1/managed/revision").await
    }

    pub(crate) async fn committed(&self) -> Result<Committed> {
        self.get("/v1/managed").await
    }

    /// Commits all changes or none, if the bundles still have the revision `expect`.
    pub(crate) async fn change(&self, expect: u64, changes: &[Change]) -> Result<Decision> {
        let bundles: BTreeMap<_, _> = changes.iter().map(|change| (&change.bundle, &change.text)).collect();
        let body = json!({ "expect": expect, "bundles": bundles }).to_string();
        match self.request(Method::PATCH, "/v1/managed", body).await? {
            (StatusCode::OK, _) => Ok(Decision::Accepted),
            (StatusCode::UNPROCESSABLE_ENTITY, body) => Ok(Decision::Refused(reason(&body))),
            (status, body) => bail!("the agent cannot commit ({status}): {}", reason(&body)),
        }
    }

    async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        match self.request(Method::GET, path, String::new()).await? {
            (StatusCode::OK, body) => serde_json::from_slice(&body).with_context(|| format!("cannot read {path}")),
            (status, body) => bail!("the agent responds with {status}: {}", reason(&body)),
        }
    }

    async fn request(&self, method: Method, path: &str, body: String) -> Result<(StatusCode, Bytes)> {
        let exchange = async {
            let stream = TokioIo::new(UnixStream::connect(&self.socket).await?);
            let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await?;
            tokio::spawn(connection);
            let request = Request::builder().method(method).uri(path).header(header::HOST, "localhost").body(body)?;
            let response = sender.send_request(request).await?;
            anyhow::Ok((response.status(), response.into_body().collect().await?.to_bytes()))
        };
        let result = tokio::time::timeout(TIMEOUT, exchange).await.unwrap_or_else(|late| Err(late.into()));
        result.with_context(|| format!("no response at {}", self.socket.display()))
    }
}

fn reason(body: &[u8]) -> String {
    match serde_json::from_slice(body) {
        Ok(Problem { error }) => error,
        Err(_) => String::from_utf8_lossy(body).into_owned(),
    }
}
