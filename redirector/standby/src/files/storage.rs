//! The plain files below the replicated directory. Active instance and standbys change them by the same functions.
//!
//! No path leaves the directory or follows a symbolic link, whatever a peer sends.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::{self as at, AtFlags, Gid, Mode, OFlags, ResolveFlags, Timespec, Timestamps, UTIME_OMIT, Uid};
use rustix::io::Errno;

use crate::stream::operation::{Attributes, Entry, EntryKind, FileChange};

pub(crate) struct Storage {
    path: PathBuf,
    root: File,
}

impl Storage {
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        Ok(Self { path: path.to_owned(), root: File::open(path)? })
    }

    pub(crate) fn root(&self) -> &File {
        &self.root
    }

    /// Opens a path. The empty one is the directory itself.
    pub(crate) fn file(&self, path: &OsStr, flags: OFlags) -> io::Result<File> {
        let path = if path.is_empty() { OsStr::new(".") } else { path };
        let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
        Ok(at::openat2(&self.root, path, flags | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty(), resolve)?.into())
    }

    /// Returns the directory that has a path, and the name in it.
    fn parent<'a>(&self, path: &'a OsStr) -> io::Result<(OwnedFd, &'a OsStr)> {
        let (parent, name) = match (Path::new(path).parent(), Path::new(path).file_name()) {
            (Some(parent), Some(name)) => (parent.as_os_str(), name),
            _ if path.is_empty() => (path, OsStr::new(".")),
            _ => return Err(Errno::INVAL.into()),
        };
        Ok((self.file(parent, OFlags::PATH | OFlags::DIRECTORY)?.into(), name))
    }

    pub(crate) fn metadata(&self, path: &OsStr) -> io::Result<Metadata> {
        self.file(path, OFlags::PATH)?.metadata()
    }

    pub(crate) fn link_target(&self, path: &OsStr) -> io::Result<OsString> {
        let (parent, name) = self.parent(path)?;
        Ok(OsString::from_vec(at::readlinkat(parent, name, Vec::new())?.into_bytes()))
    }

    pub(crate) fn children(&self, path: &OsStr) -> io::Result<Vec<(OsString, fs::FileType)>> {
        let child =
            |entry: io::Result<fs::DirEntry>| entry.and_then(|entry| Ok((entry.file_name(), entry.file_type()?)));
        fs::read_dir(self.path.join(path))?.map(child).collect()
    }

    pub(crate) fn apply(&self, change: &FileChange) -> io::Result<()> {
        match change {
            FileChange::Create(entry) => self.create(entry),
            FileChange::Write { path, offset, data } => self.file(path, OFlags::WRONLY)?.write_all_at(data, *offset),
            FileChange::Set { path, attributes } => self.set(path, attributes),
            FileChange::Remove { path } => self.remove(path),
            FileChange::Rename { from, to } => {
                let ((old_parent, old), (new_parent, new)) = (self.parent(from)?, self.parent(to)?);
                Ok(at::renameat(old_parent, old, new_parent, new)?)
            }
            FileChange::Sync { path, is_data_only } => sync(&self.file(path, OFlags::RDONLY)?, *is_data_only),
        }
    }

    fn create(&self, entry: &Entry) -> io::Result<()> {
        let ((parent, name), private) = (self.parent(&entry.path)?, Mode::RWXU);
        match &entry.kind {
            EntryKind::File => at::mknodat(parent, name, at::FileType::RegularFile, private, 0)?,
            EntryKind::Directory => at::mkdirat(parent, name, private)?,
            EntryKind::Symlink(target) => at::symlinkat(target, parent, name)?,
        }
        // A change that has failed is not replicated, so nothing of it may stay.
        self.set(&entry.path, &entry.attributes).inspect_err(|_| drop(self.remove(&entry.path)))
    }

    fn remove(&self, path: &OsStr) -> io::Result<()> {
        let (parent, name) = self.parent(path)?;
        match at::unlinkat(&parent, name, AtFlags::empty()) {
            Err(Errno::ISDIR) => Ok(at::unlinkat(&parent, name, AtFlags::REMOVEDIR)?),
            result => Ok(result?),
        }
    }

    fn set(&self, path: &OsStr, attributes: &Attributes) -> io::Result<()> {
        let (&Attributes { size, mode, user, group, modified }, (parent, name)) = (attributes, self.parent(path)?);
        if let Some(size) = size {
            self.file(path, OFlags::WRONLY)?.set_len(size)?;
        }
        if user.is_some() || group.is_some() {
            let (user, group) = (user.map(Uid::from_raw_unchecked), group.map(Gid::from_raw_unchecked));
            at::chownat(&parent, name, user, group, AtFlags::SYMLINK_NOFOLLOW)?;
        }
        if let Some(mode) = mode {
            at::fchmod(self.file(path, OFlags::RDONLY)?, Mode::from_raw_mode(mode))?;
        }
        if let Some((tv_sec, tv_nsec)) = modified {
            let last_access = Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT };
            let times = Timestamps { last_access, last_modification: Timespec { tv_sec, tv_nsec } };
            at::utimensat(&parent, name, &times, AtFlags::SYMLINK_NOFOLLOW)?;
        }
        Ok(())
    }

    /// Returns all entries, each after its parent. The first one is the directory itself.
    pub(crate) fn list(&self) -> io::Result<Vec<Entry>> {
        let (mut entries, mut next) = (vec![self.entry(OsString::new())?], 0);
        while let Some(Entry { path, kind, .. }) = entries.get(next).cloned() {
            if kind == EntryKind::Directory {
                for (name, _) in self.children(&path)? {
                    entries.push(self.entry(Path::new(&path).join(name).into())?);
                }
            }
            next += 1;
        }
        Ok(entries)
    }

    fn entry(&self, path: OsString) -> io::Result<Entry> {
        let metadata = self.metadata(&path)?;
        let kind = match metadata.file_type() {
            kind if kind.is_dir() => EntryKind::Directory,
            kind if kind.is_symlink() => EntryKind::Symlink(self.link_target(&path)?),
            kind if kind.is_file() && metadata.nlink() == 1 => EntryKind::File,
            _ => {
                let path = self.path.join(path);
                let why = format!("{} is a special file or has hard links: remove it, or copy it", path.display());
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
        Ok(Entry { path, kind, attributes })
    }

    /// Gives the directory exactly these entries. Files that it has keep their content.
    pub(crate) fn adopt(&self, wanted: &[Entry]) -> io::Result<()> {
        let kinds: HashMap<&OsString, &EntryKind> = wanted.iter().map(|entry| (&entry.path, &entry.kind)).collect();
        let mut kept = HashMap::new();
        for Entry { path, kind, attributes } in self.list()?.into_iter().rev() {
            if kinds.get(&path) == Some(&&kind) {
                kept.insert(path, attributes);
            } else {
                self.remove(&path)?;
            }
        }
        for entry in wanted {
            match kept.get(&entry.path) {
                None => self.create(entry)?,
                Some(attributes) if *attributes != entry.attributes => self.set(&entry.path, &entry.attributes)?,
                Some(_) => {}
            }
        }
        Ok(())
    }
}

pub(crate) fn sync(file: &File, is_data_only: bool) -> io::Result<()> {
    if is_data_only { file.sync_data() } else { file.sync_all() }
}

/// Reads up to `length` bytes. There are fewer only at the end of the file.
pub(crate) fn read(file: &File, offset: u64, length: usize) -> io::Result<Vec<u8>> {
    let (mut data, mut filled) = (vec![0; length], 0);
    while filled < length {
        match file.read_at(&mut data[filled..], offset + filled as u64)? {
            0 => break,
            more => filled += more,
        }
    }
    data.truncate(filled);
    Ok(data)
}
