//! Routes that return a view.

use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::body::Body;
use axum::extract::Query;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use axum::{Extension, Json};
use futures_util::stream;
use redirector_base::node::NodeId;
use serde::Serialize;
use utoipa_axum::routes;

use super::{Node, Routes, Served, with_age};
use crate::agent::{Answer, PeerAnswer, Status};
use crate::api::Problem;
use crate::api::access::Caller;
use crate::api::view::{self, Event, EventOptions, EventReader, FOLLOW_INTERVAL, FlowFilter, Source};
use crate::api::why::{Explanation, Question, explain};
use crate::config::{self, Config};
use crate::dataplane::maps::Maps;
use crate::dataplane::program::load;

type Outcome = Result<Response, Problem>;

/// Returns the routes. All clients may use them.
pub(super) fn readable() -> Routes {
    Routes::new()
        .routes(routes!(status))
        .routes(routes!(nodes))
        .routes(routes!(services))
        .routes(routes!(backends))
        .routes(routes!(drains))
        .routes(routes!(paths))
        .routes(routes!(owners))
        .routes(routes!(slots))
        .routes(routes!(vips))
        .routes(routes!(replication))
        .routes(routes!(health))
        .routes(routes!(breakers))
        .routes(routes!(bfd))
        .routes(routes!(failovers))
        .routes(routes!(stats))
        .routes(routes!(flows))
        .routes(routes!(why))
        .routes(routes!(events))
}

/// The source of one view within the agent's process.
struct Inside {
    node: Arc<Served>,
    runtime: tokio::runtime::Handle,
    /// Age of the agent's answer, if it is busy.
    age: OnceLock<Duration>,
}

impl Source for Inside {
    fn maps(&self) -> Result<Maps, Problem> {
        let settings = &self.node.settings;
        if self.node.is_witness {
            let error = format!("{} is a witness, which only votes: run this on a node", settings.name);
            return Err(Problem::new(StatusCode::UNPROCESSABLE_ENTITY, error));
        }
        Ok(Maps::open(&load::directory(&settings.pin_dir))?)
    }

    fn status(&self, status: Status) -> Result<Answer, Problem> {
        let (answer, age) = self.runtime.block_on(self.node.agent.status(status));
        if let Some(age) = age {
            self.age.get_or_init(|| age);
        }
        Ok(Arc::unwrap_or_clone(answer))
    }

    fn status_soon(&self, status: Status) -> Option<Answer> {
        self.status(status).ok()
    }

    fn ask_peers(&self, status: Status) -> Result<Vec<PeerAnswer>, Problem> {
        Ok(self.runtime.block_on(self.node.agent.ask_peers(status)))
    }

    fn config(&self) -> Result<Option<Config>, Problem> {
        // The error would quote the file, which has keys.
        Ok(config::load(&self.node.file).ok())
    }

    fn node_id(&self) -> Result<Option<NodeId>, Problem> {
        Ok(Some(self.node.settings.id))
    }
}

/// Runs work that blocks on another thread, as soon as a worker is free.
async fn on_worker<T: Send + 'static>(
    node: &Served,
    work: impl FnOnce() -> Result<T, Problem> + Send + 'static,
) -> Result<T, Problem> {
    let worker = node.workers.clone().acquire_owned().await.map_err(anyhow::Error::new)?;
    let done = tokio::task::spawn_blocking(move || {
        // The work continues if its client disconnects, so it keeps the permit.
        let _worker = worker;
        work()
    });
    done.await.map_err(anyhow::Error::new)?
}

/// Makes a view, and answers with its JSON.
async fn serve<T: Serialize>(
    node: Node,
    view: impl FnOnce(&dyn Source) -> Result<T, Problem> + Send + 'static,
) -> Outcome {
    let source = Inside { node: node.0.clone(), runtime: tokio::runtime::Handle::current(), age: OnceLock::new() };
    on_worker(&node, move || {
        let response = Json(view(&source)?).into_response();
        Ok(with_age(response, source.age.into_inner()))
    })
    .await
}

/// Show the state of the whole cluster, and the problems that any node sees.
#[utoipa::path(get, path = "/v1/status", tag = "read", responses((status = OK, body = view::Summary)))]
async fn status(node: Node) -> Outcome {
    serve(node, view::summary).await
}

/// Show the cluster's nodes as this node sees them.
#[utoipa::path(get, path = "/v1/nodes", tag = "read", responses((status = OK, body = Vec<view::Node>)))]
async fn nodes(node: Node) -> Outcome {
    serve(node, view::nodes).await
}

/// Show services, their ports and their traffic.
#[utoipa::path(get, path = "/v1/services", tag = "read", responses((status = OK, body = Vec<view::Service>)))]
async fn services(node: Node) -> Outcome {
    serve(node, view::services).await
}

/// Show backends, their share of new flows and their state.
#[utoipa::path(get, path = "/v1/backends", tag = "read", responses((status = OK, body = Vec<view::Backend>)))]
async fn backends(node: Node) -> Outcome {
    serve(node, view::backends).await
}

/// Show draining backends.
#[utoipa::path(get, path = "/v1/drains", tag = "read", responses((status = OK, body = Vec<view::Drain>)))]
async fn drains(node: Node) -> Outcome {
    serve(node, view::drains).await
}

