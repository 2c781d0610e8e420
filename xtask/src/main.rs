//! Development commands: `cargo xtask --help`.
#![forbid(unsafe_code)]

use std::process::ExitCode;

use clap::Parser as _;
use xtask::cli::Command;

fn main() -> ExitCode {
    xtask::step::exit_code(Command::parse().run())
}
