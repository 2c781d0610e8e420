//! Routes for a controller, such as that for Kubernetes. It manages VIPs, services and pools apart from the
//! operator's configuration.

use axum::Json;
use axum::http::StatusCode;
use redirector_agent::request::Operation;
use redirector_agent::request::managed::{ManagedChange, ManagedRevision, ManagedView};
use utoipa_axum::routes;

use super::changes::{Outcome, User, change};
use super::{Api, JsonBody, Routes};
use crate::api::Problem;
use crate::api::types::Changed;

pub(super) fn restricted() -> Routes {
    Routes::new()
        .routes(routes!(managed, manage))
        .routes(routes!(managed_revision))
        .routes(routes!(controller_heartbeat))
}

/// Show the VIPs, services and pools that a controller manages.
#[utoipa::path(get, path = "/v1/managed", tag = "admin", responses((status = OK, body = ManagedView)))]
async fn managed(api: Api) -> Result<Json<ManagedView>, Problem> {
    Ok(Json(api.agent.managed().await?))
}

/// Put or delete bundles of managed objects: all changes or none.
#[utoipa::path(
    patch, path = "/v1/managed", tag = "admin", request_body = ManagedChange, responses((status = OK, body = Changed))
)]
async fn manage(api: Api, user: User, JsonBody(body): JsonBody<ManagedChange>) -> Outcome {
    change(api, user, Operation::Manage { change: body }).await
}

/// Show the revision of the managed objects, and whether this node can commit changes.
#[utoipa::path(get, path = "/v1/managed/revision", tag = "admin", responses((status = OK, body = ManagedRevision)))]
async fn managed_revision(api: Api) -> Result<Json<ManagedRevision>, Problem> {
    Ok(Json(api.agent.managed_revision().await?))
}

/// Report that the controller on this host works. After 15 s without this request, `status` reports it as missing.
#[utoipa::path(post, path = "/v1/managed/heartbeat", tag = "admin", responses((status = NO_CONTENT)))]
async fn controller_heartbeat(api: Api) -> Result<StatusCode, Problem> {
    api.agent.controller_heartbeat().await?;
    Ok(StatusCode::NO_CONTENT)
}
