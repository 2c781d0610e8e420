//! The replicated directory.
//!
//! ```text
//! application ─► FUSE ─► plain files here ─► stream ═══► plain files of each standby
//! ```
//!
//! One lock orders all changes, so a standby always has a state that the active instance once had. `fsync` waits for the
//! disks outside of that lock.

pub(crate) mod disk_check;
pub(crate) mod fuse;
pub(crate) mod identity;
pub(crate) mod resync;
mod storage;
#[cfg(test)]
mod tests;
mod tree;

use std::collections::HashMap;
use std::ffi::OsString;
use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use rustix::fs::OFlags;
use rustix::io::Errno;
use storage::Storage;
use tokio::runtime::Handle;
use tree::{Place, Tree};

use crate::stream::operation::{Attributes, Entry, EntryKind, FileChange, Operation};
use crate::stream::source::{NoLease, Source};
use crate::stream::{Epoch, Writer};

impl From<NoLease> for io::Error {
    fn from(NoLease: NoLease) -> Self {
        Errno::ROFS.into()
    }
}

/// The files of this host. All methods block.
pub(crate) struct Files {
    storage: Storage,
    writer: Arc<Writer>,
    runtime: Handle,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The epoch to which the inode numbers and handles belong.
    epoch: Epoch,
    tree: Tree,
    /// The inode number and the file of each handle.
    handles: HashMap<u64, (u64, Arc<File>)>,
    last_handle: u64,
}

impl State {
    fn path(&self, number: u64) -> io::Result<OsString> {
        self.tree.path(number).ok_or_else(|| Errno::STALE.into())
    }

