//! Disk faults: gives a node a small file system for its data directory, which can freeze or fill up.
//!
//! A running agent keeps its open files, so mount the disk before the agent starts.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use super::Lab;
use crate::step;

const BYTES: u64 = 32 << 20;
const FILLER: &str = "filler";

impl Lab {
    /// Gives a node its own disk. Call this before the agent starts.
    pub fn give_disk(&self, node: &str) -> Result<()> {
        let directory = self.data(node)?;
        ensure!(!is_mounted(&directory)?, "{node} already has its own disk");
        fs::create_dir_all(&directory).with_context(|| format!("cannot make {}", directory.display()))?;
        let image = directory.with_extension("image");
        let made = File::create(&image).and_then(|file| file.set_len(BYTES));
        made.with_context(|| format!("cannot make {}", image.display()))?;
        tool("mkfs.ext4", &["-q", "-F"], &[&image])?;
        tool("mount", &["-o", "loop"], &[&image, &directory])
    }

    /// Blocks all writes to a node's disk until [`Lab::thaw`] or [`Lab::heal`].
    pub fn freeze(&self, node: &str) -> Result<()> {
        freeze(&self.disk(node)?)
    }

    pub fn thaw(&self, node: &str) -> Result<()> {
        thaw(&self.disk(node)?)
    }

    /// Fills a node's disk to the last byte, until [`Lab::empty`] or [`Lab::heal`]. Call it again to fill space that
    /// became free.
    pub fn fill(&self, node: &str) -> Result<()> {
        let filler = self.disk(node)?.join(FILLER);
        let file = File::options().create(true).append(true).open(&filler);
        // If the file cannot be created, the disk is full.
        let Ok(mut file) = file else { return Ok(()) };
        for size in [1 << 20, 1 << 12, 1] {
            while file.write_all(&vec![0; size]).is_ok() {}
        }
        Ok(())
    }

    /// Frees the space that [`Lab::fill`] used.
    pub fn empty(&self, node: &str) -> Result<()> {
        let filler = self.disk(node)?.join(FILLER);
        fs::remove_file(&filler).with_context(|| format!("cannot remove {}", filler.display()))
    }

    fn data(&self, node: &str) -> Result<PathBuf> {
        self.node(node)?;
        Ok(self.config_file(node).with_file_name("data"))
    }

    /// Returns a node's data directory. Fails if it is not its own disk.
    fn disk(&self, node: &str) -> Result<PathBuf> {
        let data = self.data(node)?;
        ensure!(is_mounted(&data)?, "{node} has no disk of its own: bring the lab up with --disks");
        Ok(data)
    }
}

/// Thaws and empties all disks of a lab.
pub(super) fn restore(directory: &Path) -> Result<()> {
    for disk in mounted_below(directory)? {
        // Fails if the disk is not frozen.
        let _ = thaw(&disk);
        let filler = disk.join(FILLER);
        if filler.exists() {
            fs::remove_file(&filler).with_context(|| format!("cannot remove {}", filler.display()))?;
        }
    }
    Ok(())
}

/// Thaws all disks of a lab: a process that waits for a frozen disk cannot end.
pub(super) fn thaw_all(directory: &Path) -> Result<()> {
    // Fails if a disk is not frozen.
    mounted_below(directory)?.iter().for_each(|disk| drop(thaw(disk)));
    Ok(())
}

/// Unmounts all disks of a lab, lazily.
pub(super) fn unmount_all(directory: &Path) -> Result<()> {
    mounted_below(directory)?.iter().try_for_each(|disk| tool("umount", &["-l"], &[disk]))
}

fn freeze(disk: &Path) -> Result<()> {
    tool("fsfreeze", &["-f"], &[disk])
}

fn thaw(disk: &Path) -> Result<()> {
    tool("fsfreeze", &["-u"], &[disk])
}

fn tool(program: &str, options: &[&str], paths: &[&Path]) -> Result<()> {
    step::read(Command::new(program).args(options).args(paths)).map(drop)
}

fn is_mounted(directory: &Path) -> Result<bool> {
    Ok(mounted_below(directory)?.iter().any(|mounted| mounted == directory))
}

/// Returns the mount points at a directory or below it.
fn mounted_below(directory: &Path) -> Result<Vec<PathBuf>> {
    let mounts = procfs::mounts().context("cannot read /proc/mounts")?;
    let points = mounts.into_iter().map(|mount| PathBuf::from(mount.fs_file));
    Ok(points.filter(|point| point.starts_with(directory)).collect())
}
