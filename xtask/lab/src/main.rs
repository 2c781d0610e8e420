//! The program that `cargo xtask` builds and starts for all commands that run a cluster.
#![forbid(unsafe_code)]

use std::process::ExitCode;

use clap::Parser as _;
use lab::cli::Command;

fn main() -> ExitCode {
    xtask::step::exit_code(Command::parse().run())
}