/// Show paths to backends, in order of rank.
#[utoipa::path(get, path = "/v1/paths", tag = "read", responses((status = OK, body = Vec<view::Path>)))]
async fn paths(node: Node) -> Outcome {
    serve(node, view::paths).await
}

/// Show how many slots each node owns, by rank.
#[utoipa::path(get, path = "/v1/owners", tag = "read", responses((status = OK, body = Vec<view::Owner>)))]
async fn owners(node: Node) -> Outcome {
    serve(node, view::owners).await
}

/// Show the owners of each slot.
#[utoipa::path(get, path = "/v1/slots", tag = "read", responses((status = OK, body = Vec<view::Slot>)))]
async fn slots(node: Node) -> Outcome {
    serve(node, view::slots).await
}

/// Show virtual addresses and the nodes that hold them.
#[utoipa::path(get, path = "/v1/vips", tag = "read", responses((status = OK, body = Vec<view::Vip>)))]
async fn vips(node: Node) -> Outcome {
    serve(node, view::vips).await
}

/// Show how many flows peers have received, and how many are waiting.
#[utoipa::path(get, path = "/v1/replication", tag = "read", responses((status = OK, body = view::Replication)))]
async fn replication(node: Node) -> Outcome {
    serve(node, view::replication).await
}

/// Show this node's health and load.
#[utoipa::path(get, path = "/v1/health", tag = "read", responses((status = OK, body = view::HealthStatus)))]
async fn health(node: Node) -> Outcome {
    serve(node, view::health).await
}

/// Show the circuit breakers for the agent's dependencies.
#[utoipa::path(get, path = "/v1/breakers", tag = "read", responses((status = OK, body = Vec<view::BreakerStatus>)))]
async fn breakers(node: Node) -> Outcome {
    serve(node, view::breakers).await
}

/// Show BFD sessions with routers.
#[utoipa::path(get, path = "/v1/bfd", tag = "read", responses((status = OK, body = Vec<view::BfdStatus>)))]
async fn bfd(node: Node) -> Outcome {
    serve(node, view::bfd).await
}

/// Show how long the failovers took that this agent has seen.
#[utoipa::path(get, path = "/v1/failovers", tag = "read", responses((status = OK, body = view::FailoverTimes)))]
async fn failovers(node: Node) -> Outcome {
    serve(node, view::failovers).await
}

/// Show packet counters by reason, and how full the flow tables are.
#[utoipa::path(get, path = "/v1/stats", tag = "read", responses((status = OK, body = view::Stats)))]
async fn stats(node: Node) -> Outcome {
    serve(node, view::stats).await
}

/// Show the flows that this node tracks, in pages of 1,000 or at most 10,000.
#[utoipa::path(get, path = "/v1/flows", tag = "read", params(FlowFilter), responses((status = OK, body = view::FlowPage)))]
async fn flows(node: Node, Query(filter): Query<FlowFilter>) -> Outcome {
    serve(node, move |source| view::flow_page(source, &filter)).await
}

/// Explain where a flow goes, and why.
#[utoipa::path(get, path = "/v1/why", tag = "read", params(Question), responses((status = OK, body = Explanation)))]
async fn why(node: Node, Query(question): Query<Question>) -> Outcome {
    serve(node, move |source| explain(source, question)).await
}

/// Show this node's event log. With `follow`, the answer has one event in a line, and does not end.
#[utoipa::path(
    get, path = "/v1/events", tag = "read", params(EventOptions),
    responses((status = OK, content((Vec<Event> = "application/json"), (Event = "application/x-ndjson"))))
)]
async fn events(node: Node, Extension(caller): Extension<Caller>, Query(options): Query<EventOptions>) -> Outcome {
    let settings = node.settings.clone();
    let (reader, stored) = on_worker(&node, move || EventReader::start(&settings, options.last)).await?;
    if !options.follow {
        return Ok(Json(visible_to(caller, stored)).into_response());
    }
    let lines = stream::try_unfold((node, reader, stored), move |(node, reader, stored)| async move {
        let (reader, events) = wait_for_events(&node, reader, stored).await.map_err(io::Error::other)?;
        let mut lines = Vec::new();
        for event in visible_to(caller, events) {
            serde_json::to_writer(&mut lines, &event)?;
            lines.push(b'\n');
        }
        io::Result::Ok(Some((lines, (node, reader, Vec::new()))))
    });
    Ok(([(header::CONTENT_TYPE, "application/x-ndjson")], Body::from_stream(lines)).into_response())
}

fn visible_to(caller: Caller, mut events: Vec<Event>) -> Vec<Event> {
    if !caller.is_admin {
        events.iter_mut().for_each(Event::hide_values);
    }
    events
}

/// Returns `events`, or the next ones if it is empty.
async fn wait_for_events(
    node: &Served,
    mut reader: EventReader,
    mut events: Vec<Event>,
) -> Result<(EventReader, Vec<Event>), Problem> {
    while events.is_empty() {
        tokio::time::sleep(FOLLOW_INTERVAL).await;
        (reader, events) = on_worker(node, move || reader.news().map(|events| (reader, events))).await?;
    }
    Ok((reader, events))
}
