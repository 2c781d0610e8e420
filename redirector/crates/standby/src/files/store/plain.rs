//! The plain files below the replicated directory.
//!
//! No path leaves the directory or follows a symbolic link, whatever a peer sends.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::{self as at, AtFlags, Gid, Mode, OFlags, ResolveFlags, Timespec, Timestamps, UTIME_OMIT, Uid};
use rustix::io::Errno;

use crate::files::entry::{Attributes, Entry, EntryKind, Timestamp};

/// The extended attribute of the files that the standby group has created. Its value is the inode number, so it is not
/// valid on a copy of the file. Unlike a record in the journal, it reaches the disk together with the file, and costs
/// no sync.
const OWN_MARK: &str = "user.redirector";

pub(super) struct Plain {
    path: PathBuf,
    root: File,
}

impl Plain {
    /// Opens the directory, and creates it if it is missing.
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        fs::create_dir_all(path)?;
        Ok(Self { path: path.to_owned(), root: File::open(path)? })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn root(&self) -> &File {
        &self.root
    }

    /// Opens a path. The empty one is the directory itself.
    pub(super) fn file(&self, path: &Path, flags: OFlags) -> io::Result<File> {
        let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
        let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
        Ok(at::openat2(&self.root, path, flags | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty(), resolve)?.into())
    }

    /// Returns the directory that has a path, and the name in it.
    fn parent<'a>(&self, path: &'a Path) -> io::Result<(OwnedFd, &'a OsStr)> {
        let (parent, name) = match (path.parent(), path.file_name()) {
            (Some(parent), Some(name)) => (parent, name),
            _ if path.as_os_str().is_empty() => (path, OsStr::new(".")),
            _ => return Err(Errno::INVAL.into()),
        };
        Ok((self.file(parent, OFlags::PATH | OFlags::DIRECTORY)?.into(), name))
    }

    pub(super) fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        self.file(path, OFlags::PATH)?.metadata()
    }

    fn link_target(&self, path: &Path) -> io::Result<OsString> {
        let (parent, name) = self.parent(path)?;
        Ok(OsString::from_vec(at::readlinkat(parent, name, Vec::new())?.into_bytes()))
    }

    pub(super) fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let (old_parent, old) = self.parent(from)?;
        let (new_parent, new) = self.parent(to)?;
        Ok(at::renameat(old_parent, old, new_parent, new)?)
    }

    /// Moves an entry to a path outside of the directory, which must be free.
    pub(super) fn move_out(&self, path: &Path, target: &Path) -> io::Result<()> {
        let (parent, name) = self.parent(path)?;
        Ok(at::renameat_with(parent, name, at::CWD, target, at::RenameFlags::NOREPLACE)?)
    }

    pub(super) fn create(&self, entry: &Entry) -> io::Result<()> {
        let path = Path::new(&entry.path);
        let (parent, name) = self.parent(path)?;
        let private = Mode::RWXU;
        match &entry.kind {
            EntryKind::File => {
                at::mknodat(parent, name, at::FileType::RegularFile, private, 0)?;
                self.mark_as_own(path);
            }
            EntryKind::Directory => at::mkdirat(parent, name, private)?,
            EntryKind::Symlink(target) => at::symlinkat(target, parent, name)?,
        }
        // A change that has failed is not replicated, so nothing of it may stay.
        self.set(path, &entry.attributes).inspect_err(|_| drop(self.remove(path)))
    }

    /// Marks a file as one of the standby group. If the file system cannot, a resync only sets aside more than it must.
    pub(super) fn mark_as_own(&self, path: &Path) {
        if let Ok(file) = self.file(path, OFlags::RDONLY)
            && let Ok(metadata) = file.metadata()
        {
            let _ = at::fsetxattr(&file, OWN_MARK, &metadata.ino().to_le_bytes(), at::XattrFlags::empty());
        }
    }

    /// Returns whether a file has the mark of [`Self::mark_as_own`].
    pub(super) fn is_own(&self, path: &Path) -> io::Result<bool> {
        let file = self.file(path, OFlags::RDONLY)?;
        let mut mark = [0; 8];
        Ok(at::fgetxattr(&file, OWN_MARK, &mut mark).is_ok() && u64::from_le_bytes(mark) == file.metadata()?.ino())
    }

    pub(super) fn remove(&self, path: &Path) -> io::Result<()> {
        let (parent, name) = self.parent(path)?;
        match at::unlinkat(&parent, name, AtFlags::empty()) {
            Err(Errno::ISDIR) => Ok(at::unlinkat(&parent, name, AtFlags::REMOVEDIR)?),
            result => Ok(result?),
        }
    }

    pub(super) fn set(&self, path: &Path, attributes: &Attributes) -> io::Result<()> {
        let &Attributes { size, mode, user, group, modified } = attributes;
        let (parent, name) = self.parent(path)?;
        if let Some(size) = size {
            self.file(path, OFlags::WRONLY)?.set_len(size)?;
        }
        if user.is_some() || group.is_some() {
            let user = user.map(Uid::from_raw_unchecked);
            let group = group.map(Gid::from_raw_unchecked);
            at::chownat(&parent, name, user, group, AtFlags::SYMLINK_NOFOLLOW)?;
        }
        if let Some(mode) = mode {
            at::fchmod(self.file(path, OFlags::RDONLY)?, Mode::from_raw_mode(mode))?;
        }
        if let Some(modified) = modified {
            at::utimensat(&parent, name, &timestamps(modified), AtFlags::SYMLINK_NOFOLLOW)?;
        }
        Ok(())
    }

    /// Returns an entry and everything below it, each after its parent.
    pub(super) fn list(&self, top: &Path) -> io::Result<Vec<Entry>> {
        let mut entries = vec![self.entry(top)?];
        let mut next = 0;
        while let Some(entry) = entries.get(next) {
            if entry.kind == EntryKind::Directory {
                let directory = PathBuf::from(&entry.path);
                for child in fs::read_dir(self.path.join(&directory))? {
                    entries.push(self.entry(&directory.join(child?.file_name()))?);
                }
            }
            next += 1;
        }
        Ok(entries)
    }

    pub(super) fn entry(&self, path: &Path) -> io::Result<Entry> {
        let metadata = self.metadata(path)?;
        let kind = match metadata.file_type() {
            kind if kind.is_dir() => EntryKind::Directory,
            kind if kind.is_symlink() => EntryKind::Symlink(self.link_target(path)?),
            kind if kind.is_file() && metadata.nlink() == 1 => EntryKind::File,
            _ => {
                let path = self.path.join(path);
                let why = format!(
                    "{} is a special file or has hard links: move it elsewhere, or replace it by a copy",
                    path.display()
                );
                return Err(io::Error::new(ErrorKind::Unsupported, why));
            }
        };
        let attributes = Attributes {
            size: metadata.is_file().then_some(metadata.len()),
            mode: (!metadata.is_symlink()).then_some(metadata.mode() & 0o7777),
            user: Some(metadata.uid()),
            group: Some(metadata.gid()),
            modified: Some((metadata.mtime(), metadata.mtime_nsec())),
        };
        Ok(Entry { path: path.into(), kind, attributes })
    }
}

