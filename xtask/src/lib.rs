//! Development commands. This crate installs the BPF toolchain, so it cannot depend on `redirector`, which needs it.
#![forbid(unsafe_code)]

pub mod bench;
pub mod budget;
pub mod cards;
pub mod chaos;
pub mod cli;
pub mod demo;
pub mod ebpf;
pub mod kernel;
pub mod lab;
pub mod package;
pub mod setup;
pub mod sim;
pub mod step;
pub mod test;
pub mod traffic;
pub mod user;
pub mod vm;
