//! The storage directory, which only the supervisor's user may enter.
//!
//! It must be private: the files behind the mount keep their setuid bits, and any user who can open `lock` can hold it.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, chown};
use std::path::Path;

use redirector_base::process::User;
use rustix::fs::OFlags;
use rustix::process::geteuid;

use crate::error::Error;

const PRIVATE_DIRECTORY: u32 = 0o700;
const PRIVATE_FILE: u32 = 0o600;

/// Creates the storage directory or makes it private, and locks it. Returns the file for the check of its disk.
pub(super) fn lock(storage: &Path) -> Result<File, Error> {
    make_private(storage)?;

    let path = storage.join("lock");
    let mut options = File::options();
    // Another user may have put a link there while the directory was open.
    options.create(true).write(true).truncate(false).mode(PRIVATE_FILE).custom_flags(OFlags::NOFOLLOW.bits() as i32);
    let file = options.open(&path).map_err(Error::file(&path))?;
    file.set_permissions(Permissions::from_mode(PRIVATE_FILE)).map_err(Error::file(&path))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(fs::TryLockError::WouldBlock) => Err(Error::InUse(storage.to_owned())),
        Err(fs::TryLockError::Error(source)) => Err(Error::File { path, source }),
    }
}

fn make_private(storage: &Path) -> Result<(), Error> {
    DirBuilder::new().recursive(true).mode(PRIVATE_DIRECTORY).create(storage).map_err(Error::file(storage))?;
    let metadata = fs::metadata(storage).map_err(Error::file(storage))?;
    if metadata.uid() != geteuid().as_raw() {
        return Err(Error::ForeignStorage(storage.to_owned()));
    }
    if metadata.mode() & 0o077 == 0 {
        return Ok(());
    }
    // Making a shared directory such as /var/lib private would break the host.
    if !is_only_storage(storage).map_err(Error::file(storage))? {
        return Err(Error::SharedStorage(storage.to_owned()));
    }
    fs::set_permissions(storage, Permissions::from_mode(PRIVATE_DIRECTORY)).map_err(Error::file(storage))
}

/// Returns whether a directory has been a storage before, or has nothing but plain files.
fn is_only_storage(directory: &Path) -> io::Result<bool> {
    let names = fs::read_dir(directory)?.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>()?;
    let has = |name: &str| names.iter().any(|it| it == name);
    let was_storage = has("lock") && has("files");
    Ok(was_storage || names.iter().all(|name| name == "files" || name == "lock" || name == "lost+found"))
}

/// Gives a new directory of plain files the mode and the owner of the mount point, which the mount will hide. With a
/// user, it belongs to that user.
pub(super) fn copy_mode_and_owner(mount_point: &Path, plain: &Path, user: Option<&User>) -> io::Result<()> {
    let metadata = fs::metadata(mount_point)?;
    let (owner, group) = match user {
        Some(user) if user.id != metadata.uid() => (user.id, user.group),
        _ => (metadata.uid(), metadata.gid()),
    };
    chown(plain, Some(owner), Some(group))?;
    fs::set_permissions(plain, metadata.permissions())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn storage_becomes_private_unless_it_has_other_uses() {
        let scratch = tempfile::tempdir().unwrap();
        let mode = |path: &Path| fs::metadata(path).unwrap().mode() & 0o777;
        let open = |name: &str, entry: &str| {
            let storage = scratch.path().join(name);
            fs::create_dir_all(storage.join(entry)).unwrap();
            fs::set_permissions(&storage, Permissions::from_mode(0o755)).unwrap();
            storage
        };
        let storage = open("own", "files");
        let _lock = lock(&storage).unwrap();
        assert_eq!((mode(&storage), mode(&storage.join("lock"))), (0o700, 0o600));
        assert!(matches!(lock(&storage), Err(Error::InUse(_))));

        let shared = open("shared", "postgresql");
        assert!(matches!(lock(&shared), Err(Error::SharedStorage(_))) && mode(&shared) == 0o755);

        let linked = open("linked", "files");
        std::os::unix::fs::symlink(shared.join("victim"), linked.join("lock")).unwrap();
        assert!(lock(&linked).is_err() && !shared.join("victim").exists());
    }
}
