//! Mounts the replicated directory, and notices when the mount is lost.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use fuser::{Config, MountOption, Session, SessionACL};
use redirector_base::worker;
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use rustix::mount::{UnmountFlags, unmount};

use super::Files;
use super::fuse::Directory;

const NAME: &str = "redirector";

/// Requests that are served at the same time. One that waits for a sync or for a standby occupies no thread.
const THREADS: usize = 8;

/// The mounted directory. Dropping it unmounts it.
pub(crate) struct Mount {
    path: PathBuf,
    hides_files: bool,
    device: (u32, u32),
    /// Can be upgraded as long as the FUSE thread runs.
    session: Weak<()>,
}

impl Mount {
    /// Removes a mount that a killed supervisor has left at a path.
    pub(crate) fn remove_stale(path: &Path) {
        if matches!(rustix::fs::statvfs(path), Err(rustix::io::Errno::NOTCONN)) {
            detach(path);
        }
    }

    pub(crate) fn new(path: &Path, files: Arc<Files>) -> io::Result<Self> {
        let hides_files = path.read_dir()?.next().is_some();
        let mut config = Config::default();
        let names = [MountOption::FSName(NAME.to_owned()), MountOption::Subtype(NAME.to_owned())];
        config.mount_options = [&names[..], &[MountOption::DefaultPermissions, MountOption::NoAtime]].concat();
        config.acl = SessionACL::All;
        config.n_threads = Some(THREADS);
        let session = Session::new(Directory::new(files), path, &config)?;
        let is_running = Arc::new(());
        let running = Arc::downgrade(&is_running);
        worker::spawn("fuse", move || {
            let _is_running = is_running;
            if let Err(error) = session.run() {
                tracing::error!(%error, "the replicated directory has failed");
            }
        })?;
        Ok(Self { path: path.to_owned(), hides_files, device: device_at(path)?, session: running })
    }

    /// Returns the mount point if it no longer leads to the replicated directory. It never blocks.
    pub(crate) fn lost(&self) -> Option<&Path> {
        (self.session.strong_count() == 0 || !self.is_on_top()).then_some(&self.path)
    }

    fn is_on_top(&self) -> bool {
        device_at(&self.path).is_ok_and(|device| device == self.device)
    }

    /// Returns the mount point, if it was not empty.
    pub(crate) fn hidden_files(&self) -> Option<&Path> {
        self.hides_files.then_some(&self.path)
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        if self.is_on_top() {
            detach(&self.path);
        }
    }
}

fn detach(path: &Path) {
    // Other processes may still have files open.
    if let Err(error) = unmount(path, UnmountFlags::DETACH) {
        tracing::warn!(directory = %path.display(), %error, "cannot unmount");
    }
}

/// Returns the device of a path, without a request to its file system.
fn device_at(path: &Path) -> io::Result<(u32, u32)> {
    let status = statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::empty())?;
    Ok((status.stx_dev_major, status.stx_dev_minor))
}
