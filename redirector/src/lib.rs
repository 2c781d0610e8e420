//! The agent's library.
#![deny(missing_docs)]

pub mod agent;
pub mod bfd;
pub mod breaker;
pub mod cli;
pub mod config;
pub mod consensus;
pub mod dataplane;
pub mod doctor;
mod ethtool;
pub mod event_log;
mod file;
pub mod host_health;
pub mod liveness;
mod logging;
pub mod netlink;
mod node_names;
pub mod ownership;
pub mod paths;
pub mod pki;
pub mod pool;
pub mod process_signals;
pub mod replication;
pub mod shedding;
pub mod supervisor;
pub mod transport;
pub mod vip;
pub mod waker;

/// The BPF object: the XDP programs and their maps.
pub static OBJECT: &[u8] = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/redirector-ebpf"));
