//! Development commands: set-up, builds, tests and packages.
//!
//! Every command waits for this crate to compile, so it has few dependencies, and none on the product. All that runs a
//! cluster is in the crate `lab`, which `launch` builds together with the product.
#![forbid(unsafe_code)]

pub mod arch;
pub mod build;
pub mod cli;
pub mod controller;
pub mod ebpf;
mod launch;
pub mod package;
pub mod prebuilt;
mod refresh;
pub mod setup;
mod sim;
pub mod step;
mod test;
pub mod user;
