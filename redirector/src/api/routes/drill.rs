//! The route of failover drills: it makes a node unreachable, waits until the node is back, and commits the result.

use std::time::Duration;

use axum::extract::Path;
use axum::{Extension, Json};
use redirector_agent::DrillOptions;
use redirector_agent::drill::{LEAD_TIME, rejection_reason};
use redirector_agent::request::{NodesStatus, Operation};
use redirector_base::clock::TimeExt as _;
use redirector_base::wall_clock::wall_clock_ms;
use redirector_policy::state::DrillResult;
use redirector_types::node::NodeId;
use redirector_types::time::Time;
use tokio::time::sleep;
use utoipa_axum::routes;

use super::source::with_source;
use super::{Api, JsonBody, Routes};
use crate::api::Problem;
use crate::api::access::Caller;
use crate::api::types::DrillReport;
use crate::api::view::{self, FaultKind, Incident};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Returns the route. Only root may use it.
pub(super) fn restricted() -> Routes {
    Routes::new().routes(routes!(drill))
}

/// Make a node unreachable for some seconds. The response comes when it is back.
#[utoipa::path(
    post, path = "/v1/nodes/{id}/drill", tag = "admin",
    params(("id" = NodeId, Path)), request_body = DrillOptions, responses((status = OK, body = DrillReport))
)]
async fn drill(
    api: Api,
    Extension(caller): Extension<Caller>,
    Path(id): Path<NodeId>,
    JsonBody(options): JsonBody<DrillOptions>,
) -> Result<Json<DrillReport>, Problem> {
    // The task goes on if the client disconnects.
    tokio::spawn(run(api, caller.name(), id, options)).await.map_err(anyhow::Error::new)?.map(Json)
}

async fn run(api: Api, user: String, id: NodeId, options: DrillOptions) -> Result<DrillReport, Problem> {
    let asked_at_ms = wall_clock_ms();
    let started = api.agent.execute(Operation::Drill { node: id, options }, user.clone()).await?;
    let mut report = DrillReport { node: started.node, warnings: started.warnings, result: None, incident: None };
    if options.only_check {
        return Ok(report);
    }
    sleep(LEAD_TIME + Duration::from_millis(options.duration_ms)).await;
    let is_redundant_again = wait_for_recovery(&api, &mut report, asked_at_ms).await?;

    let (detect_ms, gap_ms) = report.incident.as_ref().map_or((None, None), |one| (one.detect_ms, one.recover_ms));
    let result = DrillResult { detect_ms, gap_ms, is_redundant_again };
    report.result = Some(result);
    if let Err(reason) = api.agent.execute(Operation::ReportDrill { node: id, result }, user).await {
        report.warnings.push(format!("`redirector status` will not show this result: {reason}"));
    }
    Ok(report)
}

/// Waits until the cluster is redundant and the incident has ended, or the time is over. Adds the incident to the
/// report, and returns whether the cluster is redundant.
async fn wait_for_recovery(api: &Api, report: &mut DrillReport, asked_at_ms: u64) -> Result<bool, Problem> {
    let deadline = Time::now() + DrillReport::RETURN_TIMEOUT;
    loop {
        sleep(POLL_INTERVAL).await;
        let is_redundant = is_redundant(api).await;
        let is_overdue = Time::now() >= deadline;
        if !is_redundant && !is_overdue {
            continue;
        }

        let all = with_source(api, |source| view::incidents(source)).await?;
        report.incident = all.incidents.into_iter().rfind(|incident| is_drill_of(incident, &report.node, asked_at_ms));
        let has_ended = report.incident.as_ref().is_none_or(|incident| incident.ended_at_ms.is_some());
        let has_events_of_all_nodes = all.unanswered.is_empty();
        if is_overdue || (has_ended && has_events_of_all_nodes) {
            return Ok(is_redundant);
        }
    }
}

async fn is_redundant(api: &Api) -> bool {
    match api.agent.fresh_status::<NodesStatus>().await {
        Ok(NodesStatus { liveness: Some(liveness), consensus: Some(consensus) }) => {
            rejection_reason(&consensus, &liveness).is_none()
        }
        _ => false,
    }
}

/// Returns whether an incident is the drill of a node. Without that node's events, it looks like any failure.
fn is_drill_of(incident: &Incident, node: &str, asked_at_ms: u64) -> bool {
    let has_node = incident.subjects.iter().any(|subject| subject == node);
    incident.kind == FaultKind::Node && has_node && incident.started_at_ms >= asked_at_ms
}
