//! Why a supervisor cannot start or go on.

use std::io;
use std::path::{Path, PathBuf};

/// Why a supervisor cannot start or go on. Its application has ended then.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("there is no group {0:?}: add a [[pool]] of this name with a table [pool.group], and apply it")]
    NoGroup(String),
    #[error("this node is not in the group {0:?}: add a backend with its address to that pool")]
    NotInGroup(String),
    #[error("another supervisor uses {}: a host runs one instance of a group", .0.display())]
    InUse(PathBuf),
    #[error("{} belongs to another user, who could change the plain files: give it to root", .0.display())]
    ForeignStorage(PathBuf),
    #[error("other users may enter {}, and it has other files: name a directory of its own with --storage", .0.display())]
    SharedStorage(PathBuf),
    #[error("cannot use {}", path.display())]
    File { path: PathBuf, source: io::Error },
    #[error("{} is not empty, and the mount would hide its files: move them to {}", mount.display(), files.display())]
    NotEmpty { mount: PathBuf, files: PathBuf },
    #[error("{} and {} lie within each other: choose another --storage", mount.display(), storage.display())]
    Nested { mount: PathBuf, storage: PathBuf },
    #[error("cannot mount {}: this needs root and /dev/fuse", path.display())]
    Mount { path: PathBuf, source: io::Error },
    #[error("{} is no longer mounted, so writes would not be replicated: start the supervisor again", .0.display())]
    Unmounted(PathBuf),
    #[error("cannot {what}")]
    System { what: &'static str, source: io::Error },
}

impl Error {
    pub(crate) fn file(path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::File { path: path.to_owned(), source }
    }

    pub(crate) fn system(what: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::System { what, source }
    }
}
