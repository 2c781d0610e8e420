//! Serves the replicated directory to the kernel.
//!
//! The kernel checks permissions and keeps locks itself. It has no write-back cache, so each `write` arrives here before it
//! returns. Mapped pages arrive at `msync` or `munmap`.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use fuser::{
    BsdFileFlags, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo, LockOwner,
    OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry,
    ReplyOpen, ReplyStatfs, ReplyWrite, Request, TimeOrNow, WriteFlags,
};
use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags};

use super::Files;
use super::calls::{Inode, now, unix_time};
use super::store::Room;
use crate::files::entry::{Attributes, EntryKind, Timestamp};

/// How long the kernel may cache names and attributes on the active instance.
const CACHE_TIME: Duration = Duration::from_secs(1);

type Listing = Vec<(u64, EntryKind, OsString)>;

/// The FUSE file system.
pub(super) struct Directory {
    files: Arc<Files>,
    /// The entries of each open directory, as of its first read. Offsets must not shift while it is read.
    listings: Mutex<HashMap<u64, Arc<Listing>>>,
    last_listing: AtomicU64,
}

impl Inode {
    fn cache_time(&self) -> Duration {
        if self.may_cache { CACHE_TIME } else { Duration::ZERO }
    }

    fn attributes(&self) -> FileAttr {
        let Self { number, metadata, .. } = self;
        let mtime = metadata.modified().unwrap_or(UNIX_EPOCH);
        FileAttr {
            ino: INodeNo(*number),
            size: metadata.len(),
            blocks: metadata.blocks(),
            atime: mtime,
            mtime,
            ctime: UNIX_EPOCH + Duration::new(metadata.ctime().max(0) as u64, metadata.ctime_nsec() as u32),
            crtime: mtime,
            kind: FileType::from_std(metadata.file_type()).unwrap_or(FileType::RegularFile),
            perm: (metadata.mode() & 0o7777) as u16,
            // Hide hard links that a backup has made to the backing file.
            nlink: if metadata.is_dir() { metadata.nlink() as u32 } else { metadata.nlink().min(1) as u32 },
            uid: metadata.uid(),
            gid: metadata.gid(),
            rdev: 0,
            blksize: metadata.blksize() as u32,
            flags: 0,
        }
    }
}

fn reply_entry(reply: ReplyEntry, result: io::Result<Inode>) {
    match result {
        Ok(inode) => reply.entry(&inode.cache_time(), &inode.attributes(), Generation(0)),
        Err(error) => reply.error(error.into()),
    }
}

fn reply_attributes(reply: ReplyAttr, result: io::Result<Inode>) {
    match result {
        Ok(inode) => reply.attr(&inode.cache_time(), &inode.attributes()),
        Err(error) => reply.error(error.into()),
    }
}

fn reply_data(reply: ReplyData, result: io::Result<Vec<u8>>) {
    match result {
        Ok(data) => reply.data(&data),
        Err(error) => reply.error(error.into()),
    }
}

fn reply_empty(reply: ReplyEmpty, result: io::Result<()>) {
    match result {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(error.into()),
    }
}

fn caching(may_cache: bool) -> FopenFlags {
    if may_cache { FopenFlags::FOPEN_KEEP_CACHE } else { FopenFlags::FOPEN_DIRECT_IO }
}

fn timestamp(time: TimeOrNow) -> Timestamp {
    match time {
        TimeOrNow::SpecificTime(time) => unix_time(time),
        TimeOrNow::Now => now(),
    }
}

impl Directory {
    pub(super) fn new(files: Arc<Files>) -> Self {
        Self { files, listings: Mutex::default(), last_listing: AtomicU64::new(0) }
    }

