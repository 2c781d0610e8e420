//! The agent's side of the data plane: loads and attaches the programs, and writes the desired tables to their maps.
//!
//! ```text
//! Config ─ compile ─► DesiredTables ─ install ─► Maps (pinned) ◄─ load ─ embedded BPF object
//!                            └──── memory ──► MemoryTables (`why`, tests)
//! ```
//!
//! All decisions about packets are made in `redirector_ebpf`, none here.

pub mod bpf;
pub mod flows;
pub mod host_addresses;
pub mod maps;
pub mod network;
pub mod program;
