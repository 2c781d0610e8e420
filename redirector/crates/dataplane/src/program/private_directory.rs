//! Creates directories for pins that no other user can lock, fill or move.
//!
//! By default a BPF file system has mode 1777, like `/tmp`. So any user may have created our directory first.

use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::Path;

use super::error::LoadError;

const PRIVATE: u32 = 0o700;
const OTHERS_CAN_WRITE: u32 = 0o022;
/// In such a directory, only the owner of an entry can move or remove it.
const STICKY: u32 = 0o1000;

/// Creates a directory with mode 700, or gives that mode to one that exists.
pub(super) fn create(path: &Path) -> Result<(), LoadError> {
    let error = |source| LoadError::Directory { doing: "making", path: path.to_owned(), source };
    DirBuilder::new().recursive(true).mode(PRIVATE).create(path).map_err(error)?;
    if let Some(exposed) = find_exposure(path).map_err(error)? {
        return Err(exposed);
    }
    if fs::metadata(path).map_err(error)?.mode() & 0o777 != PRIVATE {
        fs::set_permissions(path, Permissions::from_mode(PRIVATE)).map_err(error)?;
    }
    Ok(())
}

/// Returns the error for a part of `path`, on its own file system, that another user controls. The error names that part,
/// since its owner may keep it open while the operator makes its parent private.
///
/// Below a directory that others cannot write to, any owner is trusted: root must be able to use the service's pins.
fn find_exposure(path: &Path) -> io::Result<Option<LoadError>> {
    let exposed = |part: &Path, shared: &Path| LoadError::Exposed { path: part.to_owned(), shared: shared.to_owned() };
    let trusted_owners = [0, rustix::process::geteuid().as_raw()];
    let own = fs::symlink_metadata(path)?;
    if own.is_dir() && own.mode() & OTHERS_CAN_WRITE != 0 {
        return Ok(Some(exposed(path, path)));
    }

    let mut child_owner = own.uid();
    let parents = path.ancestors().skip(1).filter(|parent| !parent.as_os_str().is_empty());
    for (child, parent) in path.ancestors().zip(parents) {
        let metadata = fs::symlink_metadata(parent)?;
        let is_shared = metadata.dev() == own.dev() && metadata.is_dir() && metadata.mode() & OTHERS_CAN_WRITE != 0;
        let protects_child = metadata.mode() & STICKY != 0 && trusted_owners.contains(&child_owner);
        if is_shared && !protects_child {
            return Ok(Some(exposed(child, parent)));
        }
        child_owner = metadata.uid();
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{chown, lchown, symlink};

    use super::*;

    const STRANGER: Option<u32> = Some(65_534);

    #[test]
    #[ignore = "needs root"]
    fn directory_is_private_or_refused() {
        let mount = tempfile::tempdir().unwrap();
        let pins = mount.path().join("redirector");
        for (mount_mode, owner, mode, is_accepted) in [
            (0o1777, None, 0o755, true),
            (0o1777, None, 0o1777, false),
            (0o1777, STRANGER, 0o700, false),
            (0o777, None, 0o700, false),
            (0o700, STRANGER, 0o700, true),
        ] {
            fs::set_permissions(&mount, Permissions::from_mode(mount_mode)).unwrap();
            fs::create_dir(&pins).unwrap();
            fs::set_permissions(&pins, Permissions::from_mode(mode)).unwrap();
            chown(&pins, owner, None).unwrap();
            assert_eq!(create(&pins).is_ok(), is_accepted, "{owner:?} with {mode:o} in {mount_mode:o}");
            assert!(!is_accepted || fs::metadata(&pins).unwrap().mode() & 0o777 == PRIVATE);
            fs::remove_dir(&pins).unwrap();
        }

        fs::set_permissions(&mount, Permissions::from_mode(0o1777)).unwrap();
        create(&mount.path().join("of-root")).unwrap();
        symlink("of-root", &pins).unwrap();
        lchown(&pins, STRANGER, None).unwrap();
        for path in [&pins, &pins.join("below")] {
            assert!(matches!(create(path), Err(LoadError::Exposed { path: named, .. }) if named == pins));
        }
    }
}
