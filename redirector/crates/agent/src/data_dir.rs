//! The data directory. Its files contain keys and passwords, so only their owner may read them.

use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use redirector_base::breaker::Policy;
use redirector_base::wall_clock::wall_clock_ms;

/// Circuit breaker for the data directory. Callers retry with each tick. A disk that hangs gets only one or two calls,
/// so a hanging call opens the breaker.
pub(super) const DISK: Policy = Policy {
    failures: 3,
    window: Duration::from_secs(60),
    timeout: Duration::from_secs(2),
    call_timeout: Duration::from_secs(5),
};

/// The mode bits of group and others.
const OTHERS: u32 = 0o077;

/// Subdirectories: the files of standby groups, and the files that [`set_aside`] has moved.
const GROUPS: &str = "groups";
const FORGOTTEN: &str = "forgotten";

/// Name prefixes of the agent's own files and directories.
const OWN_PREFIXES: [&str; 17] = [
    "applied-file",
    "availability",
    "committed",
    "events",
    FORGOTTEN,
    GROUPS,
    "incarnation",
    "incidents",
    "key",
    "raft",
    "capacity",
    "health",
    "spent-tokens",
    "token",
    "tunnel-sources",
    "upgrade",
    "wakeups",
];

/// Makes all files private that this process creates from now on.
pub(super) fn create_private_files() {
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(OTHERS));
}

/// Creates the data directory if it is missing. Revokes other users' access to it and to the files in it. A
/// directory that also holds unrelated files keeps its permissions.
///
/// A failure is only logged: forwarding does not depend on the disk.
pub(super) fn prepare(data: &Path) {
    if let Err(error) = DirBuilder::new().recursive(true).mode(0o700).create(data) {
        tracing::error!(data = %data.display(), %error, "cannot create the data directory");
    } else if let Err(error) = make_private(data) {
        tracing::error!(data = %data.display(), %error, "cannot close the data directory to other users");
    }
}

fn make_private(data: &Path) -> io::Result<()> {
    let mut is_shared = false;
    for file in fs::read_dir(data)? {
        let file = file?;
        let name = file.file_name();
        let metadata = file.metadata()?;
        let is_own = OWN_PREFIXES.iter().any(|own| name.as_encoded_bytes().starts_with(own.as_bytes()));
        is_shared |= !is_own;
        let mode = metadata.permissions().mode();
        if is_own && metadata.is_file() && mode & OTHERS != 0 {
            fs::set_permissions(file.path(), Permissions::from_mode(mode & !OTHERS))?;
            tracing::warn!(file = %file.path().display(), "key file was open to other users: permissions fixed");
        }
    }
    let mode = fs::metadata(data)?.permissions().mode();
    if !is_shared && mode & OTHERS != 0 {
        fs::set_permissions(data, Permissions::from_mode(mode & !OTHERS))?;
    }
    Ok(())
}

/// Moves the agent's files to `forgotten/<time>`, and returns that path if any were moved. Standby groups keep theirs.
pub fn set_aside(data: &Path) -> io::Result<Option<PathBuf>> {
    if !data.exists() {
        return Ok(None);
    }
    let aside = data.join(FORGOTTEN).join(wall_clock_ms().to_string());
    for file in fs::read_dir(data)? {
        let name = file?.file_name().to_string_lossy().into_owned();
        if OWN_PREFIXES.iter().any(|own| name.starts_with(own)) && ![GROUPS, FORGOTTEN].contains(&&*name) {
            DirBuilder::new().recursive(true).mode(0o700).create(&aside)?;
            fs::rename(data.join(&name), aside.join(&name))?;
        }
    }
    Ok(aside.exists().then_some(aside))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_owner_can_read_the_files() {
        let scratch = tempfile::tempdir().unwrap();
        let data = scratch.path().join("data");
        prepare(&data);
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!(mode(&data), 0o700);
        fs::set_permissions(&data, Permissions::from_mode(0o755)).unwrap();
        prepare(&data);
        assert_eq!(mode(&data), 0o700);
        let old = data.join("committed.json");
        let foreign = data.join("notes.txt");
        for file in [&old, &foreign] {
            fs::write(file, "").unwrap();
            fs::set_permissions(file, Permissions::from_mode(0o644)).unwrap();
        }
        prepare(&data);
        assert_eq!((mode(&old), mode(&foreign)), (0o600, 0o644));
    }
}
