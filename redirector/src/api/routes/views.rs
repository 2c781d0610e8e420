//! The read-only routes. Each returns one of the reports in [`view`] as JSON.

use std::io;

use axum::body::Body;
use axum::extract::Query;
use axum::http::header;
use axum::response::IntoResponse as _;
use axum::{Extension, Json};
use futures_util::stream;
use serde::Serialize;
use utoipa_axum::routes;

use super::source::{Outcome, on_worker, respond};
use super::{Api, ApiState, Routes};
use crate::api::Problem;
use crate::api::access::Caller;
use crate::api::view::{
    self, AvailabilityOptions, Event, EventOptions, EventReader, FOLLOW_INTERVAL, FlowFilter, PoolFilter, Source,
};
use crate::api::why::{ClientReport, ClientRequest, Explanation, WhyRequest, explain, explain_client};

/// Returns the routes for all clients, also those of the HTTP listener.
pub(super) fn readable() -> Routes {
    let of_pools = Routes::new().routes(routes!(backends)).routes(routes!(paths));
    summary().merge(plain_views()).merge(of_pools).routes(routes!(availability)).routes(routes!(why))
}

/// Returns the only view that a controller may read too.
pub(super) fn summary() -> Routes {
    Routes::new().routes(routes!(status))
}

/// Returns the routes that only the control socket has. They name clients and users.
pub(super) fn private() -> Routes {
    Routes::new().routes(routes!(flows)).routes(routes!(why_client)).routes(routes!(events))
}

/// Makes a view, and responds with its JSON.
async fn serve<T: Serialize>(
    api: Api,
    view: impl FnOnce(&dyn Source) -> Result<T, Problem> + Send + 'static,
) -> Outcome {
    respond(api, |source| Ok(Json(view(source)?).into_response())).await
}

/// Defines the routes of the views without parameters, from their function, path, type and description.
macro_rules! plain_views {
    ($($name:ident $path:tt [$($body:tt)*] $summary:tt;)*) => {
        $(
            #[doc = $summary]
            #[utoipa::path(get, path = $path, tag = "read", responses((status = OK, body = $($body)*)))]
            async fn $name(api: Api) -> Outcome {
                serve(api, view::$name).await
            }
        )*

        fn plain_views() -> Routes {
            Routes::new()$(.routes(routes!($name)))*
        }
    };
}

plain_views! {
    nodes "/v1/nodes" [Vec<view::Node>] "Show the cluster's nodes as this node sees them.";
    services "/v1/services" [Vec<view::Service>] "Show services, their ports and their traffic.";
    canaries "/v1/canaries" [Vec<view::Canary>] "Show both sides of each canary.";
    groups "/v1/groups" [Vec<view::GroupStatus>] "Show standby groups, and the role and the lag of each instance.";
    drains "/v1/drains" [Vec<view::Drain>] "Show draining backends.";
    owners "/v1/owners" [Vec<view::Owner>] "Show how many slots each node owns, by rank.";
    vips "/v1/vips" [Vec<view::Vip>] "Show virtual addresses and the nodes that hold them.";
    replication "/v1/replication" [view::Replication] "Show how many flows peers have received, and how many are waiting.";
    health "/v1/health" [view::HealthStatus] "Show this node's health and load.";
    breakers "/v1/breakers" [Vec<view::BreakerStatus>] "Show the circuit breakers for the agent's dependencies.";
    failovers "/v1/failovers" [view::FailoverTimes] "Show how long the failovers took that this agent has seen.";
    incidents "/v1/incidents" [view::Incidents] "Show one timeline for each fault, from the events of all nodes.";
    stats "/v1/stats" [view::Stats] "Show packet counters by reason, and how full the flow tables are.";
    rates "/v1/rates" [view::Rates] "Show packet rates of the whole cluster: the last five minutes by node, and the present by service and backend.";
}

/// Show the state of the whole cluster, and the problems that any node sees.
#[utoipa::path(get, path = "/v1/status", tag = "read", responses((status = OK, body = view::StatusReport)))]
async fn status(api: Api) -> Outcome {
    serve(api, |source| view::summary(source).map(view::StatusReport::from)).await
}

