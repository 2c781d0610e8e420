//! Runs cargo so that commands share their builds, and lists the executables.
//!
//! Cargo compiles a dependency again if its features change, and they follow from the selected packages. So all builds of
//! a profile select packages with the same dependencies, and differ only in their targets.

use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::arch::Arch;
use crate::{ebpf, prebuilt, step, user};

/// How the workspace is compiled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Profile {
    /// For the demo, the lab, the simulation, the benchmarks and all tiers of tests.
    Dev,
    /// For packages, and `bench --release`.
    Release,
}

/// A program of the workspace.
#[derive(Clone, Copy, Debug)]
pub struct Program {
    package: &'static str,
    name: &'static str,
}

pub const REDIRECTOR: Program = Program { package: "redirector", name: "redirector" };
/// The example application for hot standby.
pub const CALL_SERVER: Program = Program { package: "redirector-client", name: "call-server" };
/// Lab, demo, chaos and benchmarks.
pub const LAB: Program = Program { package: "lab", name: "lab" };
/// The controller for Kubernetes. Only [`crate::controller`] can build it.
pub(crate) const CONTROLLER: Program = Program { package: "redirector-kubernetes", name: "redirector-kubernetes" };
pub const SIM: Program = Program { package: "simulation", name: "sim" };

impl Profile {
    /// Returns a cargo command for this profile. The caller adds targets, and their packages.
    pub fn cargo(self, command: &[&str]) -> Command {
        let mut cargo = step::cargo();
        // `suite` depends on the product and the lab.
        cargo.args(command).args(["--locked", "--package=suite"]).args(self.flags());
        if self == Self::Dev {
            // `packets` adds the dependencies of unit tests.
            cargo.arg("--package=packets");
        }
        cargo
    }

    pub fn build(self, programs: &[Program]) -> Result<Built> {
        let mut cargo = self.cargo(&["build"]);
        for program in programs {
            cargo.args(["--package", program.package, "--bin", program.name]);
        }
        Built::by(&mut cargo)
    }

    /// Returns the command that builds the product for an architecture. The caller may add tests of the suite.
    pub(crate) fn product_for(self, arch: Arch) -> Result<Command> {
        let mut cargo = arch.cargo_build()?;
        cargo.args(["--locked", "--package=suite"]).args(self.flags());
        cargo.args(["--package", REDIRECTOR.package, "--bin", REDIRECTOR.name]);
        Ok(cargo)
    }

    fn flags(self) -> &'static [&'static str] {
        match self {
            Self::Dev => &[],
            Self::Release => &["--release"],
        }
    }
}

/// The result of a build.
#[derive(Debug, Default)]
pub struct Built {
    executables: Vec<Executable>,
    warnings: usize,
}

#[derive(Debug)]
struct Executable {
    /// Name of its target, as in `cargo test --test NAME`.
    name: String,
    /// Whether it is a test or a bench.
    is_test: bool,
    path: PathBuf,
}

impl Built {
    /// Runs a build, and prints its warnings and errors.
    pub fn by(cargo: &mut Command) -> Result<Self> {
        let mut built = Self::default();
        let mut child = cargo.arg("--message-format=json").stdout(Stdio::piped()).spawn().context("run cargo")?;
        for line in BufReader::new(child.stdout.take().context("its output is piped")?).lines() {
            let message: Value = serde_json::from_str(&line?).context("read the messages of cargo")?;
            if let Some(text) = message["message"]["rendered"].as_str() {
                eprint!("{text}");
                built.warnings += 1;
            }
            built.executables.extend(Executable::from_message(&message));
        }
        let status = child.wait()?;
        ensure!(status.success(), "the build failed: {status}");
        Ok(built)
    }

    /// Fails if the compiler or clippy has warned.
    pub(crate) fn check_warnings(&self) -> Result<()> {
        ensure!(self.warnings == 0, "the build printed {} warnings", self.warnings);
        Ok(())
    }

    /// Returns the path of a program.
    pub fn program(&self, program: Program) -> Result<&Path> {
        self.find(program.name, false)
    }

    /// Returns the path of a test or a bench.
    pub fn test(&self, name: &str) -> Result<&Path> {
        self.find(name, true)
    }

    fn find(&self, name: &str, is_test: bool) -> Result<&Path> {
        let found = self.executables.iter().find(|one| one.name == name && one.is_test == is_test);
        Ok(&found.with_context(|| format!("cargo did not build `{name}`"))?.path)
    }
}

impl Executable {
    /// Reads the executable from a message of cargo, if the message announces one.
    fn from_message(message: &Value) -> Option<Self> {
        Some(Self {
            name: message["target"]["name"].as_str()?.to_owned(),
            is_test: message["profile"]["test"].as_bool()?,
            path: message["executable"].as_str()?.into(),
        })
    }
}

/// Returns the path of one of the BPF objects: the checked-in one, or a new one if the sources have changed.
pub fn bpf_object(object: &str) -> Result<PathBuf> {
    if prebuilt::is_current(step::workspace())? {
        return Ok(prebuilt::path(step::workspace(), object));
    }
    let target = step::target();
    let toolchain = ebpf::Toolchain::find()?;
    let _lock = user::with_file_rights(|| ebpf::lock(&target))?;
    ebpf::build(&toolchain, object, step::workspace(), &target, user::command)
}
