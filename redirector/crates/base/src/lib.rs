//! What Redirector needs from the operating system: clock, files, sockets, netlink, threads and signals.
//!
//! This crate knows nothing of services or clusters, and builds without the BPF toolchain.
//!
//! Other code calls `rustix` and `socket2` itself. This crate has the calls for which they offer no safe function, so
//! that `unsafe` is needed only here and in the data plane.

pub mod boot;
pub mod bpf;
pub mod breaker;
pub mod clock;
pub mod error;
pub mod file;
pub mod kill_timer;
pub mod memory;
pub mod namespace;
pub mod net;
pub mod netlink;
pub mod proc;
pub mod process;
pub mod real_time;
pub mod sandbox;
pub mod signals;
pub mod systemd;
pub mod waker;
pub mod wall_clock;
pub mod worker;

/// Returns the error of a call to the C library that has returned a negative number.
fn checked<T: Default + PartialOrd>(result: T) -> std::io::Result<T> {
    if result < T::default() { Err(std::io::Error::last_os_error()) } else { Ok(result) }
}
