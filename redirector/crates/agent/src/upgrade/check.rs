//! Preflight check of an upgrade: the old agent runs the new binary with `upgrade --dry-run`, before anything changes.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use redirector_base::net::reserved_port::BLOCK;
use redirector_dataplane::program::loader;
use redirector_health::backend::test_packets::PacketTest;
use redirector_policy::upgrade::turn::{Build, Checked, Digest};
use redirector_policy::version::{ClusterVersion, ProtocolVersion};
use rustix::fs::Mode;
use tokio::process::Command;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::process;
use super::store::{OWN_BINARY, Store, digest};
use crate::config::store as saved_config;

/// Time limit of the check. The kernel's verifier needs half a minute on a slow CPU.
const CHECK_TIMEOUT: Duration = Duration::from_secs(120);

/// Checks that this binary can run the member with this configuration file. Nothing that runs is touched.
pub fn check_own_binary(file: &Path) -> Result<Build> {
    let mut config = crate::config::load_running(file)?;
    saved_config::check_format(&config.node.data_dir)?;
    if !config.is_witness() {
        match saved_config::peek(&config.node.data_dir) {
            Ok(saved) => config = saved.content.for_node(&config, "the running configuration")?,
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(error).context("cannot read the running configuration"),
        }
        loader::verify(&config)?;
    }
    Ok(Build::own())
}

/// The check of a new binary, as the old agent starts it.
pub(super) struct Check {
    pub(super) store: Store,
    /// The member's configuration file.
    pub(super) file: PathBuf,
    /// The path that the operator has named.
    pub(super) binary: Option<PathBuf>,
    pub(super) cluster_version: ClusterVersion,
    pub(super) packet_test: Option<PacketTest>,
}

impl Check {
    /// Copies the new binary, and lets the copy check itself. Returns `None` if this agent runs that binary already.
    pub(super) async fn run(self) -> Result<Option<Checked>> {
        let Self { store, file, binary, cluster_version, packet_test } = self;
        let path = binary.clone().unwrap_or_else(process::installed);
        let copies = store.clone();
        let Some(digest) = spawn_blocking(move || copy_unless_own(&copies, binary.as_deref())).await?? else {
            return Ok(None);
        };
        let advice = format!("run `{} upgrade --dry-run` there to see why", path.display());
        let build = run_self_check(&store.binary(&digest), &file).await;
        let build = build.map_err(|error| anyhow::anyhow!("the new binary fails its check ({error:#}): {advice}"))?;
        build.protocol.check_upgrade_from(ProtocolVersion::OWN)?;
        ensure!(
            build.cluster_versions.contains(cluster_version),
            "the cluster version is {cluster_version}, but release {} supports only {}",
            build.release,
            build.cluster_versions
        );
        let reaches = spawn_blocking(move || packet_test.map(|test| test.run(BLOCK)).transpose()).await?;
        let reaches = reaches.context("cannot send test packets")?.unwrap_or_default();
        Ok(Some(Checked { digest, build, reaches }))
    }
}

fn copy_unless_own(store: &Store, named: Option<&Path>) -> Result<Option<Digest>> {
    let path = named.map_or_else(process::installed, Path::to_owned);
    if named.is_some() {
        check_trust(&path)?;
    }
    let mut binary = File::open(&path).with_context(|| format!("cannot open {}", path.display()))?;
    let new = store
        .save_binary(&mut binary)
        .with_context(|| format!("cannot copy {} to the data directory", path.display()))?;
    Ok((new != digest(Path::new(OWN_BINARY)).context("cannot read the running binary")?).then_some(new))
}

/// Checks a path that came from the Raft log, so that another host cannot make this one run an arbitrary program.
pub(super) fn check_trust(path: &Path) -> Result<()> {
    let has_name = path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"redirector"));
    ensure!(path.is_absolute() && has_name, "{} is no absolute path of a file `redirector…`", path.display());

    // From the root down, so that no other user can replace a part after its check.
    let parts: Vec<&Path> = path.ancestors().collect();
    for part in parts.into_iter().rev() {
        let name = part.display();
        let metadata = fs::symlink_metadata(part).with_context(|| format!("cannot open {}", path.display()))?;
        ensure!(!metadata.is_symlink(), "{name} is a symbolic link: write the path that it leads to");

        let is_owned = [0, rustix::process::geteuid().as_raw()].contains(&metadata.uid());
        let is_sticky = metadata.is_dir() && metadata.mode() & Mode::SVTX.bits() != 0;
        ensure!(
            is_owned && (is_sticky || metadata.mode() & 0o022 == 0),
            "other users can change {name}: install the binary as root, for example in /usr/local/bin"
        );
    }
    ensure!(path.is_file(), "{} is not a regular file", path.display());
    Ok(())
}

/// Runs the check of a binary. Its errors go to this agent's log only, since they may quote keys.
async fn run_self_check(binary: &Path, file: &Path) -> Result<Build> {
    let mut command = Command::new(binary);
    command.args(["upgrade", "--dry-run", "-o", "json", "--config"]).arg(file).stdin(Stdio::null()).kill_on_drop(true);
    let Ok(output) = timeout(CHECK_TIMEOUT, command.output()).await else { bail!("no result in {CHECK_TIMEOUT:?}") };
    let output = output.with_context(|| format!("cannot run {}", binary.display()))?;
    if !output.status.success() {
        tracing::error!("new binary failed its self-check: {}", String::from_utf8_lossy(&output.stderr).trim());
        bail!("{}", output.status);
    }
    serde_json::from_slice(&output.stdout).context("unknown output")
}
