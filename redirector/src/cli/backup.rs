//! `backup`: saves the cluster's committed state in a file, for `init --from`.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use redirector_base::file;
use redirector_base::file::SECRET;
use redirector_policy::state::backup::{self, BackupError};

use super::outcome::Outcome;
use super::target::NodeArgs;

#[derive(Debug, clap::Args)]
pub(super) struct Backup {
    /// File to write. It replaces only an earlier backup of this cluster. It contains the cluster's key if the
    /// configuration does.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    #[command(flatten)]
    node: NodeArgs,
}

impl Backup {
    pub(super) fn run(self, outcome: &mut Outcome) -> Result<()> {
        let sealed = self.node.agent()?.client().backup()?;
        let backup = backup::Backup::open(&sealed)?;
        ensure_replaceable(&self.file, &backup)?;
        let name = self.file.display();
        let is_new = !fs::read(&self.file).is_ok_and(|old| old == sealed);
        file::replace(&self.file, &sealed, SECRET).with_context(|| format!("cannot write {name}"))?;
        outcome.changed = is_new;
        outcome.set("version", backup.version.0);
        println!("{name}: cluster {}, version {}, {} members", backup.cluster, backup.version, backup.members.len());
        Ok(())
    }
}

/// Fails if the file holds anything but an earlier backup of this cluster. After a reinstallation, a scheduled backup
/// would otherwise overwrite the last good one with that of an empty cluster.
fn ensure_replaceable(file: &Path, new: &backup::Backup) -> Result<()> {
    if !fs::metadata(file).is_ok_and(|found| found.len() > 0) {
        return Ok(());
    }
    let name = file.display();
    let advice = "choose another file, or remove this one";
    let bytes = redirector_config::named_file::read(file).with_context(|| format!("cannot read {name}"))?;
    let old = match backup::Backup::open(&bytes) {
        Ok(old) => old,
        Err(BackupError::Newer(format)) => bail!("{name} is a backup of format {format}, by another release: {advice}"),
        Err(_) => bail!("{name} exists, and is no backup: {advice}"),
    };
    ensure!(
        old.cluster == new.cluster && old.version <= new.version,
        "{name} has version {} of cluster {}, and this node has version {} of cluster {}: {advice}",
        old.version,
        old.cluster,
        new.version,
        new.cluster
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use redirector_config::ConfigVersion;
    use redirector_policy::state::ClusterState;

    use super::*;

    #[test]
    fn only_an_earlier_backup_of_the_cluster_is_replaced() {
        let backup = |cluster, version| backup::Backup {
            version: ConfigVersion(version),
            ..backup::Backup::of(cluster, &ClusterState::default())
        };
        let file = tempfile::NamedTempFile::new().unwrap();
        for (old, is_replaced) in [
            (Vec::new(), true),
            (backup(1, 5).seal().unwrap(), true),
            (backup(1, 6).seal().unwrap(), false),
            (backup(2, 4).seal().unwrap(), false),
            (br#"{"format": 2}"#.to_vec(), false),
            (b"[[vip]]".to_vec(), false),
        ] {
            fs::write(&file, old).unwrap();
            assert_eq!(ensure_replaceable(file.path(), &backup(1, 5)).is_ok(), is_replaced);
        }
    }
}
