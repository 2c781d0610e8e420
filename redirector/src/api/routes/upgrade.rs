//! Routes of a rolling upgrade.

use std::ops::RangeInclusive;
use std::time::Duration;

use axum::Json;
use redirector_agent::request::{NodesStatus, Operation};
use redirector_policy::state::{RolloutOptions, RolloutRequest};
use redirector_status::upgrade::UpgradeStatus;
use utoipa_axum::routes;

use super::changes::{Outcome, User, change};
use super::{Api, JsonBody, Routes};
use crate::api::Problem;
use crate::api::types::{Changed, UpgradeOptions, time_within};

/// Allowed values of the options `watch` and `timeout`.
const WATCH: RangeInclusive<Duration> = Duration::ZERO..=Duration::from_secs(86_400);
const TIMEOUT: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(3600);

/// Returns the routes for all clients.
pub(super) fn readable() -> Routes {
    Routes::new().routes(routes!(upgrade_status))
}

/// Returns the routes that change something.
pub(super) fn restricted() -> Routes {
    Routes::new()
        .routes(routes!(start_upgrade))
        .routes(routes!(resume_upgrade))
        .routes(routes!(abort_upgrade))
        .routes(routes!(finish_upgrade))
}

/// Show the progress of the last rolling upgrade.
#[utoipa::path(get, path = "/v1/upgrade", tag = "read", responses((status = OK, body = UpgradeStatus)))]
async fn upgrade_status(api: Api) -> Result<Json<UpgradeStatus>, Problem> {
    let (nodes, _) = api.agent.status::<NodesStatus>().await?;
    Ok(Json(nodes.consensus.map(|status| status.upgrade).unwrap_or_default()))
}

/// Start a rolling upgrade.
#[utoipa::path(
    post, path = "/v1/upgrade/start", tag = "admin",
    request_body = UpgradeOptions, responses((status = OK, body = Changed))
)]
async fn start_upgrade(api: Api, user: User, JsonBody(body): JsonBody<UpgradeOptions>) -> Outcome {
    let UpgradeOptions { binary, watch, timeout, force } = body;
    let defaults = RolloutOptions::default();
    if let Some(path) = binary.as_ref().filter(|path| !path.starts_with('/')) {
        return Err(Problem::bad_request(format!("`binary` is {path:?}: write an absolute path")));
    }
    let watch = watch.map_or(Ok(defaults.watch), |text| time_within("watch", &text, &WATCH))?;
    let timeout = timeout.map_or(Ok(defaults.timeout), |text| time_within("timeout", &text, &TIMEOUT))?;
    let request = RolloutRequest::Start(RolloutOptions { binary, watch, timeout, force });
    change(api, user, Operation::Upgrade { request }).await
}

/// Start a stopped or aborted upgrade again.
#[utoipa::path(post, path = "/v1/upgrade/resume", tag = "admin", responses((status = OK, body = Changed)))]
async fn resume_upgrade(api: Api, user: User) -> Outcome {
    change(api, user, Operation::Upgrade { request: RolloutRequest::Resume }).await
}

/// End the upgrade. The member whose turn it is returns to its old binary.
#[utoipa::path(post, path = "/v1/upgrade/abort", tag = "admin", responses((status = OK, body = Changed)))]
async fn abort_upgrade(api: Api, user: User) -> Outcome {
    change(api, user, Operation::Upgrade { request: RolloutRequest::Abort }).await
}

/// Raise the cluster version, if all members support the next one.
#[utoipa::path(post, path = "/v1/upgrade/finish", tag = "admin", responses((status = OK, body = Changed)))]
async fn finish_upgrade(api: Api, user: User) -> Outcome {
    change(api, user, Operation::FinishUpgrade).await
}
