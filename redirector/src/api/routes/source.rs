//! The [`Source`] from which the API builds its views inside the agent's process, and the worker threads that build
//! them. The workers are limited and throttled, so that clients cannot starve the agent of CPU time.

use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::Duration;

use axum::http::StatusCode;
use axum::response::Response;
use redirector_agent::request::inspect::InspectResult;
use redirector_agent::request::{PeerResponse, Status, StatusResponse};
use redirector_base::clock::thread_cpu_time;
use redirector_config::Config;
use redirector_dataplane::maps::Maps;
use redirector_dataplane::program::load;
use redirector_types::node::NodeId;
use tokio::sync::oneshot;

use super::{Api, ApiState, with_age};
use crate::api::Problem;
use crate::api::inspect::InspectPeers;
use crate::api::view::{LocalMaps, PoolFilter, Source};

pub(super) type Outcome = Result<Response, Problem>;

/// After each view, a worker of the HTTP listener sleeps for this multiple of the CPU time that the view took. So it
/// uses at most a quarter of a core.
const PAUSE_FACTOR: u32 = 3;

/// Added to each such pause, since the agent's loop has worked for the view too.
const PAUSE_MIN: Duration = Duration::from_millis(10);

/// The source of the views of one request.
pub(super) struct AgentSource {
    api: Arc<ApiState>,
    runtime: tokio::runtime::Handle,
    /// Age of the first cached response. Set once the agent has been too busy to respond.
    age: OnceLock<Duration>,
    local: OnceLock<LocalMaps>,
}

impl AgentSource {
    /// Returns the age of the agent's responses, if it was busy.
    pub(super) fn age(&self) -> Option<Duration> {
        self.age.get().copied()
    }

    fn ask_agent(&self, status: Status, filter: &PoolFilter) -> StatusResponse {
        let (response, age) = match self.age() {
            // The agent is busy: use the cache, instead of waiting for the timeout again.
            Some(_) => self.api.agent.last_status(status),
            None => self.runtime.block_on(self.api.agent.status_response(status, filter.pool.clone())),
        };
        if let Some(age) = age {
            self.age.get_or_init(|| age);
        }
        Arc::unwrap_or_clone(response)
    }
}

impl Source for AgentSource {
    fn request_status(&self, status: Status) -> Result<StatusResponse, Problem> {
        Ok(self.ask_agent(status, &PoolFilter::ALL))
    }

    fn request_status_soon(&self, status: Status, filter: &PoolFilter) -> Option<StatusResponse> {
        Some(self.ask_agent(status, filter))
    }

    fn request_peers(&self, status: Status) -> Result<Vec<PeerResponse>, Problem> {
        Ok(self.runtime.block_on(self.api.agent.ask_peers(status)))
    }

    fn inspect_peers(&self, asked: &InspectPeers) -> Result<Vec<InspectResult>, Problem> {
        Ok(self.runtime.block_on(self.api.agent.inspect(&asked.nodes, &asked.request)))
    }

    fn config(&self) -> Result<Option<Config>, Problem> {
        // The error would quote the file, which has keys.
        Ok(redirector_agent::config::load_running(&self.api.file).ok())
    }

    fn node_id(&self) -> Result<Option<NodeId>, Problem> {
        Ok(Some(self.api.settings.id))
    }

    fn local_maps(&self) -> Result<LocalMaps, Problem> {
        if let Some(local) = self.local.get() {
            return Ok(local.clone());
        }
        let ApiState { agent, settings, shares, is_witness, is_public, .. } = &*self.api;
        if *is_witness {
            let error = format!("{} is a witness, which only votes: run this on a node", settings.name);
            return Err(Problem::new(StatusCode::UNPROCESSABLE_ENTITY, error));
        }
        let (maps, recent_flows) = match agent.last_scan.get() {
            Some(scan) => (scan.maps, is_public.then_some(scan.flows)),
            None => (Arc::new(Maps::open(&load::directory(&settings.pin_dir))?), None),
        };
        let local = LocalMaps { shares: shares.clone(), recent_flows, ..LocalMaps::read(maps)? };
        Ok(self.local.get_or_init(|| local).clone())
    }
}

/// Runs blocking work on another thread, as soon as a worker is free.
pub(super) async fn on_worker<T: Send + 'static>(
    api: &ApiState,
    work: impl FnOnce() -> Result<T, Problem> + Send + 'static,
) -> Result<T, Problem> {
    let worker = api.workers.clone().acquire_owned().await.map_err(anyhow::Error::new)?;
    let is_throttled = api.is_public;
    let (result, done) = oneshot::channel();
    tokio::task::spawn_blocking(move || {
        // The work continues if its client disconnects, so it keeps the permit.
        let _worker = worker;
        let before = thread_cpu_time();
        let _ = result.send(work());
        if is_throttled {
            thread::sleep(PAUSE_MIN + thread_cpu_time().saturating_sub(before) * PAUSE_FACTOR);
        }
    });
    done.await.map_err(anyhow::Error::new)?
}

/// Builds a response on a worker thread. Adds the age header if the agent's state came from the cache.
pub(super) async fn respond(api: Api, respond: impl FnOnce(&AgentSource) -> Outcome + Send + 'static) -> Outcome {
    with_source(&api, |source| Ok(with_age(respond(source)?, source.age()))).await
}

/// Runs `work` on a worker thread, with a new source for its views.
pub(super) async fn with_source<T: Send + 'static>(
    api: &Api,
    work: impl FnOnce(&AgentSource) -> Result<T, Problem> + Send + 'static,
) -> Result<T, Problem> {
    let runtime = tokio::runtime::Handle::current();
    let source = AgentSource { api: api.0.clone(), runtime, age: OnceLock::new(), local: OnceLock::new() };
    on_worker(api, move || work(&source)).await
}
