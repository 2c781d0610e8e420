//! Builds the workspace once, checked by clippy, and lists its executables.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use tempfile::TempDir;

use crate::step;

/// The two builds of the tests.
#[derive(Clone, Copy, Debug)]
pub(super) enum TestKind {
    /// Tests in the libraries. They are not optimised, which would take another minute.
    Unit,
    /// Tests in `tests/`. The product is optimised: clusters run side by side, and virtual machines emulate their CPU.
    Integration,
}

impl TestKind {
    /// Returns a cargo command for these tests. Clippy is the compiler, since `cargo clippy` would compile all
    /// dependencies again. So would another selection of packages, which changes their features.
    fn cargo(self, command: &[&str]) -> Command {
        let mut cargo = step::cargo();
        cargo.env("RUSTC_WORKSPACE_WRAPPER", "clippy-driver").args(command).arg("--workspace");
        cargo.args(match self {
            Self::Unit => ["--lib", "--exclude=suite", "--exclude=simulation"],
            Self::Integration => ["--test=*", "--config", "profile.dev.package.redirector.opt-level=1"],
        });
        cargo
    }
}

/// All programs and tests of the workspace.
#[derive(Debug)]
pub(super) struct Built {
    binaries: Vec<Binary>,
    warnings: usize,
    /// Directory of the files that describe the build to nextest.
    metadata: TempDir,
}

#[derive(Debug)]
struct Binary {
    /// Name of its target, as in `cargo test --test NAME`.
    name: String,
    is_test: bool,
    path: PathBuf,
}

impl Built {
    /// Builds everything.
    pub(super) fn build() -> Result<Self> {
        let metadata = tempfile::tempdir().context("cannot make a temporary directory")?;
        let mut built = Self { binaries: Vec::new(), warnings: 0, metadata };
        built.add(&mut TestKind::Integration.cargo(&["build", "--bins", "--bench=*"]))?;
        built.add(&mut TestKind::Unit.cargo(&["test", "--no-run"]))?;
        for kind in [TestKind::Unit, TestKind::Integration] {
            let mut list = kind.cargo(&["nextest", "list", "--list-type=binaries-only", "--message-format=json"]);
            fs::write(built.binaries_metadata(kind), step::read(&mut list)?)?;
        }
        let mut metadata = step::cargo();
        metadata.args(["metadata", "--format-version=1", "--no-deps"]);
        fs::write(built.cargo_metadata(), step::read(&mut metadata)?)?;
        Ok(built)
    }

    /// Runs a build, prints its warnings and errors, and adds its executables.
    fn add(&mut self, cargo: &mut Command) -> Result<()> {
        cargo.arg("--message-format=json").stdout(Stdio::piped());
        let mut child = cargo.spawn().context("run cargo")?;
        for line in BufReader::new(child.stdout.take().context("its output is piped")?).lines() {
            let message: Value = serde_json::from_str(&line?).context("read the messages of cargo")?;
            if let Some(text) = message["message"]["rendered"].as_str() {
                eprint!("{text}");
                self.warnings += 1;
            }
            self.binaries.extend(Binary::from_message(&message));
        }
        let status = child.wait()?;
        ensure!(status.success(), "the build failed: {status}");
        Ok(())
    }

    /// Fails if the compiler or clippy has warned.
    pub(super) fn check_warnings(&self) -> Result<()> {
        ensure!(self.warnings == 0, "the build printed {} warnings", self.warnings);
        Ok(())
    }

    pub(super) fn program(&self, name: &str) -> Result<&Path> {
        self.find(name, false).map(|binary| &*binary.path)
    }

    pub(super) fn test(&self, name: &str) -> Result<&Path> {
        self.find(name, true).map(|binary| &*binary.path)
    }

    pub(super) fn cargo_metadata(&self) -> PathBuf {
        self.metadata.path().join("cargo.json")
    }

    pub(super) fn binaries_metadata(&self, kind: TestKind) -> PathBuf {
        self.metadata.path().join(format!("{kind:?}.json"))
    }

    fn find(&self, name: &str, is_test: bool) -> Result<&Binary> {
        let binary = self.binaries.iter().find(|binary| binary.name == name && binary.is_test == is_test);
        binary.with_context(|| format!("cargo built no {} named `{name}`", if is_test { "test" } else { "program" }))
    }
}

impl Binary {
    /// Reads the executable from a message of cargo, if the message announces one. Benches are only checked.
    fn from_message(message: &Value) -> Option<Self> {
        if message["target"]["kind"][0] == "bench" {
            return None;
        }
        Some(Self {
            name: message["target"]["name"].as_str()?.to_owned(),
            is_test: message["profile"]["test"].as_bool()?,
            path: message["executable"].as_str()?.into(),
        })
    }
}
