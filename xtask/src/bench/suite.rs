//! Runs measurements that load BPF programs. They are cargo benches of the package `suite`, since `xtask` must build
//! without the BPF toolchain. Each writes its rows to a file.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::Value;

use crate::{lab, step};

/// Time after which a bench counts as hung.
const TIMEOUT: Duration = Duration::from_secs(3600);

const POLL: Duration = Duration::from_millis(50);

/// Paths of the built benches, by name.
pub(super) struct Suite(BTreeMap<String, PathBuf>);

impl Suite {
    /// Builds the benches and the program `redirector`. One cargo call builds both, since cargo would build common
    /// dependencies twice with different features.
    pub(super) fn build() -> Result<Self> {
        let mut cargo = step::cargo();
        cargo.args(["build", "--release", "--message-format=json-render-diagnostics"]);
        cargo.args(["--package", "redirector", "--package", "suite", "--bin", "redirector"]);
        cargo.args(["--package", "redirector-client", "--bin", "call-server"]);
        cargo.args(["--bench", "packet", "--bench", "agents"]);
        let messages = step::read(cargo.stderr(Stdio::inherit()))?;
        let executable = |line: &str| {
            let message: Value = serde_json::from_str(line).ok()?;
            let path = PathBuf::from(message["executable"].as_str()?);
            Some((message["target"]["name"].as_str()?.to_owned(), path))
        };
        Ok(Self(messages.lines().filter_map(executable).collect()))
    }

    /// Returns the path of a built bench or program.
    pub(super) fn path(&self, name: &str) -> Result<&PathBuf> {
        self.0.get(name).with_context(|| format!("cargo built no {name}"))
    }

    /// Runs the bench `target`, which writes its rows to `json`.
    pub(super) fn run(&self, target: &str, args: &[String], json: &Path) -> Result<()> {
        lab::mount_bpffs()?;
        let mut bench = Command::new(self.path(target)?);
        bench.current_dir(step::workspace()).env("REDIRECTOR_BIN", self.path("redirector")?);
        run_with_timeout(bench.args(args).arg("--json").arg(json), TIMEOUT)
    }
}

/// Runs a bench with a time limit. After that, kills it and removes its labs and pins.
fn run_with_timeout(bench: &mut Command, timeout: Duration) -> Result<()> {
    let mut child = bench.spawn().with_context(|| format!("run {}", bench.get_program().display()))?;
    let until = Instant::now() + timeout;
    while Instant::now() < until {
        if let Some(status) = child.try_wait()? {
            ensure!(status.success(), "{status}");
            return Ok(());
        }
        thread::sleep(POLL);
    }
    child.kill().and_then(|()| child.wait()).context("cannot kill the bench")?;
    lab::take_down_abandoned()?;
    lab::remove_pins(&format!("redirector-bench-{}-", child.id()))?;
    bail!("the bench did not end within {} s", timeout.as_secs())
}
