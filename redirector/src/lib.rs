//! The agent's library.
#![deny(missing_docs, unsafe_code)]

pub mod agent;
pub mod api;
pub mod cli;
pub mod cluster;
pub mod config;
#[allow(unsafe_code, reason = "it shares memory with the kernel; other system calls belong in `redirector_base`")]
pub mod dataplane;
pub mod health;
pub mod vip;

/// The BPF object: the XDP programs and their maps.
pub static OBJECT: &[u8] = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/redirector-ebpf"));
