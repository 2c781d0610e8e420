//! The agent's side of the data plane: computes the desired content of the BPF maps and writes it.
//!
//! ```text
//! Config ─ desired ─► DesiredTables ─ install ─► Maps (pinned) ◄─ load ─ embedded BPF object
//!                            └──── memory ──► MemoryTables (`why`, tests)
//! ```
//!
//! All decisions about packets are made in `redirector_ebpf`, none here.

pub mod address;
pub mod attach;
pub mod batch;
pub mod bpf_log;
pub mod cluster_tables;
pub mod desired;
pub mod flow_scan;
pub mod flows;
pub mod host_addresses;
pub mod install;
pub mod link;
pub mod liveness;
pub mod load;
mod load_error;
mod map_in_map;
pub mod maps;
pub mod memory;
mod mmap;
pub mod offloads;
pub mod paths;
pub mod pin_lock;
pub mod pinned;
pub mod registry;
pub mod service_cache;
mod syscall;
