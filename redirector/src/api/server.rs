//! Serves the control socket. It has a thread of its own, so that clients get a response while the agent is busy.

use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use anyhow::{Context as _, Result, bail};
use axum::http::StatusCode;
use axum::{Extension, Router};
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use redirector_agent::Handle;
use redirector_base::worker;
use redirector_config::{Config, NodeConfig};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Semaphore;
use tower_layer::Layer as _;

use super::access::{self, CONTROLLER_DIRECTORY, Caller, GROUP};
use super::routes::{self, ApiState, REQUEST_TIMEOUT};
use super::trace::PeerTrace;
use super::{Problem, path, web};

/// Most clients at a time. Read-only clients have a limit of their own, so that they cannot lock root out.
const CLIENTS_MAX: usize = 64;

/// Pause after a failed `accept`. The process may be out of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Removes the socket files when the agent stops, and ends a trace that it runs for a peer.
pub(crate) struct Socket {
    files: Vec<PathBuf>,
    trace: PeerTrace,
}

impl Drop for Socket {
    fn drop(&mut self) {
        self.trace.stop();
        // If this fails, the next agent replaces the file.
        for path in &self.files {
            let _ = fs::remove_file(path);
        }
    }
}

/// Starts the API and the HTTP listener of an agent or witness, from its runtime. `file` is its configuration file.
pub(crate) fn listen(file: &Path, config: &Config, agent: Handle) -> Result<Socket> {
    let node = &config.node;
    let control = path(node);
    let listener = bind(node, &control)?;
    let mut socket = Socket { files: vec![control.clone()], trace: PeerTrace::default() };
    // Only a warning: a witness without root cannot chown its socket to a group that it is not in.
    if let Some(Err(error)) = access::group().map(|group| access::grant_group_access(group, &node.run_dir, &control)) {
        tracing::warn!(%error, "cannot give the group {GROUP} access to {}", control.display());
    }
    let owner = fs::metadata(&control).context("cannot read the socket's owner")?.uid();
    let inspections = agent.inspections();
    let state = ApiState::new(file, config, agent);
    web::start(node, state.clone())?;

    let runtime = tokio::runtime::Builder::new_current_thread().thread_name("api").enable_all().build()?;
    // Tokio sockets belong to the runtime that is current when they are created: the new one, not the agent's.
    let entered = runtime.enter();
    runtime.spawn(routes::serve_peers(state.clone(), socket.trace.clone(), inspections));
    let for_controller = node.run_dir.join(CONTROLLER_DIRECTORY).join(control.file_name().unwrap_or_default());
    match bind(node, &for_controller) {
        Ok(listener) => {
            socket.files.push(for_controller);
            let server = Server::new(routes::controller_router(state.clone()), owner);
            runtime.spawn(server.accept(UnixListener::from_std(listener)?));
        }
        Err(error) => tracing::warn!("no controller can connect: {error:#}"),
    }
    let listener = UnixListener::from_std(listener)?;
    drop(entered);
    worker::spawn("control", move || runtime.block_on(Server::new(routes::router(state), owner).accept(listener)))
        .context("cannot start the thread of the control socket")?;
    Ok(socket)
}

/// Binds a socket that only the agent's user may use. Replaces a stale socket file, but fails if an agent listens.
fn bind(node: &NodeConfig, path: &Path) -> Result<std::os::unix::net::UnixListener> {
    if let Ok(other) = std::os::unix::net::UnixStream::connect(path) {
        other.set_nonblocking(true)?;
        // The id is 0 if the process runs in another container.
        let pid = UnixStream::from_std(other)?.peer_cred()?.pid().filter(|pid| *pid != 0);
        let process = pid.map(|pid| format!(" (process {pid})")).unwrap_or_default();
        bail!("another agent{process} of node {} runs and listens at {}: stop it first", node.name, path.display());
    }
    let directory = path.parent().unwrap_or(&node.run_dir);
    fs::create_dir_all(directory).with_context(|| format!("cannot create {}", directory.display()))?;
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            return Err(error).with_context(|| format!("cannot replace {}", path.display()));
        }
        _ => {}
    }
    let listener =
        std::os::unix::net::UnixListener::bind(path).with_context(|| format!("cannot listen at {}", path.display()))?;
    listener.set_nonblocking(true)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o600)).context("cannot set the socket's permissions")?;
    Ok(listener)
}

struct Server {
    routes: Router,
    /// Responds with status 429 to a client beyond the limit.
    rejection_routes: Router,
    owner: u32,
    /// Permits for the connections of each kind of client.
    admins: Arc<Semaphore>,
    readers: Arc<Semaphore>,
    rejections: Arc<Semaphore>,
}

impl Server {
    fn new(routes: Router, owner: u32) -> Self {
        let [admins, readers, rejections] = std::array::from_fn(|_| Arc::new(Semaphore::new(CLIENTS_MAX)));
        let rejection_routes = Router::new().fallback(async || {
            Problem::new(StatusCode::TOO_MANY_REQUESTS, format!("the agent has {CLIENTS_MAX} clients already"))
        });
        Self { routes, rejection_routes, owner, admins, readers, rejections }
    }

    async fn accept(self, listener: UnixListener) {
        loop {
            if let Err(error) = listener.accept().await.and_then(|(client, _)| self.serve(client)) {
                tracing::warn!(%error, "cannot serve a client of the control socket");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }

    /// Starts a task that responds to one request.
    fn serve(&self, client: UnixStream) -> io::Result<()> {
        let caller = Caller::of(&client, self.owner)?;
        let permits = if caller.is_admin { &self.admins } else { &self.readers };
        let (routes, permit) = match permits.clone().try_acquire_owned() {
            Ok(permit) => (&self.routes, permit),
            Err(_) => match self.rejections.clone().try_acquire_owned() {
                Ok(permit) => (&self.rejection_routes, permit),
                // A flood of connections must not use up the agent's file descriptors.
                Err(_) => return Ok(()),
            },
        };
        let service = TowerToHyperService::new(Extension(caller).layer(routes.clone()));
        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(REQUEST_TIMEOUT)
            // An idle client would keep its permit.
            .keep_alive(false)
            .serve_connection(TokioIo::new(client), service);
        tokio::spawn(async move {
            if let Err(error) = connection.await {
                tracing::debug!(%error, "the client has disconnected");
            }
            drop(permit);
        });
        Ok(())
    }
}
