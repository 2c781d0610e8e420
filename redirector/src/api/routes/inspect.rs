//! Passes [inspections](crate::api::inspect) on to other nodes, and responds to theirs.

use std::sync::Arc;

use anyhow::Context as _;
use axum::Json;
use axum::extract::State;
use axum::routing::post;
use redirector_agent::request::inspect::{InspectResult, PendingInspection};
use redirector_dataplane::maps::held_vips;
use redirector_dataplane::program::load;
use tokio::sync::{Semaphore, mpsc};

use super::source::with_source;
use super::{Api, ApiState, JsonBody, Routes, WORKERS_MAX};
use crate::api::inspect::{InspectPeers, Inspection};
use crate::api::trace::PeerTrace;
use crate::api::view::{self, Source};
use crate::api::{Problem, why};

/// Returns the route by which commands reach the other nodes. It can start a trace, so it is for root.
pub(super) fn restricted() -> Routes {
    Routes::new().route("/internal/inspect", post(inspect_peers))
}

async fn inspect_peers(api: Api, JsonBody(asked): JsonBody<InspectPeers>) -> Json<Vec<InspectResult>> {
    Json(api.agent.inspect(&asked.nodes, &asked.request).await)
}

/// Responds to the requests of other nodes, until the agent stops.
pub(in crate::api) async fn serve_peers(
    state: ApiState,
    trace: PeerTrace,
    mut queue: mpsc::Receiver<PendingInspection>,
) {
    // A view keeps its worker while it waits for peers. With shared workers, two nodes could wait for each other.
    let api = State(Arc::new(ApiState { workers: Arc::new(Semaphore::new(WORKERS_MAX)), ..state }));
    // Further requests stay in the queue, which has a limit.
    let running = Arc::new(Semaphore::new(WORKERS_MAX));
    while let Ok(permit) = running.clone().acquire_owned().await
        && let Some(pending) = queue.recv().await
    {
        let api = api.clone();
        let trace = trace.clone();
        tokio::spawn(async move {
            let request = pending.request.0.clone();
            let state = api.0.clone();
            let result = with_source(&api, move |source| respond(source, &state, &trace, &request)).await;
            pending.respond(&result.map_err(|problem| problem.error));
            drop(permit);
        });
    }
}

fn respond(source: &dyn Source, state: &ApiState, trace: &PeerTrace, request: &str) -> Result<String, Problem> {
    let inspection = serde_json::from_str(request).context("cannot read the request: run `redirector upgrade`")?;
    let response = match inspection {
        Inspection::Flows(filter) => serde_json::to_string(&view::own_flows(source, &filter)?),
        Inspection::Why(requests) => serde_json::to_string(&why::explain_here(source, &requests)?),
        Inspection::HeldVips => serde_json::to_string(&held_vips::held(&source.local_maps()?.maps)?),
        Inspection::Trace(request) => {
            serde_json::to_string(&trace.serve(&load::directory(&state.settings.pin_dir), &request)?)
        }
    };
    Ok(response.context("cannot write the response")?)
}