    /// Creates an entry. It inherits the group of a directory with the setgid bit.
    fn make(
        &self,
        parent: INodeNo,
        name: &OsStr,
        kind: EntryKind,
        mode: Option<u32>,
        owner: Owner,
    ) -> io::Result<Inode> {
        let directory = self.files.inode(parent.0)?.metadata;
        let setgid = directory.mode() & Mode::SGID.bits();
        let mode = mode.map(|mode| mode & 0o7777 | if kind == EntryKind::Directory { setgid } else { 0 });
        let user = Some(owner.uid);
        let group = Some(if setgid == 0 { owner.gid } else { directory.gid() });
        self.files.create((parent.0, name.to_owned()), kind, Attributes { mode, user, group, ..Attributes::default() })
    }

    fn listing(&self, number: u64, handle: u64, offset: u64) -> io::Result<Arc<Listing>> {
        // Offsets refer to one snapshot. In a fresh listing, a reader could skip or repeat names.
        if let Some(listing) = self.listings.lock().get(&handle).filter(|_| offset > 0) {
            return Ok(listing.clone());
        }
        let dots = [".", ".."].map(|name| (number, EntryKind::Directory, name.into()));
        let listing = Arc::new(dots.into_iter().chain(self.files.children(number)?).collect());
        self.listings.lock().insert(handle, Arc::clone(&listing));
        Ok(listing)
    }
}

