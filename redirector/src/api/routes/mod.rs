//! The routes, who may use which, and their OpenAPI description. One list makes both the router and the description.

mod changes;
mod drill;
mod inspect;
mod managed;
mod monitoring;
mod source;
mod upgrade;
mod views;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Bytes, to_bytes};
use axum::extract::{DefaultBodyLimit, FromRequest, Request};
use axum::http::{HeaderValue, Method, StatusCode, Uri, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use axum::{Extension, Json, Router};
pub(super) use inspect::serve_peers;
use redirector_agent::Handle;
use redirector_config::{Config, NodeConfig};
use serde::de::DeserializeOwned;
use tokio::sync::Semaphore;
use utoipa::openapi::{ContentBuilder, OpenApi, Ref, ResponseBuilder};
use utoipa_axum::router::OpenApiRouter;

use super::access::{Caller, GROUP};
use super::view::KnownShares;
use super::{AGE_HEADER, Problem};

/// How long the server waits for the header of a request, and for its body.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Longest accepted body of a request.
const REQUEST_BYTES_MAX: usize = redirector_config::named_file::BYTES_MAX as usize;

/// Longest error text of axum that is passed on.
const REJECTION_BYTES_MAX: usize = 4096;

/// Limit on views that are built concurrently. A view may read all flows, and must leave CPU time to the agent.
const WORKERS_MAX: usize = 2;

/// What all routes share: the node's agent, its settings, and the workers for views.
#[derive(Clone)]
pub(super) struct ApiState {
    agent: Handle,
    cluster: u32,
    /// The node's configuration file.
    file: PathBuf,
    settings: NodeConfig,
    is_witness: bool,
    /// Limits the threads that make views.
    workers: Arc<Semaphore>,
    /// Whether this state serves the HTTP listener. Its clients are not trusted, so workers pause after each view, and
    /// reuse the agent's last flow count instead of scanning the flow tables.
    is_public: bool,
    shares: KnownShares,
}

impl ApiState {
    pub(super) fn new(file: &Path, config: &Config, agent: Handle) -> Self {
        Self {
            agent,
            cluster: config.cluster.id,
            file: file.to_owned(),
            settings: config.node.clone(),
            is_witness: config.is_witness(),
            workers: Arc::new(Semaphore::new(WORKERS_MAX)),
            is_public: false,
            shares: KnownShares::default(),
        }
    }

    /// Returns the same state for some routes of the HTTP listener, with one worker of their own.
    fn public(&self) -> Arc<Self> {
        Arc::new(Self { workers: Arc::new(Semaphore::new(1)), is_public: true, ..self.clone() })
    }
}

type Routes = OpenApiRouter<Arc<ApiState>>;
type Api = axum::extract::State<Arc<ApiState>>;

#[derive(utoipa::OpenApi)]
#[openapi(
    info(title = "Redirector", version = "1", description = "The control socket of a node."),
    components(schemas(Problem)),
    tags(
        (name = "read", description = "For root, and for members of the group `redirector`."),
        (name = "admin", description = "For root only: changes, and responses that hold keys or passwords."),
    )
)]
struct Description;

/// Returns all routes. They need the [`Caller`] as an extension of each request.
pub(super) fn router(state: ApiState) -> Router {
    let restricted =
        changes::restricted().merge(drill::restricted()).merge(managed::restricted()).merge(upgrade::restricted());
    let (routes, mut description) = Routes::with_openapi(<Description as utoipa::OpenApi>::openapi())
        .merge(views::readable())
        .merge(views::private())
        .merge(upgrade::readable())
        .merge(changes::readable())
        .merge(restricted.merge(inspect::restricted()).route_layer(middleware::from_fn(require_admin)))
        .split_for_parts();
    describe_problems(&mut description);
    let description = Arc::new(description);
    routes
        .route("/v1/openapi.json", get(async move || Json(description)))
        .fallback(async |uri: Uri| {
            Problem::not_found(format!("there is no {}: /v1/openapi.json lists all paths", uri.path()))
        })
        .method_not_allowed_fallback(async |method: Method, uri: Uri| {
            let error = format!("{} takes no {method}: the header Allow lists its methods", uri.path());
            Problem::new(StatusCode::METHOD_NOT_ALLOWED, error)
        })
        .layer(middleware::map_response(rejection_as_problem))
        .layer(DefaultBodyLimit::max(REQUEST_BYTES_MAX))
        .with_state(Arc::new(state))
}

