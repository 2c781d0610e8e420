//! The agent's side of the data plane: computes the desired content of the BPF maps and writes it.
//!
//! ```text
//! Config ─ desired ─► DesiredTables ─ install ─► Maps (pinned) ◄─ load ─ embedded BPF object
//!                            └──── memory ──► MemoryTables (`why`, tests)
//! ```
//!
//! All decisions about packets are made in `redirector_ebpf`, none here.
#![deny(missing_docs)]

pub mod bpf;
pub mod desired;
pub mod flows;
pub mod maps;
pub mod program;
