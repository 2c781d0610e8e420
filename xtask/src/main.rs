//! Development commands: `cargo xtask --help`.
#![forbid(unsafe_code)]

use std::process::ExitCode;

use clap::Parser as _;
use xtask::cli::Command;
use xtask::{bench, chaos, demo, lab, package, setup, sim, test, traffic};

fn main() -> ExitCode {
    let result = match Command::parse() {
        Command::Setup { purpose } => setup::command(purpose),
        Command::BuildEbpf => test::build_ebpf(),
        Command::Package(args) => package::command(&args),
        Command::Test(args) => test::command(&args),
        Command::Bench(args) => bench::command(args),
        Command::Sim(args) => sim::command(&args),
        Command::Chaos(args) => chaos::command(&args),
        Command::Lab(args) => lab::command(args),
        Command::Demo(args) => demo::command(args),
        Command::Serve(args) => traffic::serve(args),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}
