//! What a supervisor sets up on its host: locks, the socket, the mount, and the thread that moves the application's data.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use parking_lot::Mutex;
use redirector_base::process::User;
use redirector_policy::lease::{CopyId, FileState};
use redirector_transport::quic::SupervisorCredentials;
use redirector_types::node::NodeId;
use tokio::net::UnixListener;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::Notify;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::storage::{copy_mode_and_owner, lock};
use crate::application::Program;
use crate::checkpoints::{self, Checkpoints, TIMED_INTERVAL};
use crate::error::Error;
use crate::files::Files;
use crate::files::disk_check::DiskCheck;
use crate::files::mount::Mount;
use crate::files::store::files_in;
use crate::replication::Replica;
use crate::stream::Writer;

/// Time between two checks of all sections against their checksums.
const SCRUB_INTERVAL: Duration = Duration::from_secs(5);

/// How long an ending supervisor waits for its disk.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Configuration of a supervisor.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Name of the standby group.
    pub group: String,
    /// Id of the node on which the supervisor runs.
    pub node: NodeId,
    /// The agents to ask first. They name the voters. This node's own agent is always asked.
    pub agents: BTreeMap<NodeId, SocketAddr>,
    /// How to run the application and its hooks.
    pub program: Program,
    /// The shell command that stops hosts which have lost the lease.
    pub fence: Option<String>,
    /// Whether the application may commit checkpoints.
    pub has_checkpoints: bool,
    /// Where the replicated directory is mounted.
    pub directory: Option<PathBuf>,
    /// The directory for the plain files, and for the check of the disk.
    pub storage: PathBuf,
    /// Path of the application's socket.
    pub socket: PathBuf,
}

pub(super) struct HostResources {
    pub(super) replica: Arc<Replica>,
    pub(super) disk: DiskCheck,
    /// The name of a damaged section, by the last check.
    pub(super) damage: Arc<Mutex<Option<String>>>,
    /// The runtime of the replication and the socket.
    pub(super) data: Handle,
    mount: Option<Mount>,
    _runtime: DetachedRuntime,
}

/// A runtime that is dropped without waiting. One of its threads may wait for a dead disk.
struct DetachedRuntime(Option<Runtime>);

impl Drop for DetachedRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

impl HostResources {
    pub(super) fn set_up(settings: &Settings, credentials: Arc<SupervisorCredentials>) -> Result<Self, Error> {
        let Settings { storage, has_checkpoints, .. } = settings;
        let disk = DiskCheck::start(storage, lock(storage)?).map_err(Error::system("start a thread"))?;
        let runtime = Builder::new_multi_thread().worker_threads(1).thread_name("replication").enable_all().build();
        let runtime = runtime.map_err(Error::system("start a thread"))?;
        let data = runtime.handle().clone();
        let runtime = DetachedRuntime(Some(runtime));
        let writer = Arc::<Writer>::default();
        let mounted = settings.directory.as_ref().map(|path| mount(settings, path, &writer, &data)).transpose()?;
        let (files, mount) = mounted.unzip();

        // The lowest bit keeps a random id from being `CopyId::NONE`.
        let copy = if *has_checkpoints || files.is_some() { CopyId(random()? | 1) } else { CopyId::NONE };
        let checkpoints = Arc::new(Checkpoints::new(*has_checkpoints, writer.clone()));
        let listener =
            listen(&settings.socket, settings.program.user.as_ref(), &data).map_err(Error::file(&settings.socket))?;
        let damage = Arc::<Mutex<_>>::default();
        data.spawn(checkpoints::server::serve(listener, checkpoints.clone()));
        if *has_checkpoints {
            data.spawn(send_timed(checkpoints.clone()));
            data.spawn(scrub(checkpoints.clone(), damage.clone()));
        }

        let is_eligible = AtomicBool::new(false);
        let problem = Mutex::default();
        let wake_supervisor = Notify::new();
        let replica =
            Arc::new(Replica { copy, writer, checkpoints, files, credentials, is_eligible, problem, wake_supervisor });
        Ok(Self { replica, disk, damage, data, mount, _runtime: runtime })
    }

    /// Fails if the application would write to the bare mount point.
    pub(super) fn check_mount(&self) -> Result<(), Error> {
        let Some(path) = self.mount.as_ref().and_then(Mount::lost) else { return Ok(()) };
        Err(Error::Unmounted(path.to_owned()))
    }

    /// Returns a warning if something was written to the mount point while it was not mounted.
    pub(super) fn hidden_files(&self) -> Option<String> {
        let path = self.mount.as_ref()?.hidden_files()?.display();
        Some(format!("the mount hides other files in {path}: stop this supervisor, and move them to a new directory"))
    }

    /// Stores the checksums of all data, so that the next supervisor can verify all of it.
    pub(super) async fn settle_files(&self) {
        let Some(files) = self.replica.files.clone() else { return };
        let settled = async { timeout(SETTLE_TIMEOUT, self.data.spawn_blocking(move || files.settle())).await?? };
        if let Err(error) = settled.await {
            tracing::warn!(%error, "cannot sync the replicated directory: the next start treats this stop as a crash");
        }
    }
}

pub(super) fn random() -> Result<u64, Error> {
    getrandom::u64().map_err(io::Error::from).map_err(Error::system("get random bytes"))
}

/// Mounts the replicated directory.
fn mount(settings: &Settings, path: &Path, writer: &Arc<Writer>, data: &Handle) -> Result<(Arc<Files>, Mount), Error> {
    Mount::remove_stale(path);
    let path = fs::create_dir_all(path).and_then(|()| path.canonicalize()).map_err(Error::file(path))?;
    let storage = settings.storage.canonicalize().map_err(Error::file(&settings.storage))?;
    if path.starts_with(&storage) || storage.starts_with(&path) {
        return Err(Error::Nested { mount: path, storage });
    }
    let plain = files_in(&storage);
    let is_new = !plain.exists();
    fs::create_dir_all(&plain).map_err(Error::file(&plain))?;
    if is_new {
        copy_mode_and_owner(&path, &plain, settings.program.user.as_ref()).map_err(Error::file(&plain))?;
    }
    let files = Files::open(&storage, writer.clone(), data.clone()).map_err(Error::file(&storage))?;
    let mount = Mount::new(&path, files.clone()).map_err(|source| Error::Mount { path: path.clone(), source })?;
    // The error advises moving the hidden files into the storage. That is safe only while the storage is empty.
    if mount.hidden_files().is_some()
        && matches!(files.status().files, FileState { position: None, is_empty: true, .. })
    {
        return Err(Error::NotEmpty { mount: path, files: plain });
    }
    Ok((files, mount))
}

/// Opens the application's socket, for its user only.
fn listen(path: &Path, user: Option<&User>, data: &Handle) -> io::Result<UnixListener> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let _runtime = data.enter();
    let listener = UnixListener::bind(path)?;
    fs::set_permissions(path, Permissions::from_mode(0o600))?;
    chown(path, user.map(|user| user.id), None)?;
    Ok(listener)
}

async fn send_timed(checkpoints: Arc<Checkpoints>) {
    loop {
        sleep(TIMED_INTERVAL).await;
        checkpoints.send_timed();
    }
}

async fn scrub(checkpoints: Arc<Checkpoints>, damage: Arc<Mutex<Option<String>>>) {
    loop {
        sleep(SCRUB_INTERVAL).await;
        let checkpoints = checkpoints.clone();
        let found = spawn_blocking(move || checkpoints.find_damage()).await;
        *damage.lock() = found.unwrap_or_default();
    }
}
