//! The program that `cargo xtask` builds and starts for all commands that run a cluster.
#![forbid(unsafe_code)]

use std::fs;
use std::process::ExitCode;

use anyhow::Result;
use clap::Parser as _;
use lab::cli::Command;
use lab::kernel::{self, Matrix};
use lab::{bench, chaos, demo, nics, testbed, traffic};

fn main() -> ExitCode {
    xtask::step::exit_code(run(Command::parse()))
}

fn run(command: Command) -> Result<()> {
    match command {
        Command::Bench(args) => bench::command(args),
        Command::Chaos(args) => chaos::command(&args),
        Command::Sweep(args) => chaos::sweep::command(&args),
        Command::Lab(args) => testbed::command(args),
        Command::Demo(args) => demo::command(args),
        Command::Serve(args) => traffic::serve(args),
        Command::Kernels { test, all, record, skipped } => {
            let matrix = if all { Matrix::All } else { Matrix::OldestAndNewest };
            let product = if record { None } else { Some(testbed::binary()?) };
            let lines = kernel::check(matrix, &test, product.as_deref(), record)?;
            Ok(fs::write(skipped, lines.join("\n"))?)
        }
        Command::Nics { skipped } => {
            let lines = nics::check(&testbed::binary()?)?;
            Ok(fs::write(skipped, lines.join("\n"))?)
        }
    }
}
