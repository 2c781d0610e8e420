//! Control groups (version 2) for hosts that manage their own, as a kubelet does.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

use super::{names_in, retry};

/// Creates a group unless it exists, and returns its directory.
pub(super) fn create(name: &str) -> Result<PathBuf> {
    let group = root().context("this machine has no cgroup v2 below /sys/fs/cgroup")?.join(name);
    fs::create_dir_all(&group).with_context(|| format!("cannot create {}", group.display()))?;
    Ok(group)
}

/// Removes the groups whose names start with `prefix`.
pub(super) fn remove_all(prefix: &str) -> Result<()> {
    let Some(root) = root() else { return Ok(()) };
    // A group is busy until its killed processes have ended.
    retry(|| names_in(root, prefix)?.iter().try_for_each(|name| remove(&root.join(name))))
}

fn remove(group: &Path) -> Result<()> {
    for name in names_in(group, "")?.iter().filter(|name| group.join(name).is_dir()) {
        remove(&group.join(name))?;
    }
    fs::remove_dir(group).with_context(|| format!("cannot remove {}", group.display()))
}

fn root() -> Option<&'static Path> {
    let mounts = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"].map(Path::new);
    mounts.into_iter().find(|mount| mount.join("cgroup.controllers").exists())
}