fn timestamps((tv_sec, tv_nsec): Timestamp) -> Timestamps {
    let last_access = Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT };
    Timestamps { last_access, last_modification: Timespec { tv_sec, tv_nsec } }
}

pub(super) fn set_modified(file: &File, modified: Option<Timestamp>) -> io::Result<()> {
    modified.map_or(Ok(()), |modified| Ok(at::futimens(file, &timestamps(modified))?))
}

/// Sets the attributes of an open file that has no path any more.
pub(crate) fn set_unlinked(file: &File, attributes: &Attributes) -> io::Result<()> {
    if let Some(size) = attributes.size {
        file.set_len(size)?;
    }
    if attributes.user.is_some() || attributes.group.is_some() {
        std::os::unix::fs::fchown(file, attributes.user, attributes.group)?;
    }
    if let Some(mode) = attributes.mode {
        at::fchmod(file, Mode::from_raw_mode(mode))?;
    }
    set_modified(file, attributes.modified)
}

pub(super) fn sync(file: &File, is_data_only: bool) -> io::Result<()> {
    if is_data_only { file.sync_data() } else { file.sync_all() }
}

/// Reads up to `length` bytes. There are fewer only at the end of the file.
pub(crate) fn read(file: &File, offset: u64, length: usize) -> io::Result<Vec<u8>> {
    let mut data = vec![0; length];
    let mut filled = 0;
    while filled < length {
        match file.read_at(&mut data[filled..], offset + filled as u64)? {
            0 => break,
            more => filled += more,
        }
    }
    data.truncate(filled);
    Ok(data)
}
