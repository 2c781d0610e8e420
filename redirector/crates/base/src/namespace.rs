//! Moves the calling thread into other Linux namespaces.

use std::io;
use std::os::fd::AsFd;

use rustix::thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space, unshare_unsafe};

/// Moves this thread into a new network namespace.
pub fn create_network() -> io::Result<()> {
    unshare(UnshareFlags::NEWNET)
}

/// Moves this thread into a new mount namespace.
pub fn create_mounts() -> io::Result<()> {
    unshare(UnshareFlags::NEWNS)
}

/// Puts the next children of this thread into a new PID namespace. The first one is its init process.
pub(crate) fn create_processes() -> io::Result<()> {
    unshare(UnshareFlags::NEWPID)
}

/// Moves this thread into the network namespace that a file stands for.
pub fn enter_network(namespace: impl AsFd) -> io::Result<()> {
    Ok(move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?)
}

fn unshare(namespace: UnshareFlags) -> io::Result<()> {
    // SAFETY: no caller passes `FILES`, so all threads keep the same file descriptors.
    Ok(unsafe { unshare_unsafe(namespace) }?)
}
