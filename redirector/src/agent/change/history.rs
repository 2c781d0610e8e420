//! Earlier versions of the configuration. Each node keeps those that it had in force in its data directory. The first
//! line of each file says who asked for the version.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use std::{fs, io};

use redirector_base::file;

use super::store::SavedConfig;

/// Number of versions that a node keeps.
const VERSIONS_MAX: usize = 50;

/// Who asked for a version that undoes one without a confirmation.
pub(super) const NOT_CONFIRMED: &str = "missing confirmation";

/// Start of the first line.
const CHANGED_BY: &str = "# Changed by ";

/// A version that this node had in force.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct OldVersion {
    /// When it came in force.
    pub at: SystemTime,
    /// Who asked for it, as `USER on NODE`. Empty if nobody knows.
    pub changed_by: String,
    /// The configuration.
    pub text: String,
}

fn directory(data: &Path) -> PathBuf {
    data.join("versions")
}

fn path(data: &Path, version: u64) -> PathBuf {
    directory(data).join(format!("{version}.toml"))
}

/// Stores a version that the cluster has committed, and removes the oldest one if there are too many.
///
/// # Errors
/// Fails if the disk fails.
pub(crate) fn store(data: &Path, config: &SavedConfig) -> io::Result<()> {
    if !config.is_committed || config.returned_to.is_some() {
        return Ok(());
    }
    fs::create_dir_all(directory(data))?;
    let path = path(data, config.version);
    let content = format!("{CHANGED_BY}{}\n{}", config.changed_by, config.text);
    if fs::read_to_string(&path).is_ok_and(|known| known == content) {
        return Ok(());
    }
    file::replace(&path, content.as_bytes(), file::SECRET)?;
    list(data)?.into_iter().rev().skip(VERSIONS_MAX).try_for_each(|old| fs::remove_file(self::path(data, old)))
}

/// Returns the numbers of all stored versions. The oldest is first.
///
/// # Errors
/// Fails if the data directory cannot be read.
pub(crate) fn list(data: &Path) -> io::Result<Vec<u64>> {
    let mut all = Vec::new();
    for entry in fs::read_dir(directory(data))? {
        let name = entry?.file_name();
        all.extend(name.to_str().and_then(|name| name.strip_suffix(".toml")?.parse::<u64>().ok()));
    }
    all.sort_unstable();
    Ok(all)
}

/// Returns a version.
///
/// # Errors
/// Fails if this node does not have it, or its file is damaged.
pub(crate) fn read(data: &Path, version: u64) -> io::Result<OldVersion> {
    let path = path(data, version);
    let (at, content) = (fs::metadata(&path)?.modified()?, fs::read_to_string(&path)?);
    let parts = content.strip_prefix(CHANGED_BY).and_then(|rest| rest.split_once('\n'));
    let damaged = || io::Error::new(io::ErrorKind::InvalidData, format!("{} is damaged", path.display()));
    let (changed_by, text) = parts.ok_or_else(damaged)?;
    Ok(OldVersion { at, changed_by: changed_by.to_owned(), text: text.to_owned() })
}

/// Returns for how long a version has been in force. `None` if this node does not have it, or its clock went back.
pub(crate) fn age(data: &Path, version: u64) -> Option<Duration> {
    fs::metadata(path(data, version)).ok()?.modified().ok()?.elapsed().ok()
}

/// Returns the version before one, and its text.
///
/// # Errors
/// Fails if this node does not have it.
pub(crate) fn before(data: &Path, version: u64) -> io::Result<(u64, String)> {
    let before = list(data)?.into_iter().rev().find(|known| *known < version);
    let before = before.ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "this node has no older version"))?;
    Ok((before, read(data, before)?.text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_versions_are_kept() {
        let data = std::env::temp_dir().join(format!("redirector-versions-{}", std::process::id()));
        let count = VERSIONS_MAX as u64 + 3;
        let config = |version, text: &str| {
            let (text, changed_by) = (text.to_owned(), "root on n1".to_owned());
            SavedConfig { version, text, changed_by, is_committed: true, ..SavedConfig::default() }
        };
        (1..=count).for_each(|version| store(&data, &config(version, &format!("# {version}"))).unwrap());
        store(&data, &config(count, "# repaired")).unwrap();
        // A node's own file, and an earlier text that is in force again, are no versions of the cluster.
        store(&data, &SavedConfig { is_committed: false, ..config(count, "# file") }).unwrap();
        store(&data, &SavedConfig { returned_to: Some(count - 1), ..config(count, "# returned") }).unwrap();
        assert_eq!(list(&data).unwrap(), (4..=count).collect::<Vec<_>>());
        let (oldest, newest) = (read(&data, 4).unwrap(), read(&data, count).unwrap());
        assert_eq!((oldest.text.as_str(), newest.text.as_str()), ("# 4", "# repaired"));
        assert_eq!(newest.changed_by, "root on n1");
        assert!(read(&data, 3).is_err());
        fs::write(path(&data, 4), "").unwrap();
        assert!(read(&data, 4).unwrap_err().to_string().contains("4.toml is damaged"));
        fs::remove_dir_all(data).unwrap();
    }
}
