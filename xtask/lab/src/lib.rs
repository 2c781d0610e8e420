//! Real clusters on one machine, for the demo, the tests, chaos and the benchmarks.
#![forbid(unsafe_code)]

pub mod bench;
pub mod budget;
pub mod chaos;
pub mod cli;
pub mod demo;
mod kernel;
mod nics;
pub mod testbed;
pub mod traffic;
mod vm;
pub mod workload;
