//! A symlink to the configuration file of the loaded data plane, so that other commands need no `--config`.
//!
//! `load` and `run` write it, and `unload` removes it. It is in `/run`, so like the data plane it is gone at a reboot.

use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::{self, Path, PathBuf};
use std::{fs, io};

use redirector_config::NodeConfig;

/// Default path of the configuration.
pub(super) const CONFIG: &str = "/etc/redirector/node.toml";

/// Default directory of the control socket.
pub(super) const RUN_DIR: &str = "/run/redirector";

/// Name of the link in the default `run_dir`.
const LINK: &str = "config";

/// Returns the file that the link names, if both exist.
pub(super) fn read() -> Option<PathBuf> {
    read_in(Path::new(RUN_DIR))
}

fn read_in(directory: &Path) -> Option<PathBuf> {
    let link = directory.join(LINK);
    // An unprivileged witness may own the directory. It must not make root's commands read a file of its choice.
    let owner = fs::symlink_metadata(&link).ok()?.uid();
    let is_trusted = owner == 0 || owner == rustix::process::geteuid().as_raw();
    fs::read_link(link).ok().filter(|file| is_trusted && file.exists())
}

/// Records that a node runs from `file`. Returns whether commands find it from now on.
///
/// A node with its own `run_dir` is not recorded: it is one of several on this machine.
pub(super) fn write(file: &Path, node: &NodeConfig) -> bool {
    if node.run_dir != Path::new(RUN_DIR) {
        return file == Path::new(CONFIG);
    }
    let written = write_in(&node.run_dir, file);
    written.inspect_err(|error| tracing::warn!(%error, "cannot write {RUN_DIR}/{LINK}: commands need --config")).is_ok()
}

fn write_in(directory: &Path, file: &Path) -> io::Result<()> {
    remove_in(directory)?;
    if file == Path::new(CONFIG) {
        return Ok(());
    }
    fs::create_dir_all(directory)?;
    symlink(path::absolute(file)?, directory.join(LINK))
}

/// Removes the link of a node.
pub(super) fn remove(node: &NodeConfig) -> io::Result<()> {
    if node.run_dir == Path::new(RUN_DIR) { remove_in(&node.run_dir) } else { Ok(()) }
}

fn remove_in(directory: &Path) -> io::Result<()> {
    match fs::remove_file(directory.join(LINK)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_names_the_last_file_while_that_exists() {
        let scratch = tempfile::tempdir().unwrap();
        let directory = scratch.path().join("run");
        let [first, second] = ["first.toml", "second.toml"].map(|name| scratch.path().join(name));
        assert_eq!(read_in(&directory), None);
        for file in [&first, &second] {
            fs::write(file, "").unwrap();
            write_in(&directory, file).unwrap();
            assert_eq!(read_in(&directory).as_ref(), Some(file));
        }

        fs::remove_file(second).unwrap();
        assert_eq!(read_in(&directory), None);

        write_in(&directory, &first).unwrap();
        write_in(&directory, Path::new(CONFIG)).unwrap();
        assert_eq!(read_in(&directory), None, "the default file needs no link");
    }
}
