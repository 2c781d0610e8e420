//! The desired content of the BPF maps, and the traits that read and write them. Nothing here makes a system call.
//!
//! | module | has |
//! |---|---|
//! | [`desired`] | the content of all maps, computed from a configuration |
//! | [`committed`] | the writes of slots and Maglev entries, in a safe order |
//! | [`liveness`], [`paths`] | access to heartbeats and alive bits |
//! | [`flows`], [`scan_result`] | what XDP has recorded about connections |
//!
//! `redirector-dataplane` implements the traits, for the kernel's maps and for maps in memory.
#![deny(unsafe_code)]

pub mod address;
pub mod committed;
pub mod desired;
pub mod error;
pub mod flows;
pub mod liveness;
pub mod paths;
pub mod scan_result;
