//! Routes that pass a request to the agent: the configuration, the cluster and its members.

use axum::extract::{self, Path, Query};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use axum::{Extension, Json};
use redirector_agent::request::{Operation, Status, StatusResponse};
use redirector_config::{CONFIRMATION, ConfigVersion};
use redirector_policy::state::backup::Backup;
use redirector_types::node::NodeId;
use utoipa_axum::routes;

use super::source::on_worker;
use super::{Api, JsonBody, Routes, read_body, with_age};
use crate::api::Problem;
use crate::api::access::Caller;
use crate::api::types::{
    Changed, Configuration, Confirmation, Draft, DrainOptions, DrainState, Edits, MovedVip, Recovery, Replacement,
    Rollback, Switchover, Version, time_within,
};
use crate::api::view::{History, PoolFilter, Revision};

pub(super) type User = Extension<Caller>;
pub(super) type Outcome = Result<Json<Changed>, Problem>;

/// Returns the routes for all clients.
pub(super) fn readable() -> Routes {
    Routes::new().routes(routes!(version)).routes(routes!(drain_state))
}

/// Returns the routes that change something, or show keys and passwords.
pub(super) fn restricted() -> Routes {
    Routes::new()
        .routes(routes!(configuration, replace, edit))
        .routes(routes!(diff))
        .routes(routes!(reload))
        .routes(routes!(history))
        .routes(routes!(earlier_configuration))
        .routes(routes!(roll_back))
        .routes(routes!(confirm_version))
        .routes(routes!(bootstrap))
        .routes(routes!(backup))
        .routes(routes!(restore))
        .routes(routes!(recover))
        .routes(routes!(rotate_keys))
        .routes(routes!(drain, undrain))
        .routes(routes!(move_vip))
        .routes(routes!(switch_over))
        .routes(routes!(reload_capacity))
        .route("/internal/restart", post(restart))
        .route("/internal/status/{part}", get(status))
        .route("/internal/peers/{part}", get(peer_statuses))
}

pub(super) async fn change(api: Api, user: User, operation: Operation) -> Outcome {
    Ok(Json(api.agent.execute(operation, user.name()).await?))
}

/// Starts the agent again, after `init` has given it a certificate.
async fn restart(api: Api, user: User) -> Outcome {
    change(api, user, Operation::Restart).await
}

/// Returns a part of the state of all other agents, as [`status`] does for this one.
async fn peer_statuses(api: Api, Path(part): Path<Status>) -> Response {
    Json(api.agent.ask_peers(part).await).into_response()
}

/// Returns a part of the agent's state as it is. Commands that read the maps themselves complete their views with it.
/// It may change with each release, so it is not below `/v1`.
async fn status(api: Api, Path(part): Path<Status>, Query(filter): Query<PoolFilter>) -> Result<Response, Problem> {
    let (response, age) = api.agent.status_response(part, filter.pool).await;
    if let StatusResponse::Rejected(rejection) = &*response {
        return Err(rejection.clone().into());
    }
    Ok(with_age(Json(response).into_response(), age))
}

/// Show the node's name and the running configuration version.
#[utoipa::path(get, path = "/v1/version", tag = "read", responses((status = OK, body = Version)))]
async fn version(api: Api) -> Result<Response, Problem> {
    let (version, age) = api.agent.status::<Version>().await?;
    Ok(with_age(Json(version).into_response(), age))
}

/// Show the running configuration.
#[utoipa::path(get, path = "/v1/config", tag = "admin", responses((status = OK, body = Configuration)))]
async fn configuration(api: Api) -> Result<Response, Problem> {
    let (configuration, age) = api.agent.status::<Configuration>().await?;
    Ok(with_age(Json(configuration).into_response(), age))
}

