//! The file system operations behind the FUSE mount, by inode number and file handle.

use std::ffi::OsString;
use std::fs::Metadata;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use parking_lot::MutexGuard;
use rustix::fs::{OFlags, StatVfs};
use rustix::io::Errno;

use super::inodes::Dentry;
use super::store::plain;
use super::{Files, State};
use crate::files::entry::{Attributes, Entry, EntryKind, Timestamp};
use crate::stream::operation::{FileChange, Operation};
use crate::stream::source::{NoLease, Source};

/// An operation that has made its local change, and still waits for the disk or the standbys.
pub(super) type Pending<T> = BoxFuture<'static, io::Result<T>>;

/// A file, as the kernel gets it.
pub(super) struct Inode {
    pub(super) number: u64,
    pub(super) metadata: Metadata,
    pub(super) may_cache: bool,
}

pub(super) fn unix_time(time: SystemTime) -> Timestamp {
    match time.duration_since(UNIX_EPOCH) {
        Ok(after) => (after.as_secs() as i64, after.subsec_nanos().into()),
        // Most file systems store nothing before 1901.
        Err(before) => (-(before.duration().as_secs().min(1 << 31) as i64), 0),
    }
}

/// Returns the mtime for a change. Standbys store this time too, not their own, so that the manifests stay equal.
pub(super) fn now() -> Timestamp {
    unix_time(SystemTime::now())
}

/// Applies a change locally and queues it for the standbys. Returns its sequence number.
fn change(state: &mut State, source: &Source, change: FileChange) -> io::Result<u64> {
    state.store.apply(&change)?;
    Ok(source.send(&Operation::File(change)))
}

fn replicated(source: Arc<Source>, number: u64) -> Pending<()> {
    async move { Ok(source.replicated(number).await?) }.boxed()
}

