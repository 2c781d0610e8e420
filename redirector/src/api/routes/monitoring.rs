//! `/metrics`, `/healthz` and `/readyz` of the read-only HTTP listener.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::Query;
use axum::http::header;
use axum::response::IntoResponse as _;
use axum::routing::get;
use redirector_agent::request::NodesStatus;
use redirector_policy::state::MemberState;

use super::source::{Outcome, respond};
use super::{Api, ApiState};
use crate::api::Problem;
use crate::api::metrics::{self, ScrapeOptions};
use crate::api::view::{self, NodeState, Source};

/// An agent is stuck if its last known state is older than this. A large change keeps it busy for some seconds.
const STUCK_AFTER: Duration = Duration::from_secs(30);

/// Returns the route that Prometheus scrapes.
pub(super) fn metrics() -> Router<Arc<ApiState>> {
    Router::new().route("/metrics", get(scrape))
}

/// Returns the routes for liveness and readiness probes.
pub(super) fn probes() -> Router<Arc<ApiState>> {
    Router::new().route("/healthz", get(healthz)).route("/readyz", get(readyz))
}

async fn scrape(api: Api, Query(options): Query<ScrapeOptions>) -> Outcome {
    let is_witness = api.is_witness;
    respond(api, move |source| {
        let mut views = metrics::Views::read(source, is_witness, options)?;
        views.age = source.age();
        Ok(([(header::CONTENT_TYPE, metrics::CONTENT_TYPE)], views.encode()?).into_response())
    })
    .await
}

/// Succeeds while the agent's loop runs, and consensus has started. A failure means that a restart may help.
async fn healthz(api: Api) -> Outcome {
    respond(api, |source| {
        let nodes: NodesStatus = <dyn Source>::status(source)?;
        if let Some(age) = source.age().filter(|age| *age > STUCK_AFTER) {
            let error = format!("the agent has not responded for {}s: restart it", age.as_secs());
            return Err(Problem::unavailable(error));
        }
        match nodes.consensus.and_then(|consensus| consensus.problem) {
            Some(problem) => Err(Problem::unavailable(problem)),
            None => Ok("ok\n".into_response()),
        }
    })
    .await
}

/// Succeeds while this node should get traffic, or this witness votes.
async fn readyz(api: Api) -> Outcome {
    respond(api, |source| match view::nodes(source)?.iter().find(|node| node.is_self).and_then(why_not_ready) {
        Some(reason) => Err(Problem::unavailable(reason)),
        None => Ok("ready\n".into_response()),
    })
    .await
}

/// Returns why this member is not ready. A witness needs a quorum. A node does not, since packets never wait for
/// consensus.
fn why_not_ready(own: &view::Node) -> Option<String> {
    let Some(committed) = own.cluster_state.as_ref().map(|member| member.state) else {
        return Some(format!("{} has not joined a cluster", own.name));
    };
    let has_quorum = own.consensus.as_ref().is_some_and(|consensus| consensus.quorum);
    match (committed, own.state) {
        (MemberState::Witness, _) => (!has_quorum).then(|| format!("{} has no quorum", own.name)),
        (MemberState::Up, NodeState::Alive) => None,
        (MemberState::Up, state) => Some(format!("{} is {}", own.name, state.as_str())),
        (state, _) => Some(format!("{} is {}", own.name, state.as_str())),
    }
}
