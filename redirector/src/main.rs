//! Parses the command line, and runs the command.
#![forbid(unsafe_code)]

use std::process::ExitCode;

fn main() -> ExitCode {
    redirector::cli::main(redirector::cli::Arguments::from_env())
}
