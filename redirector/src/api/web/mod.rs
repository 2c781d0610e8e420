//! The read-only HTTP listener: metrics, probes, views and the console. It asks for no password, so it trusts no client.
//!
//! ```text
//! client ─► accept ─► guard ─► cache ─► routes ─► one worker for each kind of client ─► views
//! ```
//!
//! | a client that | is limited by |
//! |---|---|
//! | is slow | time limits for its header and for its whole connection |
//! | opens many connections | a limit; the oldest connection makes room |
//! | asks often | responses that are reused, and workers that pause |
//! | is a foreign page in a browser | a check of the host name |

mod cache;
mod console;
mod guard;

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result};
use axum::{Extension, Router, middleware};
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use redirector_base::worker;
use redirector_config::NodeConfig;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::access::Caller;
use super::routes::{self, ApiState};

/// Most connections at a time.
const CONNECTIONS_MAX: usize = 64;

/// Time limit for the header of a request.
const HEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// Time limit for a whole connection. It has one request.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(30);

/// Longest header of a request. Browsers send the cookies of all ports of a host.
const HEADER_BYTES_MAX: usize = 32 << 10;

/// Pause after each connection, so that a flood of them takes a small part of a core.
const ACCEPT_PAUSE: Duration = Duration::from_millis(1);

/// Pause before the next attempt, if the port is taken or the host lacks the address.
const BIND_PAUSE: Duration = Duration::from_secs(2);

/// Starts the listener on a thread of its own, unless it is off. It waits there until it gets its port.
pub(super) fn start(node: &NodeConfig, state: ApiState) -> Result<()> {
    let Some(address) = node.http else { return Ok(()) };
    let routes = routes::public_router(state)
        .merge(console::routes())
        .layer(Extension(Caller::UNKNOWN))
        .layer(middleware::from_fn_with_state(cache::ResponseCache::default(), cache::respond))
        .layer(middleware::from_fn_with_state(guard::HostNames::of(node), guard::check));
    let runtime = tokio::runtime::Builder::new_current_thread()
        .thread_name("http view")
        // A worker outlives the pause between two scrapes.
        .thread_keep_alive(Duration::from_secs(90))
        .enable_all()
        .build()?;
    worker::spawn("http", move || runtime.block_on(async { accept(bind(address).await, routes).await }))
        .context("cannot start the thread of the HTTP listener")?;
    Ok(())
}

async fn bind(address: SocketAddr) -> TcpListener {
    let mut has_warned = false;
    loop {
        match TcpListener::bind(address).await {
            Ok(listener) => {
                tracing::info!("console and metrics are at http://{address}/");
                return listener;
            }
            Err(error) if !has_warned => {
                tracing::warn!(%error, "cannot listen at {address}, will retry: free it, or change `http` in [node]");
                has_warned = true;
            }
            Err(_) => {}
        }
        sleep(BIND_PAUSE).await;
    }
}

async fn accept(listener: TcpListener, routes: Router) {
    let mut connections: VecDeque<JoinHandle<()>> = VecDeque::new();
    loop {
        match listener.accept().await {
            Ok((client, _)) => {
                connections.retain(|connection| !connection.is_finished());
                connections.push_back(tokio::spawn(serve(client, routes.clone())));
            }
            Err(error) => tracing::debug!(%error, "cannot accept an HTTP connection"),
        }
        // If new clients were rejected instead, a few idle ones could lock Prometheus out.
        if connections.len() > CONNECTIONS_MAX
            && let Some(oldest) = connections.pop_front()
        {
            oldest.abort();
        }
        sleep(ACCEPT_PAUSE).await;
    }
}

async fn serve(client: TcpStream, routes: Router) {
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_buf_size(HEADER_BYTES_MAX)
        .keep_alive(false)
        .serve_connection(TokioIo::new(client), TowerToHyperService::new(routes));
    if !matches!(timeout(CONNECTION_TIMEOUT, connection).await, Ok(Ok(()))) {
        tracing::debug!("HTTP client timed out or disconnected");
    }
}
