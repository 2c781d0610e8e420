//! The application's socket. It speaks HTTP, so that `curl` is a client too.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::{DefaultBodyLimit, Path, Query, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use futures_util::stream;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use redirector_client::{CHECKSUM_HEADER, Change, Event, Mode};
use redirector_policy::lease::Token;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::net::UnixListener;
use tokio::sync::Semaphore;

use super::{CheckpointError, Checkpoints, to_change};

/// Longest body of a request, and so of a commit.
const BODY_MAX: usize = 16 << 20;

/// Further clients wait, so that they cannot use up the supervisor's file descriptors.
const CONNECTIONS_MAX: usize = 256;

type Shared = State<Arc<Checkpoints>>;

/// An HTTP error status, and the text of the response.
struct HttpError(StatusCode, String);

type Outcome<T = StatusCode> = Result<T, HttpError>;

impl From<CheckpointError> for HttpError {
    fn from(error: CheckpointError) -> Self {
        let status = match error {
            CheckpointError::Name(_) | CheckpointError::Checksum(_) | CheckpointError::Disabled => {
                StatusCode::BAD_REQUEST
            }
            CheckpointError::NotActive => StatusCode::CONFLICT,
            CheckpointError::SectionSize(..) | CheckpointError::TotalSize(_) => StatusCode::PAYLOAD_TOO_LARGE,
            CheckpointError::Damaged(_) => StatusCode::INTERNAL_SERVER_ERROR,
            CheckpointError::OutcomeUnknown => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self(status, error.to_string())
    }
}

impl IntoResponse for HttpError {
    fn into_response(self) -> Response {
        (self.0, self.1 + "\n").into_response()
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Options {
    #[serde(default)]
    mode: Mode,
}

pub(crate) async fn serve(listener: UnixListener, checkpoints: Arc<Checkpoints>) {
    let router = Router::new()
        .route("/sections", get(get_sections))
        .route("/sections/{*name}", get(get_section).put(put).delete(delete))
        .route("/commit", post(commit))
        .route("/watch", get(watch))
        .route("/confirm", post(confirm))
        .fallback(async || (StatusCode::NOT_FOUND, "use /sections, /sections/NAME, /commit, /watch or /confirm\n"))
        .layer(DefaultBodyLimit::max(BODY_MAX))
        .with_state(checkpoints);
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    while let Ok(permit) = permits.clone().acquire_owned().await {
        match listener.accept().await {
            Ok((stream, _)) => {
                let service = TowerToHyperService::new(router.clone());
                tokio::spawn(async move {
                    // A client may end at any time.
                    let _ = http1::Builder::new().serve_connection(TokioIo::new(stream), service).await;
                    drop(permit);
                });
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection of the application");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

async fn get_sections(State(checkpoints): Shared) -> Json<Vec<Change>> {
    Json(checkpoints.sections().into_iter().map(|(name, section)| to_change(name, Some(&section))).collect())
}

async fn get_section(State(checkpoints): Shared, Path(name): Path<String>) -> Outcome<Response> {
    match checkpoints.get(&name)? {
        Some(section) => Ok(([(CHECKSUM_HEADER, section.checksum.to_string())], section.data.clone()).into_response()),
        None => Err(HttpError(StatusCode::NOT_FOUND, format!("there is no section {name:?}"))),
    }
}

async fn put(
    shared: Shared,
    Path(name): Path<String>,
    options: Query<Options>,
    headers: HeaderMap,
    body: Bytes,
) -> Outcome {
    let crc32c = headers.get(CHECKSUM_HEADER).map(|value| parse(value.as_bytes())).transpose()?;
    apply(shared, vec![Change { name, data: Some(body.into()), crc32c }], options).await
}

async fn delete(shared: Shared, Path(name): Path<String>, options: Query<Options>) -> Outcome {
    apply(shared, vec![Change::delete(&name)], options).await
}

async fn commit(shared: Shared, options: Query<Options>, body: Bytes) -> Outcome {
    apply(shared, parse(&body)?, options).await
}

async fn apply(State(checkpoints): Shared, changes: Vec<Change>, Query(options): Query<Options>) -> Outcome {
    checkpoints.commit(changes, options.mode).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn watch(State(checkpoints): Shared) -> Response {
    let watcher = checkpoints.watch();
    let lines = stream::try_unfold((checkpoints, watcher), async |(checkpoints, mut watcher)| {
        let mut line = serde_json::to_vec(&checkpoints.next_event(&mut watcher).await)?;
        line.push(b'\n');
        io::Result::Ok(Some((line, (checkpoints, watcher))))
    });
    ([(header::CONTENT_TYPE, "application/x-ndjson")], Body::from_stream(lines)).into_response()
}

async fn confirm(State(checkpoints): Shared, body: Bytes) -> Outcome {
    match parse(&body)? {
        Event::Promote { token } => checkpoints.confirm(Some(Token(token))),
        Event::Demote => checkpoints.confirm(None),
        _ => return Err(HttpError(StatusCode::BAD_REQUEST, "only `promote` and `demote` are confirmed".to_owned())),
    }
    Ok(StatusCode::NO_CONTENT)
}

/// Reads JSON. The content type does not matter, so that `curl -d` works.
fn parse<T: DeserializeOwned>(bytes: &[u8]) -> Outcome<T> {
    serde_json::from_slice(bytes)
        .map_err(|error| HttpError(StatusCode::BAD_REQUEST, format!("cannot read the request: {error}")))
}

#[cfg(test)]
mod tests {
    use futures_util::future::{FutureExt as _, LocalBoxFuture};
    use redirector_types::node::NodeId;
    use redirector_types::time::Time;

    use super::*;
    use crate::stream::Writer;
    use crate::stream::source::Source;

    /// Returns one request of each kind that commits, to an instance whose standby acknowledges nothing.
    fn requests(uri: &str) -> (Arc<Source>, [LocalBoxFuture<'static, Outcome>; 3]) {
        let source = Source::new(Token(1), Default::default(), Time::from_secs(u64::MAX), [NodeId(2)]);
        let writer = Arc::<Writer>::default();
        writer.replace(Some(source.clone()));
        let shared = State(Arc::new(Checkpoints::new(true, writer)));
        let options = || Query::<Options>::try_from_uri(&uri.parse().unwrap()).unwrap();
        let requests = [
            put(shared.clone(), Path("a".to_owned()), options(), HeaderMap::new(), Bytes::new()).boxed_local(),
            delete(shared.clone(), Path("a".to_owned()), options()).boxed_local(),
            commit(shared, options(), Bytes::from(r#"[{"name": "a", "data": "dXA="}]"#)).boxed_local(),
        ];
        (source, requests)
    }

    /// Returns the status of a request, or `None` while it waits.
    fn status(request: &mut LocalBoxFuture<'static, Outcome>) -> Option<u16> {
        request.now_or_never().map(|outcome| outcome.into_response().status().as_u16())
    }

    #[test]
    fn commits_wait_for_the_standby_until_the_lease_ends() {
        let (source, mut requests) = requests("/");
        assert_eq!(requests.each_mut().map(status), [None; 3]);
        source.end();
        assert_eq!(requests.each_mut().map(status), [Some(503); 3]);
    }

    #[test]
    fn timed_commits_return_at_once() {
        let (_source, mut requests) = requests("/?mode=timed");
        assert_eq!(requests.each_mut().map(status), [Some(204); 3]);
    }
}
