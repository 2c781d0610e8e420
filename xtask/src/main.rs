//! Development commands: `cargo xtask --help`.
#![forbid(unsafe_code)]

use std::process::ExitCode;

use clap::Parser as _;
use xtask::cli::Command;
use xtask::{launch, package, refresh, setup, sim, step, test};

fn main() -> ExitCode {
    step::exit_code(match Command::parse() {
        Command::Setup { purpose } => setup::command(purpose),
        Command::BuildEbpf(args) => refresh::command(&args),
        Command::Package(args) => package::command(&args),
        Command::Test(args) => test::command(&args),
        Command::Sim(args) => sim::command(&args),
        Command::Demo(args) => launch::demo(&args),
        Command::Lab(args) => launch::lab(&args),
        Command::Chaos(args) | Command::Sweep(args) => launch::chaos(&args),
        Command::Bench(args) => launch::bench(&args),
    })
}