/// Replace the configuration: all changes or none.
#[utoipa::path(put, path = "/v1/config", tag = "admin", request_body = Replacement, responses((status = OK, body = Changed)))]
async fn replace(api: Api, user: User, JsonBody(body): JsonBody<Replacement>) -> Outcome {
    let Replacement { text, name, expect, confirm, force } = body;
    let confirm = confirm.map(|text| time_within("confirm", &text, &CONFIRMATION)).transpose()?;
    change(api, user, Operation::Apply { name, text, expect, confirm, force }).await
}

/// Set, add or remove objects of the configuration: all changes or none.
#[utoipa::path(patch, path = "/v1/config", tag = "admin", request_body = Edits, responses((status = OK, body = Changed)))]
async fn edit(api: Api, user: User, JsonBody(Edits { edits, expect, force }): JsonBody<Edits>) -> Outcome {
    change(api, user, Operation::Edit { edits, expect, force }).await
}

/// Show what a configuration would change.
#[utoipa::path(post, path = "/v1/config/diff", tag = "admin", request_body = Draft, responses((status = OK, body = Changed)))]
async fn diff(api: Api, user: User, JsonBody(Draft { text, name }): JsonBody<Draft>) -> Outcome {
    change(api, user, Operation::Diff { name, text }).await
}

/// Apply the edits of the node's file, and read its certificates again, as after `SIGHUP`.
#[utoipa::path(post, path = "/v1/config/reload", tag = "admin", responses((status = OK, body = Changed)))]
async fn reload(api: Api, user: User) -> Outcome {
    change(api, user, Operation::Reload).await
}

/// Show the versions of the configuration. The oldest is first.
#[utoipa::path(get, path = "/v1/config/history", tag = "admin", responses((status = OK, body = Vec<Revision>)))]
async fn history(api: Api) -> Result<Json<Vec<Revision>>, Problem> {
    let data = api.settings.data_dir.clone();
    on_worker(&api, move || Ok(Json(History::read(&data)?.revisions()))).await
}

/// Show a version of the configuration.
#[utoipa::path(
    get, path = "/v1/config/history/{version}", tag = "admin",
    params(("version" = ConfigVersion, Path)), responses((status = OK, body = Configuration))
)]
async fn earlier_configuration(api: Api, Path(version): Path<ConfigVersion>) -> Result<Json<Configuration>, Problem> {
    let data = api.settings.data_dir.clone();
    let content = on_worker(&api, move || History::read(&data)?.content(version)).await?;
    Ok(Json(Configuration { version, text: content.text.to_string() }))
}

/// Apply an earlier version again.
#[utoipa::path(
    post, path = "/v1/config/rollback", tag = "admin", request_body = Rollback, responses((status = OK, body = Changed))
)]
async fn roll_back(api: Api, user: User, JsonBody(Rollback { version, expect, force }): JsonBody<Rollback>) -> Outcome {
    change(api, user, Operation::Rollback { version, expect, force }).await
}

/// Keep the running version, which was applied with `confirm`.
#[utoipa::path(
    post, path = "/v1/config/confirm", tag = "admin",
    request_body = Confirmation, responses((status = OK, body = Changed))
)]
async fn confirm_version(api: Api, user: User, JsonBody(Confirmation { expect }): JsonBody<Confirmation>) -> Outcome {
    change(api, user, Operation::Confirm { expect }).await
}

/// Create a cluster with this node.
#[utoipa::path(post, path = "/v1/cluster", tag = "admin", responses((status = OK, body = Changed)))]
async fn bootstrap(api: Api, user: User) -> Outcome {
    change(api, user, Operation::Bootstrap).await
}

/// Return the cluster's committed state, as the file of `redirector backup`.
#[utoipa::path(
    get, path = "/v1/cluster/backup", tag = "admin",
    responses((status = OK, content_type = "application/octet-stream"))
)]
async fn backup(api: Api) -> Result<Vec<u8>, Problem> {
    Ok(api.agent.backup().await?.seal().map_err(anyhow::Error::new)?)
}

