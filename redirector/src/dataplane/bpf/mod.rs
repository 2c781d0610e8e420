//! Calls of `bpf(2)` that the BPF library lacks, and pins.

pub mod batch;
pub mod link;
pub(crate) mod map_in_map;
pub(crate) mod mmap;
pub(crate) mod pin_lock;
pub(crate) mod pinned;
mod syscall;
