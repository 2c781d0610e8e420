//! The commands of the program `lab`. Each installs and builds what it needs, and passes its command line on.

use std::env;
use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use anyhow::{Context as _, Result};

use crate::build::{Built, CALL_SERVER, LAB, Profile, REDIRECTOR};
use crate::setup::{self, Purpose};
use crate::user;

/// Arguments that only `lab` parses.
#[derive(clap::Args, Debug)]
#[command(disable_help_flag = true)]
pub struct Args {
    /// Run this command with --help to list them.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<OsString>,
}

impl Args {
    fn has(&self, word: &str) -> bool {
        self.arguments.iter().any(|argument| argument == word)
    }

    fn asks_for_help(&self) -> bool {
        self.has("--help") || self.has("-h")
    }

    /// Returns whether the user has named a product that is built already.
    fn brings_product(&self) -> bool {
        let is_option = |argument: &OsString| argument.as_encoded_bytes().starts_with(b"--program");
        self.arguments.iter().any(is_option) || env::var_os("REDIRECTOR_BIN").is_some()
    }
}

/// Runs `cargo xtask demo`.
pub(crate) fn demo(args: &Args) -> Result<()> {
    if args.asks_for_help() {
        return without_product();
    }
    if args.has("kubernetes") {
        return with_product(args, Purpose::KubernetesDemo, Profile::Dev);
    }
    let purpose = if args.has("standby") { Purpose::StandbyDemo } else { Purpose::Demo };
    with_product(args, purpose, Profile::Dev)
}

/// Runs `cargo xtask lab`. Only `up` builds the product, so that its binary does not change under a running lab.
pub(crate) fn lab(args: &Args) -> Result<()> {
    let is_up = args.has("up") && !args.has("exec");
    if !is_up || args.asks_for_help() {
        return without_product();
    }
    with_product(args, if args.has("--disks") { Purpose::Chaos } else { Purpose::Demo }, Profile::Dev)
}

/// Runs `cargo xtask chaos`.
pub(crate) fn chaos(args: &Args) -> Result<()> {
    if args.asks_for_help() {
        return without_product();
    }
    let has_group = args.has("standby") || args.has("--site=standby");
    with_product(args, if has_group { Purpose::StandbyChaos } else { Purpose::Chaos }, Profile::Dev)
}

/// Runs `cargo xtask bench`. Measurements that need other programs install them.
pub(crate) fn bench(args: &Args) -> Result<()> {
    if args.asks_for_help() || args.has("--from") {
        return without_product();
    }
    let profile = if args.has("--release") { Profile::Release } else { Profile::Dev };
    with_product(args, Purpose::Demo, profile)
}

fn with_product(args: &Args, purpose: Purpose, profile: Profile) -> Result<()> {
    user::become_root(setup::WHY_ROOT)?;
    if args.brings_product() {
        setup::install_programs(purpose)?;
        return exec(&profile.build(&[LAB])?);
    }
    exec(&setup::install_during(purpose, || profile.build(&[REDIRECTOR, CALL_SERVER, LAB]))?)
}

fn without_product() -> Result<()> {
    exec(&Profile::Dev.build(&[LAB])?)
}

/// Replaces this process by `lab`, which must get Ctrl-C to take its hosts down.
fn exec(built: &Built) -> Result<()> {
    let lab = built.program(LAB)?;
    Err(Command::new(lab).args(env::args_os().skip(1)).exec()).with_context(|| format!("cannot run {}", lab.display()))
}
