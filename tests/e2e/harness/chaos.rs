//! Runs `cargo xtask chaos` and `cargo xtask sweep` within a test.

use anyhow::Result;
use clap::Parser as _;
use lab::cli::Command;

/// Runs a round of chaos, with further options.
pub(crate) fn chaos(site: &str, seed: u64, round: u64, options: &[&str]) -> Result<()> {
    let arguments = ["xtask", "chaos", "--site", site, "--seed", &seed.to_string(), "--round", &round.to_string()];
    Command::try_parse_from([&arguments, options].concat())?.run()
}

/// Runs the cases whose name contains one of these texts, or else all.
pub(crate) fn sweep(site: &str, cases: &[&str]) -> Result<()> {
    Command::try_parse_from([&["xtask", "sweep", "--site", site], cases].concat())?.run()
}
