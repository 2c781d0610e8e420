//! Runs measurements that load BPF programs. They are cargo benches of the package `suite`, since the lab does not link
//! the product. Each writes its rows to a file.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use xtask::build::{Built, CALL_SERVER, Profile, REDIRECTOR};
use xtask::step;

use crate::testbed;

/// Time after which a bench counts as hung.
const TIMEOUT: Duration = Duration::from_secs(3600);

const POLL: Duration = Duration::from_millis(50);

/// The release build of the benches and the product.
pub(super) struct Suite {
    benches: Built,
    pub(super) redirector: PathBuf,
}

impl Suite {
    /// Builds what is not built yet.
    pub(super) fn build() -> Result<Self> {
        let redirector = Profile::Release.build(&[REDIRECTOR, CALL_SERVER])?.program(REDIRECTOR)?.to_owned();
        let benches = Built::by(&mut Profile::Release.cargo(&["build", "--bench=packet", "--bench=agents"]))?;
        Ok(Self { benches, redirector })
    }

    /// Runs the bench `target`, which writes its rows to `json`.
    pub(super) fn run(&self, target: &str, args: &[String], json: &Path) -> Result<()> {
        testbed::mount_bpffs()?;
        let mut bench = Command::new(self.benches.test(target)?);
        bench.current_dir(step::workspace()).env("REDIRECTOR_BIN", &self.redirector);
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
    testbed::take_down_abandoned()?;
    testbed::remove_pins(&format!("redirector-bench-{}-", child.id()))?;
    bail!("the bench did not end within {} s", timeout.as_secs())
}
