//! Builds the controller for Kubernetes. It has a workspace of its own, so no other command compiles its dependencies.

use std::env;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Result, ensure};

use crate::arch::Arch;
use crate::build::{Built, CONTROLLER, Profile};
use crate::{step, user};

/// Makes cargo work on the controller's workspace.
pub(crate) const MANIFEST: &str = "--manifest-path=redirector/crates/kubernetes/Cargo.toml";

/// Returns the path of the controller: that in `REDIRECTOR_KUBERNETES_BIN`, or of a new build.
pub fn build(profile: Profile, arch: Arch) -> Result<PathBuf> {
    match env::var_os("REDIRECTOR_KUBERNETES_BIN") {
        Some(path) => Ok(path.into()),
        None => Ok(Built::by(&mut cargo(profile, arch)?)?.program(CONTROLLER)?.to_owned()),
    }
}

/// Checks its format and lints, and runs its unit tests.
pub(crate) fn check() -> Result<()> {
    step::run(step::cargo().args(["fmt", "--check", MANIFEST]))?;
    ensure!(has_clippy(), "clippy is missing: run `rustup component add clippy`");
    let built = Built::by(cargo(Profile::Dev, Arch::HOST)?.args(["--bins", "--tests"]))?;
    built.check_warnings()?;
    step::run(&mut Command::new(built.test("redirector-kubernetes")?))
}

fn cargo(profile: Profile, arch: Arch) -> Result<Command> {
    let mut cargo = arch.cargo_build()?;
    cargo.args(["--locked", MANIFEST, "--target-dir"]).arg(step::target().join("kubernetes"));
    if profile == Profile::Release {
        cargo.arg("--release");
    } else if has_clippy() {
        // Clippy is the compiler, since `cargo clippy` would process the large Kubernetes libraries a second time.
        cargo.env("RUSTC_WORKSPACE_WRAPPER", "clippy-driver");
    }
    Ok(cargo)
}

fn has_clippy() -> bool {
    step::read(user::command("clippy-driver").arg("--version")).is_ok()
}
