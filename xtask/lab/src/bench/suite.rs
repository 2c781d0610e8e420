//! Runs measurements that load BPF programs. They are cargo benches of the package `suite`, since the lab does not link
//! the product. Each writes its rows to a file.

use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use xtask::build::{Built, CALL_SERVER, Profile, REDIRECTOR};
use xtask::step;

use super::Scope;
use crate::testbed;

/// Time after which a bench counts as hung.
const TIMEOUT: Duration = Duration::from_secs(3600);

const POLL: Duration = Duration::from_millis(50);

/// The product, and the cargo benches that a run needs.
pub(super) struct Suite(Built);

impl Suite {
    /// Builds what is not built yet. Labs then run this build of the product.
    pub(super) fn build(profile: Profile, benches: impl Iterator<Item = &'static str>) -> Result<Self> {
        let redirector = profile.build(&[REDIRECTOR, CALL_SERVER])?.program(REDIRECTOR)?.to_owned();
        testbed::BUILT_BINARY.get_or_init(|| redirector);

        let targets: Vec<String> = benches.map(|bench| format!("--bench={bench}")).collect();
        if targets.is_empty() {
            return Ok(Self(Built::default()));
        }
        Built::by(profile.cargo(&["build"]).args(targets)).map(Self)
    }

    /// Runs the bench `target`, which writes its rows to `json`.
    pub(super) fn run(&self, target: &str, args: &[String], scope: Scope, json: &Path) -> Result<()> {
        testbed::mount_bpffs()?;
        let mut bench = Command::new(self.0.test(target)?);
        bench.current_dir(step::workspace()).env("REDIRECTOR_BIN", testbed::binary()?);
        if scope == Scope::Overview {
            // The screen at the end has its figures.
            bench.stdout(Stdio::null());
        }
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