/// Returns the routes of the socket for a controller.
pub(super) fn controller_router(state: ApiState) -> Router {
    Router::from(managed::restricted().merge(views::summary()))
        .fallback(async || Problem::new(StatusCode::FORBIDDEN, "a controller may only use /v1/managed and /v1/status"))
        .layer(middleware::map_response(rejection_as_problem))
        .layer(DefaultBodyLimit::max(REQUEST_BYTES_MAX))
        .with_state(Arc::new(state))
}

/// Returns the routes of the HTTP listener. Scrapes, probes and views do not wait for each other.
pub(super) fn public_router(state: ApiState) -> Router {
    Router::from(views::readable())
        .with_state(state.public())
        .merge(monitoring::metrics().with_state(state.public()))
        .merge(monitoring::probes().with_state(state.public()))
        .fallback(async |uri: Uri| {
            Problem::not_found(format!("there is no {} here: try /, /metrics, or the control socket", uri.path()))
        })
}

/// Adds the response that all routes give if they fail.
fn describe_problems(description: &mut OpenApi) {
    let content = ContentBuilder::new().schema(Some(Ref::from_schema_name("Problem"))).build();
    let problem =
        ResponseBuilder::new().description("The request failed.").content("application/json", content).build();
    for path in description.paths.paths.values_mut() {
        let operations = [&mut path.get, &mut path.put, &mut path.post, &mut path.patch, &mut path.delete];
        for operation in operations.into_iter().flatten() {
            operation.responses.responses.insert("default".to_owned(), problem.clone().into());
        }
    }
}

async fn require_admin(Extension(caller): Extension<Caller>, request: Request, next: Next) -> Response {
    if caller.is_admin {
        return next.run(request).await;
    }
    let error = format!("this needs root: the group {GROUP} may change nothing, and may not read keys or passwords");
    Problem::new(StatusCode::FORBIDDEN, error).into_response()
}

/// Turns the plain text with which axum rejects a request into a [`Problem`], so that clients know one form of errors.
async fn rejection_as_problem(response: Response) -> Response {
    let status = response.status();
    if status.is_success()
        || response.headers().get(header::CONTENT_TYPE).is_some_and(|kind| kind == "application/json")
    {
        return response;
    }
    let text = to_bytes(response.into_body(), REJECTION_BYTES_MAX).await.unwrap_or_default();
    Problem::new(status, String::from_utf8_lossy(&text)).into_response()
}

/// Adds the age header, if the response is a cached one because the agent is busy.
fn with_age(mut response: Response, age: Option<Duration>) -> Response {
    if let Some(age) = age {
        response.headers_mut().insert(AGE_HEADER, HeaderValue::from(age.as_millis() as u64));
    }
    response
}

/// Reads the body of a request within the time limit.
async fn read_body(request: Request) -> Result<Bytes, Problem> {
    match tokio::time::timeout(REQUEST_TIMEOUT, Bytes::from_request(request, &())).await {
        Ok(body) => body.map_err(|rejection| Problem::new(rejection.status(), rejection.body_text())),
        Err(_) => Err(Problem::new(StatusCode::REQUEST_TIMEOUT, format!("the body took over {REQUEST_TIMEOUT:?}"))),
    }
}

/// A body of JSON. Its content type does not matter, so that `curl -d` works.
struct JsonBody<T>(T);

impl<S: Sync, T: DeserializeOwned> FromRequest<S> for JsonBody<T> {
    type Rejection = Problem;

    async fn from_request(request: Request, _: &S) -> Result<Self, Problem> {
        // A client that puts `expect` in the query would get an unconditional change.
        if request.uri().query().is_some() {
            return Err(Problem::bad_request("this request takes no query: write its fields in the body"));
        }
        let body = serde_json::from_slice(&read_body(request).await?);
        body.map(Self).map_err(|error| Problem::bad_request(format!("cannot read the request: {error}")))
    }
}
