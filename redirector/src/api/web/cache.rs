//! A short-lived response cache for the HTTP listener. It also coalesces concurrent requests for the same URI, so many
//! open consoles cost no more than one.

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes, to_bytes};
use axum::extract::{Request, State};
use axum::http::response::Parts;
use axum::http::{Method, Uri, header};
use axum::middleware::Next;
use axum::response::Response;
use futures_util::stream;
use parking_lot::Mutex;
use redirector_base::clock::TimeExt as _;
use redirector_types::time::Time;
use tokio::sync::OnceCell;

/// How long a response is reused.
const MAX_AGE: Duration = Duration::from_millis(500);

/// A body is written in pieces of this size. A kernel without preemption finishes a write before it runs the heartbeat
/// thread, and one write of 40 MB takes longer than a round of fast heartbeats.
const PIECE_BYTES: usize = 64 << 10;

struct CachedResponse {
    made_at: Time,
    head: Parts,
    body: Bytes,
}

/// Responses that are fresh, or that a client waits for.
#[derive(Clone, Default)]
pub(super) struct ResponseCache(Arc<Mutex<HashMap<Uri, Arc<OnceCell<CachedResponse>>>>>);

impl ResponseCache {
    fn cell_for(&self, uri: &Uri) -> Arc<OnceCell<CachedResponse>> {
        let mut cache = self.0.lock();
        cache.retain(|_, cell| match cell.get() {
            Some(cached) => cached.made_at.elapsed() < MAX_AGE,
            // An empty cell is kept only while a client waits for it.
            None => Arc::strong_count(cell) > 1,
        });
        cache.entry(uri.clone()).or_default().clone()
    }
}

/// Responds from the cache. Concurrent requests for one URI wait for the same response.
pub(super) async fn respond(State(cache): State<ResponseCache>, mut request: Request, next: Next) -> Response {
    // HEAD is run as GET, or a response without a body would be cached. hyper omits the body for HEAD by itself.
    *request.method_mut() = Method::GET;
    let cell = cache.cell_for(request.uri());
    let CachedResponse { head, body, .. } = cell.get_or_init(|| run_and_buffer(request, next)).await;
    Response::from_parts(head.clone(), in_pieces(body.clone()))
}

async fn run_and_buffer(request: Request, next: Next) -> CachedResponse {
    let (mut head, body) = next.run(request).await.into_parts();
    // All routes respond from memory, so this cannot fail.
    let body = to_bytes(body, usize::MAX).await.unwrap_or_default();
    head.headers.insert(header::CONTENT_LENGTH, body.len().into());
    CachedResponse { made_at: Time::now(), head, body }
}

fn in_pieces(body: Bytes) -> Body {
    let starts = (0..body.len()).step_by(PIECE_BYTES);
    let pieces =
        starts.map(move |start: usize| Ok::<_, Infallible>(body.slice(start..body.len().min(start + PIECE_BYTES))));
    Body::from_stream(stream::iter(pieces))
}

#[cfg(test)]
mod tests {
    use futures_util::TryStreamExt as _;

    use super::*;

    #[tokio::test]
    async fn long_body_is_written_in_pieces() {
        for (length, count) in [(0, 0), (1, 1), (PIECE_BYTES, 1), (3 * PIECE_BYTES + 1, 4)] {
            let body: Bytes = (0..length).map(|at| (at % 251) as u8).collect();
            let pieces: Vec<Bytes> = in_pieces(body.clone()).into_data_stream().try_collect().await.unwrap();
            assert_eq!((pieces.len(), pieces.concat()), (count, body.to_vec()));
        }
    }
}
