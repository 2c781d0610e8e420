//! Operations on any kind of socket.

use std::io;
use std::os::fd::{AsFd, AsRawFd};

use tokio::io::unix::AsyncFd;

use crate::checked;

/// Switches on an option that `socket2` and `rustix` do not know.
pub fn enable(socket: impl AsFd, level: i32, option: i32) -> io::Result<()> {
    let on: libc::c_int = 1;
    let socket = socket.as_fd().as_raw_fd();
    let size = size_of_val(&on) as u32;
    // SAFETY: pointer and size describe the live integer `on`.
    checked(unsafe { libc::setsockopt(socket, level, option, (&raw const on).cast(), size) }).map(drop)
}

/// Registers a non-blocking socket or file with the current runtime.
///
/// The bounds admit only types that own their descriptor. Do not replace it through
/// [`AsyncFd::get_mut`].
pub fn register<T: AsFd + AsRawFd + std::os::fd::IntoRawFd>(owner: T) -> io::Result<AsyncFd<T>> {
    // SAFETY: `AsyncFd` owns the owner of the descriptor, so the descriptor stays open.
    Ok(unsafe { AsyncFd::register(owner) }?)
}
