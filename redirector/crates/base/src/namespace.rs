//! Moves the calling thread into other Linux namespaces, and identifies its network namespace.

use std::io;
use std::os::fd::{AsFd, AsRawFd as _};
use std::os::unix::net::UnixDatagram;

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

/// Returns the number of this thread's network namespace. Unlike its inode, no later namespace gets it. Needs Linux 5.14.
pub(crate) fn network_cookie() -> io::Result<u64> {
    let socket = UnixDatagram::unbound()?;
    let mut cookie = 0u64;
    let mut size = size_of::<u64>() as libc::socklen_t;
    let value = (&raw mut cookie).cast();
    // SAFETY: pointer and size describe the live `cookie`.
    let result =
        unsafe { libc::getsockopt(socket.as_raw_fd(), libc::SOL_SOCKET, libc::SO_NETNS_COOKIE, value, &raw mut size) };
    if result == 0 { Ok(cookie) } else { Err(io::Error::last_os_error()) }
}

fn unshare(namespace: UnshareFlags) -> io::Result<()> {
    // SAFETY: no caller passes `FILES`, so all threads keep the same file descriptors.
    Ok(unsafe { unshare_unsafe(namespace) }?)
}
