//! Access to the *plain files*: the ordinary files on the local disk that back the FUSE mount.
//!
//! No path leaves the directory or follows a symbolic link, whatever a peer sends.

use std::collections::{HashSet, VecDeque};
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind, Read as _};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::{
    self as at, AtFlags, Gid, Mode, OFlags, ResolveFlags, SeekFrom, Timespec, Timestamps, UTIME_OMIT, Uid,
};
use rustix::io::Errno;

use crate::files::entry::{Attributes, Entry, EntryKind, Timestamp};

/// The extended attribute of the files that the standby group has created. Its value is the inode number, so it is not
/// valid on a copy of the file. Unlike a record in the journal, it reaches the disk together with the file, and costs
/// no sync.
const OWN_MARK: &str = "user.redirector";

/// The kernel resolves only shorter paths in one call.
const PATH_MAX: usize = 4096;

/// This many path components of the maximum length fit into [`PATH_MAX`].
const NAMES_PER_CALL: usize = 15;

/// The result of [`Plain::list`].
#[derive(Default)]
pub(super) struct Found {
    /// Each comes after its parent.
    pub(super) entries: Vec<Entry>,
    /// Special files, and entries that cannot be read.
    pub(super) unusable: Vec<(PathBuf, io::Error)>,
}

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
        open_below(&self.root, path, flags)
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

    /// Moves an entry to the same path in another directory. That path must be free.
    pub(super) fn move_to(&self, path: &Path, other: &Self) -> io::Result<()> {
        other.create_parents(path)?;
        let (parent, name) = self.parent(path)?;
        match at::renameat_with(parent, name, other.parent(path)?.0, name, at::RenameFlags::NOREPLACE) {
            Err(Errno::XDEV) => {}
            result => return Ok(result?),
        }
        let Found { entries, unusable } = self.copy_tree(path, other)?;
        unusable.iter().try_for_each(|(special, _)| self.remove(special))?;
        entries.iter().rev().try_for_each(|entry| self.remove(entry.path.as_ref()))
    }

    /// Makes a durable copy of an entry and everything below it. Special files have no data, and are left out.
    pub(super) fn copy_tree(&self, top: &Path, other: &Self) -> io::Result<Found> {
        let found = self.list(top);
        if let Some((path, error)) = found.unusable.iter().find(|(_, error)| error.kind() != ErrorKind::Unsupported) {
            return Err(io::Error::other(format!("cannot copy {}: {error}", path.display())));
        }
        for Entry { path, attributes, .. } in &found.entries {
            if path.is_empty() {
                other.set(top, attributes)?;
            } else {
                self.copy(path.as_ref(), other, path.as_ref())?;
            }
        }
        at::syncfs(&other.root)?;
        Ok(found)
    }

    /// Returns the id of its mount. A rename cannot cross mounts.
    pub(super) fn mount_id(&self) -> io::Result<u64> {
        Ok(at::statx(&self.root, "", AtFlags::EMPTY_PATH, at::StatxFlags::MNT_ID)?.stx_mnt_id)
    }

    pub(super) fn create_parents(&self, path: &Path) -> io::Result<()> {
        let mut directory = self.root.try_clone()?;
        for name in path.parent().into_iter().flatten() {
            match at::mkdirat(&directory, name, Mode::RWXU) {
                Ok(()) | Err(Errno::EXIST) => directory = open_below(&directory, name.as_ref(), OFlags::PATH)?,
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Copies one entry to a free path in another directory, with its attributes and holes.
    pub(super) fn copy(&self, from: &Path, other: &Self, to: &Path) -> io::Result<()> {
        let entry = Entry { path: to.into(), ..self.entry(from)? };
        other.create(&entry)?;
        if entry.kind != EntryKind::File {
            return Ok(());
        }
        let fill = || {
            copy_data(&self.file(from, OFlags::RDONLY)?, &other.file(to, OFlags::WRONLY)?)?;
            other.set(to, &entry.attributes)
        };
        fill().inspect_err(|_| drop(other.remove(to)))
    }

    /// Replaces a hard link by a copy.
    fn unshare(&self, path: &Path) -> io::Result<()> {
        let copy = PathBuf::from(format!(".copy-{:016x}", getrandom::u64()?));
        self.copy(path, self, &copy)?;
        self.file(&copy, OFlags::RDONLY)?.sync_all()?;
        self.rename(&copy, path)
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

    /// Marks a file as created by the standby group. Without extended attributes, a resync merely sets aside more files
    /// than necessary.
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

    /// Lists an entry and everything below it. Hard links within the tree are replaced by copies, since a write through
    /// one name would damage the others. Links from outside, such as those of a backup, stay.
    pub(super) fn list(&self, top: &Path) -> Found {
        let mut found = Found::default();
        let mut inodes = HashSet::new();
        let mut waiting = VecDeque::from([top.to_owned()]);
        while let Some(path) = waiting.pop_front() {
            let result = self.entry(&path).and_then(|entry| {
                match entry.kind {
                    EntryKind::Directory => waiting.extend(self.children(&path)?),
                    EntryKind::File if !inodes.insert(self.metadata(&path)?.ino()) => self.unshare(&path)?,
                    EntryKind::File | EntryKind::Symlink(_) => {}
                }
                Ok(entry)
            });
            match result {
                Ok(entry) => found.entries.push(entry),
                Err(error) => found.unusable.push((path, error)),
            }
        }
        found
    }

    fn children(&self, directory: &Path) -> io::Result<Vec<PathBuf>> {
        let mut children = Vec::new();
        for child in at::Dir::new(self.file(directory, OFlags::RDONLY | OFlags::DIRECTORY)?)? {
            let name = OsString::from_vec(child?.file_name().to_bytes().to_vec());
            if name != "." && name != ".." {
                children.push(directory.join(name));
            }
        }
        Ok(children)
    }

    pub(super) fn entry(&self, path: &Path) -> io::Result<Entry> {
        let metadata = self.metadata(path)?;
        let kind = match metadata.file_type() {
            kind if kind.is_dir() => EntryKind::Directory,
            kind if kind.is_symlink() => EntryKind::Symlink(self.link_target(path)?),
            kind if kind.is_file() => EntryKind::File,
            _ => return Err(io::Error::new(ErrorKind::Unsupported, "it is a special file")),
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

/// Opens a path of any length.
fn open_below(directory: &File, path: &Path, flags: OFlags) -> io::Result<File> {
    let mut rest = if path.as_os_str().is_empty() { Path::new(".") } else { path };
    let mut reached = None;
    while rest.as_os_str().len() >= PATH_MAX {
        let mut names = rest.iter();
        let first: PathBuf = names.by_ref().take(NAMES_PER_CALL).collect();
        reached =
            Some(open_short_path(reached.as_ref().unwrap_or(directory), &first, OFlags::PATH | OFlags::DIRECTORY)?);
        rest = names.as_path();
    }
    open_short_path(reached.as_ref().unwrap_or(directory), rest, flags)
}

/// Opens a path shorter than [`PATH_MAX`], without leaving `directory` or following a symbolic link.
fn open_short_path(directory: &File, path: &Path, flags: OFlags) -> io::Result<File> {
    // Another program may have put a FIFO there, which must not block.
    let flags = if flags.contains(OFlags::PATH) { flags } else { flags | OFlags::NONBLOCK };
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
    Ok(at::openat2(directory, path, flags | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty(), resolve)?.into())
}

/// Copies all but the holes. XFS and Btrfs share the blocks.
fn copy_data(from: &File, mut to: &File) -> io::Result<()> {
    let mut end = 0;
    loop {
        let start = match at::seek(from, SeekFrom::Data(end)) {
            Err(Errno::NXIO) => return Ok(()),
            result => result?,
        };
        end = at::seek(from, SeekFrom::Hole(start))?;
        at::seek(from, SeekFrom::Start(start))?;
        at::seek(to, SeekFrom::Start(start))?;
        io::copy(&mut from.take(end - start), &mut to)?;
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
