//! Runs measurements that load BPF programs. They are cargo benches of the package `suite`, since the lab does not link
//! the product. Each writes its rows to a file.

use std::env;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use xtask::build::{Built, Profile, REDIRECTOR};
use xtask::step;

use crate::testbed;

/// Time after which a bench counts as hung.
const TIMEOUT: Duration = Duration::from_secs(3600);

/// The product, and the cargo benches that a run needs.
pub(super) struct Suite(Built);

impl Suite {
    /// Builds what is not built yet. Labs then run this build of the product, unless `REDIRECTOR_BIN` names another.
    pub(super) fn build(profile: Profile, benches: impl Iterator<Item = &'static str>) -> Result<Self> {
        if env::var_os("REDIRECTOR_BIN").is_none() {
            let redirector = profile.build(&[REDIRECTOR])?.program(REDIRECTOR)?.to_owned();
            testbed::BUILT_BINARY.get_or_init(|| redirector);
        }

        let targets: Vec<String> = benches.map(|bench| format!("--bench={bench}")).collect();
        if targets.is_empty() {
            return Ok(Self(Built::default()));
        }
        Built::by(profile.cargo(&["build"]).args(targets)).map(Self)
    }

    /// Runs the bench `target`, which writes its rows to `json`.
    pub(super) fn run(&self, target: &str, args: &[String], json: &Path) -> Result<()> {
        testbed::mount_bpffs()?;
        let mut bench = step::with_timeout(TIMEOUT, self.0.test(target)?);
        bench.current_dir(step::workspace()).env("REDIRECTOR_BIN", testbed::binary()?);
        let result = step::run(bench.args(args).arg("--json").arg(json));
        // A bench that gets a signal takes its labs down, but leaves the pins of its own programs.
        result.or_else(|error| testbed::remove_pins("redirector-bench-").and(Err(error)))
    }
}