/// Create a cluster with this node from the file of a backup.
#[utoipa::path(
    post, path = "/v1/cluster/restore", tag = "admin",
    request_body(content_type = "application/octet-stream"), responses((status = OK, body = Changed))
)]
async fn restore(api: Api, user: User, request: extract::Request) -> Outcome {
    let backup = Backup::open(&read_body(request).await?).map_err(|error| Problem::bad_request(error.to_string()))?;
    let own = api.cluster;
    let other = backup.cluster;
    if own != other {
        let error = format!("nothing was changed: the backup is of cluster {other}, but this node is of cluster {own}");
        return Err(Problem::new(StatusCode::UNPROCESSABLE_ENTITY, error));
    }
    change(api, user, Operation::Restore { backup }).await
}

/// DANGER: make this node the only voter, because the quorum is lost for good.
#[utoipa::path(
    post, path = "/v1/cluster/unsafe-recover", tag = "admin",
    request_body = Recovery, responses((status = OK, body = Changed))
)]
async fn recover(api: Api, user: User, JsonBody(Recovery { lost, only_check }): JsonBody<Recovery>) -> Outcome {
    change(api, user, Operation::Recover { lost, only_check }).await
}

/// Start to replace the CA, all certificates, the heartbeat key and the join tokens.
#[utoipa::path(post, path = "/v1/cluster/keys", tag = "admin", responses((status = OK, body = Changed)))]
async fn rotate_keys(api: Api, user: User) -> Outcome {
    change(api, user, Operation::RotateKeys).await
}

/// Show whether a node is draining or drained.
#[utoipa::path(
    get, path = "/v1/nodes/{id}/drain", tag = "read",
    params(("id" = NodeId, Path)), responses((status = OK, body = DrainState))
)]
async fn drain_state(api: Api, Path(id): Path<NodeId>) -> Result<Json<DrainState>, Problem> {
    Ok(Json(DrainState { drains: api.agent.is_draining(id).await? }))
}

/// Start to move all slots and VIPs off a node.
#[utoipa::path(
    put, path = "/v1/nodes/{id}/drain", tag = "admin",
    params(("id" = NodeId, Path), DrainOptions), responses((status = OK, body = Changed))
)]
async fn drain(api: Api, user: User, Path(id): Path<NodeId>, Query(options): Query<DrainOptions>) -> Outcome {
    change(api, user, Operation::Drain { node: id, unless_last: options.unless_last }).await
}

/// Give slots and VIPs to a drained node again.
#[utoipa::path(
    delete, path = "/v1/nodes/{id}/drain", tag = "admin",
    params(("id" = NodeId, Path)), responses((status = OK, body = Changed))
)]
async fn undrain(api: Api, user: User, Path(id): Path<NodeId>) -> Outcome {
    change(api, user, Operation::Undrain { node: id }).await
}

/// Start to move a floating VIP to a node, with its VIP group.
#[utoipa::path(
    post, path = "/v1/nodes/{id}/vips", tag = "admin",
    params(("id" = NodeId, Path)), request_body = MovedVip, responses((status = OK, body = Changed))
)]
async fn move_vip(api: Api, user: User, Path(id): Path<NodeId>, JsonBody(vip): JsonBody<MovedVip>) -> Outcome {
    change(api, user, Operation::MoveVip { vip: vip.address, node: id }).await
}

/// Start to make the instance of a standby group on this node the active one.
#[utoipa::path(
    post, path = "/v1/nodes/{id}/groups", tag = "admin",
    params(("id" = NodeId, Path)), request_body = Switchover, responses((status = OK, body = Changed))
)]
async fn switch_over(api: Api, user: User, Path(id): Path<NodeId>, JsonBody(body): JsonBody<Switchover>) -> Outcome {
    let Switchover { group, force, accept_damage } = body;
    change(api, user, Operation::Switchover { group, node: id, force, accept_damage }).await
}

/// Read the capacity again that `redirector doctor --capacity` has saved.
#[utoipa::path(post, path = "/v1/capacity/reload", tag = "admin", responses((status = OK, body = Changed)))]
async fn reload_capacity(api: Api, user: User) -> Outcome {
    change(api, user, Operation::ReloadCapacity).await
}
