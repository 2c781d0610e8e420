//! The replicated directory: a FUSE mount whose changes go to the local disk and to the standbys.
//!
//! ```text
//! application ─► fuse ─► calls ─► store here ─► stream ═══► store of each standby
//! ```
//!
//! One lock orders all changes, so a standby always has a state that the active instance once had. Nothing waits for a
//! standby or for an `fsync` of the application while it has that lock.

mod calls;
pub(crate) mod disk_check;
pub(crate) mod entry;
mod fuse;
mod inodes;
mod maintenance;
pub(crate) mod mount;
mod repair;
pub(crate) mod resync;
pub(crate) mod store;
mod sync;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use inodes::{Dentry, InodeTable};
use maintenance::Maintenance;
use parking_lot::{Mutex, MutexGuard};
use redirector_base::clock::TimeExt as _;
use redirector_base::worker;
use redirector_policy::lease::Position;
use redirector_types::time::Time;
use rustix::io::Errno;
use store::{Status, Store};
use sync::SyncRequest;
use tokio::runtime::Handle;

use crate::stream::source::{NoLease, Source};
use crate::stream::{Epoch, Writer};

/// After it has failed to store a generation, a host is not eligible for this long.
const FAILURE_HOLD_DOWN: Duration = Duration::from_secs(5);

/// Longest name of an entry, in bytes.
const NAME_MAX: usize = 255;

impl From<NoLease> for io::Error {
    fn from(NoLease: NoLease) -> Self {
        Errno::ROFS.into()
    }
}

/// The files of this host. Methods block, unless they say otherwise.
pub(crate) struct Files {
    writer: Arc<Writer>,
    runtime: Handle,
    state: Mutex<State>,
    syncs: mpsc::Sender<SyncRequest>,
    status: Arc<Mutex<Status>>,
    /// When and why storing a generation last failed.
    failure: Mutex<Option<(Time, String)>>,
    has_set_aside: AtomicBool,
    needs_scan: AtomicBool,
}

struct State {
    store: Store,
    /// The [`Epoch`] for which the fields below are valid. A change of role invalidates inode numbers and handles.
    epoch: Epoch,
    /// Whether the store has recorded this epoch's generation, which is the fencing token of the lease.
    has_begun: bool,
    /// The position of the last completed sync, and how many changes the store had when it began.
    last_sync: Option<(Position, u64)>,
    inodes: InodeTable,
    /// The inode number and the file of each handle.
    handles: HashMap<u64, (u64, Arc<File>)>,
    last_handle: u64,
}

impl State {
    fn path(&self, number: u64) -> io::Result<PathBuf> {
        self.inodes.path(number).ok_or_else(|| Errno::STALE.into())
    }

    fn child(&self, (parent, name): &Dentry) -> io::Result<PathBuf> {
        // FUSE passes longer names on.
        if name.len() > NAME_MAX {
            return Err(Errno::NAMETOOLONG.into());
        }
        Ok(self.path(*parent)?.join(name))
    }

    fn file(&self, handle: u64) -> io::Result<Arc<File>> {
        self.handles.get(&handle).map(|(_, file)| file.clone()).ok_or_else(|| Errno::STALE.into())
    }

    /// Returns a file that was removed, and is still open.
    fn removed(&self, number: u64) -> io::Result<&File> {
        let open = self.handles.values().find(|(of, _)| *of == number);
        open.map(|(_, file)| &**file).ok_or_else(|| Errno::STALE.into())
    }
}

impl Files {
    /// Opens the copy in a storage directory. Its threads end after it is dropped.
    pub(crate) fn open(storage: &Path, writer: Arc<Writer>, runtime: Handle) -> io::Result<Arc<Self>> {
        let store = Store::load(storage)?;
        let (syncs, requests) = mpsc::channel();
        let status = store.status();
        let state = State {
            store,
            epoch: Epoch::default(),
            has_begun: false,
            last_sync: None,
            inodes: InodeTable::default(),
            handles: HashMap::new(),
            last_handle: 0,
        };
        let files = Arc::new(Self {
            writer,
            runtime,
            state: Mutex::new(state),
            syncs,
            status,
            failure: Mutex::default(),
            has_set_aside: AtomicBool::new(false),
            needs_scan: AtomicBool::new(false),
        });

        let weak = Arc::downgrade(&files);
        let maintenance = Maintenance::new(&files, storage);
        worker::spawn("sync", move || sync::serve(&weak, &requests))?;
        worker::spawn("maintenance", move || maintenance.run())?;
        Ok(files)
    }

    /// Returns the state of the copy, without blocking.
    pub(crate) fn status(&self) -> Status {
        self.status.lock().clone()
    }

    /// Returns why this host cannot be promoted at present, without blocking.
    pub(crate) fn failure(&self) -> Option<String> {
        self.failure.lock().clone().filter(|(at, _)| at.elapsed() < FAILURE_HOLD_DOWN).map(|(_, why)| why)
    }

    /// Returns whether files are set aside, without blocking.
    pub(crate) fn has_set_aside(&self) -> bool {
        self.has_set_aside.load(Relaxed)
    }

    /// Stores the generation of a new holder.
    pub(crate) fn begin_generation(&self) {
        // [`Self::failure`] reports the error.
        drop(self.lock_active());
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        let epoch = self.writer.epoch();
        if state.epoch != epoch {
            state.epoch = epoch;
            state.has_begun = false;
            state.inodes.clear();
            state.handles.clear();
        }
        state
    }

    /// Locks the state, if this instance has the lease. The first call stores the new generation, so that no change
    /// reaches the disk before it.
    fn lock_active(&self) -> io::Result<(MutexGuard<'_, State>, Arc<Source>)> {
        let mut state = self.lock();
        let source = self.writer.source()?;
        if self.writer.epoch() != state.epoch {
            return Err(NoLease.into());
        }
        if !state.has_begun {
            if let Err(error) = state.store.begin_generation(source.token, source.origin) {
                *self.failure.lock() = Some((Time::now(), format!("cannot store the history of the files: {error}")));
                return Err(error);
            }
            state.has_begun = true;
        }
        Ok((state, source))
    }
}