impl Files {
    /// Calls `reply` once the operation completes, without blocking: blocked calls would exhaust the FUSE threads.
    pub(super) fn finish<T: 'static>(
        &self,
        call: io::Result<Pending<T>>,
        reply: impl FnOnce(io::Result<T>) + Send + 'static,
    ) {
        let mut pending = match call {
            Ok(pending) => pending,
            Err(error) => return reply(Err(error)),
        };
        match pending.as_mut().now_or_never() {
            Some(result) => reply(result),
            None => drop(self.runtime.spawn(async move { reply(pending.await) })),
        }
    }

    /// Waits until the standbys' queues have room, then locks the state for a change.
    fn lock_for_change(&self) -> io::Result<(MutexGuard<'_, State>, Arc<Source>)> {
        self.runtime.block_on(self.writer.source()?.wait_for_capacity())?;
        self.lock_active()
    }

    /// Returns whether the kernel may cache what it reads. On a standby, files change without its knowledge.
    fn may_cache(&self, state: &State) -> bool {
        self.writer.source().is_ok() && self.writer.epoch() == state.epoch
    }

    fn describe(&self, state: &mut State, number: u64) -> io::Result<Inode> {
        let metadata = match state.inodes.path(number) {
            Some(path) => state.store.metadata(&path)?,
            None => state.removed(number)?.metadata()?,
        };
        Ok(Inode { number, metadata, may_cache: self.may_cache(state) })
    }

    pub(super) fn look_up(&self, dentry: Dentry) -> io::Result<Inode> {
        let mut state = self.lock();
        let path = state.child(&dentry)?;
        let metadata = state.store.metadata(&path)?;
        Ok(Inode { number: state.inodes.number(dentry), metadata, may_cache: self.may_cache(&state) })
    }

    pub(super) fn inode(&self, number: u64) -> io::Result<Inode> {
        self.describe(&mut self.lock(), number)
    }

    pub(super) fn create(&self, dentry: Dentry, kind: EntryKind, attributes: Attributes) -> io::Result<Inode> {
        let (mut state, source) = self.lock_for_change()?;
        let attributes = Attributes { modified: Some(now()), ..attributes };
        let entry = Entry { path: state.child(&dentry)?.into(), kind, attributes };
        change(&mut state, &source, FileChange::Create(entry))?;
        let number = state.inodes.number(dentry);
        self.describe(&mut state, number)
    }

    pub(super) fn set(&self, number: u64, mut attributes: Attributes) -> io::Result<Inode> {
        if attributes.size.is_some() {
            attributes.modified.get_or_insert_with(now);
        }
        self.with_repair(|| {
            let (mut state, source) = self.lock_for_change()?;
            match state.inodes.path(number) {
                Some(path) => drop(change(&mut state, &source, FileChange::Set { path: path.into(), attributes })?),
                None => plain::set_unlinked(state.removed(number)?, &attributes)?,
            }
            self.describe(&mut state, number)
        })
    }

    /// Removes an entry. Like a rename, this waits for the standbys: programs such as SQLite commit a transaction this
    /// way, without an `fsync`.
    pub(super) fn remove(&self, dentry: &Dentry) -> io::Result<Pending<()>> {
        let (mut state, source) = self.lock_for_change()?;
        let path = state.child(dentry)?.into();
        let sequence = change(&mut state, &source, FileChange::Remove { path })?;
        state.inodes.remove(dentry);
        Ok(replicated(source, sequence))
    }

    pub(super) fn rename(&self, from: &Dentry, to: Dentry) -> io::Result<Pending<()>> {
        let (mut state, source) = self.lock_for_change()?;
        let rename = FileChange::Rename { from: state.child(from)?.into(), to: state.child(&to)?.into() };
        let sequence = change(&mut state, &source, rename)?;
        state.inodes.rename(from, to);
        Ok(replicated(source, sequence))
    }

    /// Returns a handle, and whether the kernel may cache the content.
    pub(super) fn open_file(&self, number: u64, is_for_writing: bool) -> io::Result<(u64, bool)> {
        let mut state = self.lock();
        let may_cache = self.may_cache(&state);
        if is_for_writing && !may_cache {
            return Err(NoLease.into());
        }
        // Open read-write: the kernel fills pages through write-only handles, and writes mapped pages through any.
        let path = state.path(number)?;
        let file = match state.store.open(&path, if may_cache { OFlags::RDWR } else { OFlags::RDONLY }) {
            // An immutable plain file can still be read.
            Err(_) if !is_for_writing => state.store.open(&path, OFlags::RDONLY)?,
            result => result?,
        };
        state.last_handle += 1;
        let handle = state.last_handle;
        state.handles.insert(handle, (number, Arc::new(file)));
        Ok((handle, may_cache))
    }

    pub(super) fn close(&self, handle: u64) {
        self.lock().handles.remove(&handle);
    }

    pub(super) fn read(&self, number: u64, handle: u64, offset: u64, length: u64) -> io::Result<Vec<u8>> {
        let mut state = self.lock();
        let file = state.file(handle)?;
        let Some(path) = state.inodes.path(number) else { return plain::read(&file, offset, length as usize) };
        let read = state.store.prepare_read(&path, offset, length)?;
        drop(state);

        // A checksum mismatch may come from a concurrent write. Only a read under the lock proves damage.
        read.run().or_else(|_| {
            self.with_repair(|| {
                let mut state = self.lock();
                match state.inodes.path(number) {
                    Some(path) => state.store.read(&path, offset, length),
                    None => plain::read(&*state.file(handle)?, offset, length as usize),
                }
            })
        })
    }

    /// Writes, and yields the number of bytes written. On a full disk, the write may be short.
    pub(super) fn write(&self, number: u64, handle: u64, offset: u64, data: &[u8]) -> io::Result<Pending<usize>> {
        let (written, source) = self.with_repair(|| {
            let (mut state, source) = self.lock_active()?;
            let file = state.file(handle)?;
            let modified = now();
            let Some(path) = state.inodes.path(number) else {
                state.store.room()?.check(data.len() as u64, 0)?;
                return Ok((file.write_at(data, offset)?, source));
            };
            let written = state.store.write(&path, offset, data, modified)?;
            let write = FileChange::Write { path: path.into(), offset, data: data[..written].to_vec(), modified };
            source.send(&Operation::File(write));
            Ok((written, source))
        })?;
        Ok(async move { Ok(source.wait_for_capacity().await.map(|()| written)?) }.boxed())
    }

    pub(super) fn link_target(&self, number: u64) -> io::Result<OsString> {
        let state = self.lock();
        match state.store.manifest().get(&state.path(number)?)?.kind() {
            EntryKind::Symlink(target) => Ok(target.clone()),
            EntryKind::File | EntryKind::Directory => Err(Errno::INVAL.into()),
        }
    }

    /// Returns number, kind and name of each entry of a directory. It also lists those whose plain files are lost.
    pub(super) fn children(&self, number: u64) -> io::Result<Vec<(u64, EntryKind, OsString)>> {
        let state = &mut *self.lock();
        let mut children = Vec::new();
        for (path, item) in state.store.manifest().children(&state.path(number)?) {
            let name = path.file_name().unwrap_or_default().to_owned();
            children.push((state.inodes.number((number, name.clone())), item.kind().clone(), name));
        }
        Ok(children)
    }

    pub(super) fn space(&self) -> io::Result<StatVfs> {
        self.lock().store.space()
    }
}
