//! Users, child processes and the resources of threads.

use std::ffi::CString;
use std::mem::MaybeUninit;
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::{io, ptr};

use rustix::process::{Signal, geteuid, set_parent_process_death_signal};
use rustix::thread::{CapabilitySet, CapabilitySets, capabilities, set_capabilities};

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
    if user != 0 {
        let none = CapabilitySet::empty();
        let sets = CapabilitySets { effective: none, permitted: none, inheritable: none };
        // SAFETY: between fork and exec, the closure makes one system call and allocates nothing.
        unsafe { command.pre_exec(move || Ok(set_capabilities(None, sets)?)) };
    }
}

/// Returns the ids of a user and of its group. It may block for long, since the list of users may be on a server.
pub fn user_ids(user: &str) -> io::Result<(u32, u32)> {
    let name = CString::new(user)?;
    let (mut entry, mut found) = (MaybeUninit::<libc::passwd>::uninit(), ptr::null_mut());
    let mut buffer = [0; 4096];
    // SAFETY: all pointers are valid for the call, and the buffer has the given length. Afterwards `found` is null, or
    // points to the filled entry.
    let (error, found) = unsafe {
        let error =
            libc::getpwnam_r(name.as_ptr(), entry.as_mut_ptr(), buffer.as_mut_ptr(), buffer.len(), &raw mut found);
        (error, found.as_ref())
    };
    match (error, found) {
        (0, Some(entry)) => Ok((entry.pw_uid, entry.pw_gid)),
        (0, None) => Err(io::Error::new(io::ErrorKind::NotFound, format!("there is no user {user:?}"))),
        (error, _) => Err(io::Error::from_raw_os_error(error)),
    }
}

/// Sets the user and the group whose rights to files this thread has. Returns the previous ones.
pub fn set_file_ids(user: u32, group: u32) -> (u32, u32) {
    // SAFETY: both calls take an integer, and change only this thread.
    unsafe { (libc::setfsuid(user) as u32, libc::setfsgid(group) as u32) }
}

/// Makes the kernel kill the command's process when the thread that starts it ends.
pub fn kill_with_parent(command: &mut Command) {
    // SAFETY: between fork and exec, the closure makes one system call and allocates nothing.
    unsafe { command.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::KILL))?)) };
}

/// Returns how often the scheduler has taken the CPU from this thread.
pub fn involuntary_switches() -> i64 {
    // SAFETY: all bytes zero is a valid `rusage`, and the call writes only that.
    let usage = unsafe {
        let mut usage: libc::rusage = std::mem::zeroed();
        libc::getrusage(libc::RUSAGE_THREAD, &raw mut usage);
        usage
    };
    usage.ru_nivcsw
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_is_found_or_named_in_the_error() {
        assert_eq!(user_ids("root").unwrap(), (0, 0));
        assert_eq!(user_ids("no such user").unwrap_err().to_string(), "there is no user \"no such user\"");
    }
}
