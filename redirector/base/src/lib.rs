//! What Redirector needs from the operating system: clock, files, sockets, netlink and signals.
//!
//! This crate knows nothing of services or clusters, and builds without the BPF toolchain.
#![deny(missing_docs)]

pub mod boot;
pub mod breaker;
pub mod clock;
pub mod event_log;
pub mod file;
pub mod net;
#[cfg(feature = "tokio")]
pub mod netlink;
pub mod node_name;
pub mod proc;
pub mod real_time;
#[cfg(feature = "tokio")]
pub mod signals;
pub mod waker;