/// Show backends, their share of new flows and their state.
#[utoipa::path(get, path = "/v1/backends", tag = "read", params(PoolFilter), responses((status = OK, body = Vec<view::Backend>)))]
async fn backends(api: Api, Query(filter): Query<PoolFilter>) -> Outcome {
    serve(api, move |source| view::backends(source, &filter)).await
}

/// Show paths to backends, in order of rank.
#[utoipa::path(get, path = "/v1/paths", tag = "read", params(PoolFilter), responses((status = OK, body = Vec<view::Path>)))]
async fn paths(api: Api, Query(filter): Query<PoolFilter>) -> Outcome {
    serve(api, move |source| view::paths(source, &filter)).await
}

/// Show the downtime of each service against a budget.
#[utoipa::path(
    get, path = "/v1/availability", tag = "read", params(AvailabilityOptions),
    responses((status = OK, body = view::Availability))
)]
async fn availability(api: Api, Query(options): Query<AvailabilityOptions>) -> Outcome {
    serve(api, move |source| view::availability(source, &options)).await
}

/// Show the flows of all nodes, each once, in pages of 1,000 or at most 10,000.
#[utoipa::path(get, path = "/v1/flows", tag = "read", params(FlowFilter), responses((status = OK, body = view::FlowPage)))]
async fn flows(api: Api, Query(filter): Query<FlowFilter>) -> Outcome {
    serve(api, move |source| view::flow_page(source, &filter)).await
}

/// Explain where a flow goes, and why. The response is that of the node that decides.
#[utoipa::path(get, path = "/v1/why", tag = "read", params(WhyRequest), responses((status = OK, body = Explanation)))]
async fn why(api: Api, Query(request): Query<WhyRequest>) -> Outcome {
    serve(api, move |source| explain(source, request)).await
}

/// Show the flows of a client, and what happens to its new ones.
#[utoipa::path(get, path = "/v1/why/client", tag = "read", params(ClientRequest), responses((status = OK, body = ClientReport)))]
async fn why_client(api: Api, Query(request): Query<ClientRequest>) -> Outcome {
    serve(api, move |source| explain_client(source, request)).await
}

/// Show this node's event log. With `follow`, the response has one event in a line, and does not end.
#[utoipa::path(
    get, path = "/v1/events", tag = "read", params(EventOptions),
    responses((status = OK, content((Vec<Event> = "application/json"), (Event = "application/x-ndjson"))))
)]
async fn events(api: Api, Extension(caller): Extension<Caller>, Query(options): Query<EventOptions>) -> Outcome {
    let settings = api.settings.clone();
    let (reader, stored) = on_worker(&api, move || EventReader::start(&settings, options.last)).await?;
    if !options.follow {
        return Ok(Json(visible_to(caller, stored)).into_response());
    }
    let lines = stream::try_unfold((api, reader, stored), move |(api, reader, stored)| async move {
        let (reader, events) = wait_for_events(&api, reader, stored).await.map_err(io::Error::other)?;
        let mut lines = Vec::new();
        for event in visible_to(caller, events) {
            serde_json::to_writer(&mut lines, &event)?;
            lines.push(b'\n');
        }
        io::Result::Ok(Some((lines, (api, reader, Vec::new()))))
    });
    Ok(([(header::CONTENT_TYPE, "application/x-ndjson")], Body::from_stream(lines)).into_response())
}

/// Redacts the details of events that only root may see.
fn visible_to(caller: Caller, mut events: Vec<Event>) -> Vec<Event> {
    for event in &mut events {
        if let Event::Event(event) = event
            && !caller.is_admin
            && event.redact()
        {
            event.message.push_str(": (only root sees the details)");
        }
    }
    events
}

/// Returns `events`, or the next ones if it is empty.
async fn wait_for_events(
    api: &ApiState,
    mut reader: EventReader,
    mut events: Vec<Event>,
) -> Result<(EventReader, Vec<Event>), Problem> {
    while events.is_empty() {
        tokio::time::sleep(FOLLOW_INTERVAL).await;
        (reader, events) = on_worker(api, move || reader.read_new().map(|events| (reader, events))).await?;
    }
    Ok((reader, events))
}