    fn child(&self, (parent, name): &Place) -> io::Result<OsString> {
        Ok(Path::new(&self.path(*parent)?).join(name).into())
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
    pub(crate) fn open(path: &Path, writer: Arc<Writer>, runtime: Handle) -> io::Result<Self> {
        Ok(Self { storage: Storage::open(path)?, writer, runtime, state: Mutex::default() })
    }

    pub(crate) fn is_empty(&self) -> io::Result<bool> {
        Ok(self.storage.children("".as_ref())?.is_empty())
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        let (mut state, epoch) = (self.state.lock(), self.writer.epoch());
        if state.epoch != epoch {
            state.epoch = epoch;
            state.tree.clear();
            state.handles.clear();
        }
        state
    }

    /// Locks for a change of the application.
    fn lock_active(&self) -> io::Result<(MutexGuard<'_, State>, Arc<Source>)> {
        let source = self.writer.source()?;
        self.runtime.block_on(source.room())?;
        let state = self.lock();
        source.check_lease()?;
        Ok((state, source))
    }

    /// Makes a change here, and returns its number in the stream.
    fn change(&self, source: &Source, change: FileChange) -> io::Result<u64> {
        self.storage.apply(&change)?;
        Ok(source.send(&Operation::File(change)))
    }

    /// Returns whether the kernel may cache what it reads. On a standby, files change without its knowledge.
    fn may_cache(&self, state: &State) -> bool {
        self.writer.source().is_ok() && self.writer.epoch() == state.epoch
    }

    fn describe(&self, state: &State, number: u64) -> io::Result<Inode> {
        let metadata = match state.tree.path(number) {
            Some(path) => self.storage.metadata(&path)?,
            None => state.removed(number)?.metadata()?,
        };
        Ok(Inode { number, metadata, may_cache: self.may_cache(state) })
    }

    fn look_up(&self, place: Place) -> io::Result<Inode> {
        let mut state = self.lock();
        let metadata = self.storage.metadata(&state.child(&place)?)?;
        Ok(Inode { number: state.tree.number(place), metadata, may_cache: self.may_cache(&state) })
    }

    fn inode(&self, number: u64) -> io::Result<Inode> {
        self.describe(&self.lock(), number)
    }

    fn create(&self, place: Place, kind: EntryKind, attributes: Attributes) -> io::Result<Inode> {
        let (mut state, source) = self.lock_active()?;
        self.change(&source, FileChange::Create(Entry { path: state.child(&place)?, kind, attributes }))?;
        let number = state.tree.number(place);
        self.describe(&state, number)
    }

    fn set(&self, number: u64, attributes: Attributes) -> io::Result<Inode> {
        let (state, source) = self.lock_active()?;
        match (state.tree.path(number), attributes.size) {
            (Some(path), _) => self.change(&source, FileChange::Set { path, attributes }).map(drop)?,
            (None, Some(size)) => state.removed(number)?.set_len(size)?,
            (None, None) => {}
        }
        self.describe(&state, number)
    }

    /// Like a rename, it waits for the standbys. Programs such as SQLite commit by either, and may not sync it.
    fn remove(&self, place: &Place) -> io::Result<()> {
        let (mut state, source) = self.lock_active()?;
        let sent = self.change(&source, FileChange::Remove { path: state.child(place)? })?;
        state.tree.remove(place);
        drop(state);
        Ok(self.runtime.block_on(source.replicated(sent))?)
    }

    fn rename(&self, from: &Place, to: Place) -> io::Result<()> {
        let (mut state, source) = self.lock_active()?;
        let sent = self.change(&source, FileChange::Rename { from: state.child(from)?, to: state.child(&to)? })?;
        state.tree.rename(from, to);
        drop(state);
        Ok(self.runtime.block_on(source.replicated(sent))?)
    }

    /// Returns a handle, and whether the kernel may cache the content.
    fn open_file(&self, number: u64, is_for_writing: bool) -> io::Result<(u64, bool)> {
        let mut state = self.lock();
        let may_cache = self.may_cache(&state);
        if is_for_writing && !may_cache {
            return Err(NoLease.into());
        }
        // The kernel reads through a handle for writing to fill a page, and writes a mapped page through any handle.
        let file = self.storage.file(&state.path(number)?, if may_cache { OFlags::RDWR } else { OFlags::RDONLY })?;
        state.last_handle += 1;
        let handle = state.last_handle;
        state.handles.insert(handle, (number, Arc::new(file)));
        Ok((handle, may_cache))
    }

    fn close(&self, handle: u64) {
        self.lock().handles.remove(&handle);
    }

    fn read(&self, handle: u64, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        let file = self.lock().file(handle)?;
        storage::read(&file, offset, length)
    }

    /// Returns how many bytes were written. A full disk may take only the first ones.
    fn write(&self, number: u64, handle: u64, offset: u64, data: &[u8]) -> io::Result<usize> {
        let (state, source) = self.lock_active()?;
        let written = state.file(handle)?.write_at(data, offset)?;
        if let Some(path) = state.tree.path(number) {
            source.send(&Operation::File(FileChange::Write { path, offset, data: data[..written].to_vec() }));
        }
        Ok(written)
    }

    /// Waits until this disk and those of the standbys have a file or directory.
    fn sync(&self, number: u64, handle: Option<u64>, is_data_only: bool) -> io::Result<()> {
        let (state, source) = self.lock_active()?;
        let file = match handle {
            Some(handle) => state.file(handle)?,
            None => Arc::new(self.storage.file(&state.path(number)?, OFlags::RDONLY)?),
        };
        let path = state.tree.path(number);
        let sent = path.map(|path| source.send(&Operation::File(FileChange::Sync { path, is_data_only })));
        drop(state);
        storage::sync(&file, is_data_only)?;
        sent.map_or(Ok(()), |sent| Ok(self.runtime.block_on(source.replicated(sent))?))
    }

    fn link_target(&self, number: u64) -> io::Result<OsString> {
        let state = self.lock();
        self.storage.link_target(&state.path(number)?)
    }

    /// Returns number, type and name of each entry of a directory.
    fn children(&self, number: u64) -> io::Result<Vec<(u64, std::fs::FileType, OsString)>> {
        let mut state = self.lock();
        let children = self.storage.children(&state.path(number)?)?;
        Ok(children.into_iter().map(|(name, kind)| (state.tree.number((number, name.clone())), kind, name)).collect())
    }
}

/// A file, as the kernel gets it.
struct Inode {
    number: u64,
    metadata: Metadata,
    may_cache: bool,
}