impl Filesystem for Directory {
    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        reply_entry(reply, self.files.look_up((parent.0, name.to_owned())));
    }

    fn getattr(&self, _: &Request, inode: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        reply_attributes(reply, self.files.inode(inode.0));
    }

    fn setattr(
        &self,
        _: &Request,
        inode: INodeNo,
        mode: Option<u32>,
        user: Option<u32>,
        group: Option<u32>,
        size: Option<u64>,
        _accessed: Option<TimeOrNow>,
        modified: Option<TimeOrNow>,
        _changed: Option<SystemTime>,
        _: Option<FileHandle>,
        _created: Option<SystemTime>,
        _: Option<SystemTime>,
        _: Option<SystemTime>,
        _: Option<BsdFileFlags>,
        _kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        let mode = mode.map(|mode| mode & 0o7777);
        let modified = modified.map(timestamp);
        reply_attributes(reply, self.files.set(inode.0, Attributes { size, mode, user, group, modified }));
    }

    fn readlink(&self, _: &Request, inode: INodeNo, reply: ReplyData) {
        reply_data(reply, self.files.link_target(inode.0).map(|target| target.as_bytes().to_vec()));
    }

    fn mknod(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        _: u32,
        _: u32,
        owner: Owner,
        reply: ReplyEntry,
    ) {
        match rustix::fs::FileType::from_raw_mode(mode) {
            rustix::fs::FileType::RegularFile => {
                reply_entry(reply, self.make(parent, name, EntryKind::File, Some(mode), owner))
            }
            _ => reply.error(Errno::EOPNOTSUPP),
        }
    }

    fn mkdir(&self, _: &Request, parent: INodeNo, name: &OsStr, mode: u32, _: u32, owner: Owner, reply: ReplyEntry) {
        reply_entry(reply, self.make(parent, name, EntryKind::Directory, Some(mode), owner));
    }

    fn symlink(&self, _: &Request, parent: INodeNo, name: &OsStr, target: &Path, owner: Owner, reply: ReplyEntry) {
        reply_entry(reply, self.make(parent, name, EntryKind::Symlink(target.into()), None, owner));
    }

    fn link(&self, _: &Request, _: INodeNo, _: INodeNo, _: &OsStr, reply: ReplyEntry) {
        reply.error(Errno::EOPNOTSUPP);
    }

    fn unlink(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.files.finish(self.files.remove(&(parent.0, name.to_owned())), |result| reply_empty(reply, result));
    }

    fn rmdir(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.files.finish(self.files.remove(&(parent.0, name.to_owned())), |result| reply_empty(reply, result));
    }

    fn rename(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        new_parent: INodeNo,
        new_name: &OsStr,
        flags: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        // Only `RENAME_NOREPLACE` is supported, and the kernel has already checked it.
        if !flags.difference(RenameFlags::RENAME_NOREPLACE).is_empty() {
            return reply.error(Errno::EINVAL);
        }
        let renamed = self.files.rename(&(parent.0, name.to_owned()), (new_parent.0, new_name.to_owned()));
        self.files.finish(renamed, |result| reply_empty(reply, result));
    }

    fn create(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        _umask: u32,
        _flags: i32,
        _kill_suid_gid: bool,
        owner: Owner,
        reply: ReplyCreate,
    ) {
        let made = self.make(parent, name, EntryKind::File, Some(mode), owner);
        match made.and_then(|inode| Ok((self.files.open_file(inode.number, true)?, inode))) {
            Ok(((handle, may_cache), inode)) => {
                reply.created(
                    &inode.cache_time(),
                    &inode.attributes(),
                    Generation(0),
                    FileHandle(handle),
                    caching(may_cache),
                );
            }
            Err(error) => reply.error(error.into()),
        }
    }

    fn open(&self, _: &Request, inode: INodeNo, flags: OpenFlags, _kill_suid_gid: bool, reply: ReplyOpen) {
        match self.files.open_file(inode.0, flags.0 as u32 & OFlags::RWMODE.bits() != OFlags::RDONLY.bits()) {
            Ok((handle, may_cache)) => reply.opened(FileHandle(handle), caching(may_cache)),
            Err(error) => reply.error(error.into()),
        }
    }

    fn read(
        &self,
        _: &Request,
        inode: INodeNo,
        handle: FileHandle,
        offset: u64,
        length: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        reply_data(reply, self.files.read(inode.0, handle.0, offset, length.into()));
    }

    fn write(
        &self,
        _: &Request,
        inode: INodeNo,
        handle: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        self.files.finish(self.files.write(inode.0, handle.0, offset, data), |result| match result {
            Ok(written) => reply.written(written as u32),
            Err(error) => reply.error(error.into()),
        });
    }

    fn release(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        self.files.close(handle.0);
        reply.ok();
    }

    fn fsync(&self, _: &Request, inode: INodeNo, handle: FileHandle, is_data_only: bool, reply: ReplyEmpty) {
        self.files.finish(self.files.sync(inode.0, Some(handle.0), is_data_only), |result| reply_empty(reply, result));
    }

    fn fsyncdir(&self, _: &Request, inode: INodeNo, _: FileHandle, is_data_only: bool, reply: ReplyEmpty) {
        self.files.finish(self.files.sync(inode.0, None, is_data_only), |result| reply_empty(reply, result));
    }

    fn opendir(&self, _: &Request, _: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        reply.opened(FileHandle(self.last_listing.fetch_add(1, Ordering::Relaxed)), FopenFlags::empty());
    }

    fn readdir(&self, _: &Request, inode: INodeNo, handle: FileHandle, offset: u64, mut reply: ReplyDirectory) {
        let listing = match self.listing(inode.0, handle.0, offset) {
            Ok(listing) => listing,
            Err(error) => return reply.error(error.into()),
        };
        for (index, (number, kind, name)) in listing.iter().enumerate().skip(offset as usize) {
            let kind = match kind {
                EntryKind::File => FileType::RegularFile,
                EntryKind::Directory => FileType::Directory,
                EntryKind::Symlink(_) => FileType::Symlink,
            };
            let is_full = reply.add(INodeNo(*number), index as u64 + 1, kind, name);
            if is_full {
                break;
            }
        }
        reply.ok();
    }

    fn releasedir(&self, _: &Request, _: INodeNo, handle: FileHandle, _: OpenFlags, reply: ReplyEmpty) {
        self.listings.lock().remove(&handle.0);
        reply.ok();
    }

    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        match self.files.space() {
            Ok(fs) => {
                let [block, name, fragment] = [fs.f_bsize, fs.f_namemax, fs.f_frsize].map(|size| size as u32);
                let room = Room::of(&fs);
                let inodes = room.inodes.min(fs.f_ffree);
                let available = room.bytes / fs.f_frsize.max(1);
                reply.statfs(fs.f_blocks, fs.f_bfree, available, fs.f_files, inodes, block, name, fragment);
            }
            Err(error) => reply.error(error.into()),
        }
    }
}
