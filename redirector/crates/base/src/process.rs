//! The users and capabilities of this process and of its children.

use std::ffi::{CStr, CString, OsStr};
use std::mem::MaybeUninit;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::{io, ptr};

use rustix::process::{Pid, Signal, geteuid, kill_process_group, set_parent_process_death_signal};
use rustix::thread::{CapabilitySet, CapabilitySets, capabilities, set_capabilities};

use crate::checked;

/// Most groups of a process (`NGROUPS_MAX`).
const GROUPS_MAX: usize = 65_536;

/// Returns a path that starts this program.
pub fn own_binary() -> PathBuf {
    // `/proc/self/exe` also works after an upgrade has replaced the file, but it names the process `exe`.
    std::env::current_exe().ok().filter(|path| path.exists()).unwrap_or_else(|| "/proc/self/exe".into())
}

/// Returns whether this process runs as root.
pub fn is_root() -> bool {
    geteuid().is_root()
}

/// Returns whether this thread has all these capabilities.
pub fn has_capabilities(wanted: CapabilitySet) -> bool {
    capabilities(None).is_ok_and(|sets| sets.effective.contains(wanted))
}

/// Makes a command run as a user. Only root keeps this process's capabilities.
///
/// The kernel drops capabilities only when a process stops being root. An agent that is not root would pass them on.
pub fn run_as(command: &mut Command, user: u32, group: u32) {
    command.uid(user).gid(group);
    drop_capabilities(command, user);
}

fn drop_capabilities(command: &mut Command, user: u32) {
    if user != 0 {
        let none = CapabilitySet::empty();
        let sets = CapabilitySets { effective: none, permitted: none, inheritable: none };
        // SAFETY: between fork and exec, the closure makes one system call and allocates nothing.
        unsafe { command.pre_exec(move || Ok(set_capabilities(None, sets)?)) };
    }
}

/// A user of this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct User {
    name: String,
    /// The numeric user id.
    pub id: u32,
    /// The id of its primary group.
    pub group: u32,
    /// The ids of all its groups.
    groups: Vec<u32>,
    home: PathBuf,
}

impl User {
    /// Looks up a user and its groups. It may block for long, since the list of users may be on a server.
    pub fn find(name: &str) -> io::Result<Self> {
        let mut user = Self::without_groups(name)?;
        let name = CString::new(name)?;
        let mut count = GROUPS_MAX as libc::c_int;
        let mut groups = vec![0; GROUPS_MAX];
        // SAFETY: all pointers are valid for the call, and the list has room for `count` groups.
        if unsafe { libc::getgrouplist(name.as_ptr(), user.group, groups.as_mut_ptr(), &raw mut count) } < 0 {
            return Err(io::Error::other(format!("the user {name:?} has too many groups")));
        }
        user.groups = groups[..count as usize].to_vec();
        Ok(user)
    }

    fn without_groups(user: &str) -> io::Result<Self> {
        let name = CString::new(user)?;
        let mut entry = MaybeUninit::<libc::passwd>::uninit();
        let mut found = ptr::null_mut();
        let mut buffer = [0; 4096];
        // SAFETY: all pointers are valid for the call, and the buffer has the given length. Afterwards `found` is null,
        // or points to the filled entry.
        let (error, found) = unsafe {
            let error =
                libc::getpwnam_r(name.as_ptr(), entry.as_mut_ptr(), buffer.as_mut_ptr(), buffer.len(), &raw mut found);
            (error, found.as_ref())
        };
        let entry = match (error, found) {
            (0, Some(entry)) => entry,
            (0, None) => return Err(io::Error::new(io::ErrorKind::NotFound, format!("there is no user {user:?}"))),
            (error, _) => return Err(io::Error::from_raw_os_error(error)),
        };
        // SAFETY: a field of the entry that is not null points to a string in the buffer, which still exists.
        let home = if entry.pw_dir.is_null() { c"/" } else { unsafe { CStr::from_ptr(entry.pw_dir) } };
        let home = OsStr::from_bytes(home.to_bytes()).into();
        Ok(Self { name: user.to_owned(), id: entry.pw_uid, group: entry.pw_gid, groups: Vec::new(), home })
    }

    /// Makes a command run as this user, with the groups and the variables that systemd gives for `User=`.
    pub fn log_in(&self, command: &mut Command) {
        command.env("HOME", &self.home).env("USER", &self.name).env("LOGNAME", &self.name);
        let id = self.id;
        let group = self.group;
        let groups = self.groups.clone();
        // `Command::uid` would give up root before the closure can set the groups.
        // SAFETY: between fork and exec, the closure makes three system calls and allocates nothing.
        unsafe {
            command.pre_exec(move || {
                checked(libc::setgroups(groups.len(), groups.as_ptr()))?;
                checked(libc::setgid(group))?;
                checked(libc::setuid(id)).map(drop)
            })
        };
        drop_capabilities(command, id);
    }
}

/// Returns the ids of a user and of its group. It may block for long, since the list of users may be on a server.
pub fn user_ids(user: &str) -> io::Result<(u32, u32)> {
    User::without_groups(user).map(|user| (user.id, user.group))
}

/// Returns a command for an operator's program: in a process group of its own, with only `PATH` in its environment, and
/// without standard output. Keep a [`ProcessGroup`] while it runs.
pub fn isolated_command(program: &str, arguments: &[String]) -> tokio::process::Command {
    let mut command = tokio::process::Command::new(program);
    command.args(arguments).env_clear().env("PATH", "/usr/local/bin:/usr/bin:/bin:/usr/sbin:/sbin");
    command.stdout(Stdio::null()).process_group(0).kill_on_drop(true);
    command
}

/// Kills the process group with this id when it is dropped.
pub struct ProcessGroup(pub Option<u32>);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if let Some(group) = self.0.and_then(|id| Pid::from_raw(id.try_into().ok()?)) {
            // The group may be gone already.
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

/// Makes the kernel kill the command's process when the thread that starts it ends.
pub fn kill_with_parent(command: &mut Command) {
    // SAFETY: between fork and exec, the closure makes one system call and allocates nothing.
    unsafe { command.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::KILL))?)) };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_is_found_or_named_in_the_error() {
        assert_eq!(user_ids("root").unwrap(), (0, 0));
        let root = User::find("root").unwrap();
        assert!(root.groups.contains(&0) && root.home.is_absolute(), "{root:?}");
        assert_eq!(user_ids("no such user").unwrap_err().to_string(), "there is no user \"no such user\"");
    }
}
