//! Who may use the control socket. The kernel lets only the agent's user and the group `redirector` connect. Root and
//! the agent's user may do everything. All others may read what has no secrets.
//!
//! A controller, such as that for Kubernetes, gets a second socket. It serves only `/v1/managed` and `/v1/status`.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, PermissionsExt as _, chown};
use std::path::Path;

use tokio::net::UnixStream;

/// The group whose members may read.
pub(super) const GROUP: &str = "redirector";

/// The directory of the socket for a controller, below `run_dir`. A container can mount it alone.
pub(super) const CONTROLLER_DIRECTORY: &str = "controller";

/// The user who runs a client.
#[derive(Clone, Copy, Debug)]
pub(super) struct Caller {
    user: u32,
    process: Option<i32>,
    /// Whether the user may change the cluster, and read its secrets.
    pub(super) is_admin: bool,
}

impl Caller {
    /// A client of the HTTP listener.
    pub(super) const UNKNOWN: Self = Self { user: u32::MAX, process: None, is_admin: false };

    /// Asks the kernel who has connected. `owner` is the agent's user.
    pub(super) fn of(client: &UnixStream, owner: u32) -> io::Result<Self> {
        let credentials = client.peer_cred()?;
        let user = credentials.uid();
        Ok(Self { user, process: credentials.pid(), is_admin: user == 0 || user == owner })
    }

    /// Returns the user's name. With `sudo`, this is the user who has logged in.
    pub(super) fn name(self) -> String {
        let login = self.process.and_then(|process| fs::read_to_string(format!("/proc/{process}/loginuid")).ok());
        // Services have no login, which reads as -1.
        let login = login.and_then(|id| id.trim().parse().ok()).filter(|id| *id != u32::MAX);
        name_of(login.unwrap_or(self.user), &fs::read_to_string("/etc/passwd").unwrap_or_default())
    }
}

/// Returns the names and ids in passwd(5) or group(5).
fn entries(list: &str) -> impl Iterator<Item = (&str, u32)> {
    list.lines().filter_map(|line| {
        let mut fields = line.split(':');
        Some((fields.next()?, fields.nth(1)?.parse().ok()?))
    })
}

/// Returns the name of a user id, or the id if the list has none.
fn name_of(id: u32, passwd: &str) -> String {
    entries(passwd).find(|(_, listed)| *listed == id).map_or_else(|| id.to_string(), |(name, _)| name.to_owned())
}

/// Returns the id of [`GROUP`], if this host has it.
pub(super) fn group() -> Option<u32> {
    let groups = fs::read_to_string("/etc/group").ok()?;
    entries(&groups).find(|(name, _)| *name == GROUP).map(|(_, id)| id)
}

/// Lets a group connect to the socket in `directory`. The group may also enter the directory, unless that holds more
/// than sockets and links, or an operator has chosen its permissions.
pub(super) fn grant_group_access(group: u32, directory: &Path, socket: &Path) -> io::Result<()> {
    chown(socket, None, Some(group))?;
    fs::set_permissions(socket, Permissions::from_mode(0o660))?;

    let has_default_mode = fs::metadata(directory)?.mode() & 0o777 == 0o700;
    if has_default_mode && fs::read_dir(directory)?.all(|file| file.is_ok_and(|file| is_harmless(&file))) {
        chown(directory, None, Some(group))?;
        fs::set_permissions(directory, Permissions::from_mode(0o750))?;
    }
    Ok(())
}

/// Returns whether a directory entry cannot hold a secret.
fn is_harmless(file: &fs::DirEntry) -> bool {
    file.file_name() == CONTROLLER_DIRECTORY || file.file_type().is_ok_and(|kind| kind.is_socket() || kind.is_symlink())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_has_a_name_or_an_id() {
        let passwd = "root:x:0:0:root:/root:/bin/sh\n# broken\nalice:x:1000:100::/home/alice:\n";
        assert_eq!(["root", "alice", "7"].map(str::to_owned), [0, 1000, 7].map(|id| name_of(id, passwd)));
    }

    #[test]
    fn group_may_enter_only_a_directory_of_sockets() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        let mode = |path: &Path| fs::metadata(path).unwrap().mode() & 0o777;
        fs::set_permissions(directory, Permissions::from_mode(0o700)).unwrap();
        let socket = directory.join("n1.sock");
        let secret = directory.join("key");
        std::os::unix::net::UnixListener::bind(&socket).unwrap();
        let group = fs::metadata(&socket).unwrap().gid();
        fs::write(&secret, "").unwrap();
        grant_group_access(group, directory, &socket).unwrap();
        assert_eq!((mode(directory), mode(&socket)), (0o700, 0o660));
        fs::remove_file(secret).unwrap();
        grant_group_access(group, directory, &socket).unwrap();
        assert_eq!(mode(directory), 0o750);
    }
}
