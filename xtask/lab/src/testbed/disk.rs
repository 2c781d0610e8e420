//! Disk faults: gives a node an ext4 file system for its data directory. It can freeze, fill up, lose unsynced data in a
//! power cut, and return to an older image.
//!
//! A running agent keeps its open files, so mount the disk before the agent starts.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Context as _, Result, bail, ensure};
use rustix::fs::{major, minor};
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use xtask::step;

use super::Lab;

/// Size of a disk that is quick to fill.
const SMALL_BYTES: u64 = 32 << 20;
const FILLER: &str = "filler";

/// Attempts to copy an image between two writes of the kernel. It writes back only every few seconds.
const COPY_TRIES: u32 = 100;
/// Index of the requests in flight, in a block device's file `stat`.
const IN_FLIGHT: usize = 8;

impl Lab {
    /// Gives a node its own small disk. Call this before the agent starts.
    pub fn give_disk(&self, node: &str) -> Result<()> {
        self.give_disk_of(node, SMALL_BYTES)
    }

    /// As [`Lab::give_disk`], with a size. Only the blocks that were written take memory.
    pub(crate) fn give_disk_of(&self, node: &str, bytes: u64) -> Result<()> {
        let directory = self.data(node)?;
        ensure!(!is_mounted(&directory)?, "{node} already has its own disk");
        fs::create_dir_all(&directory).with_context(|| format!("cannot make {}", directory.display()))?;
        let image = image_of(&directory);
        let made = File::create(&image).and_then(|file| file.set_len(bytes));
        made.with_context(|| format!("cannot make {}", image.display()))?;
        tool("mkfs.ext4", &["-q", "-F"], &[&image])?;
        mount_image(&directory)
    }

    /// As [`Lab::kill`], and the node's disk loses all that was not synced. The disk is then mounted again, so that a
    /// test can read and change it before [`Lab::boot`] or [`Lab::heal`].
    pub fn cut_power(&self, node: &str) -> Result<Instant> {
        let disk = self.disk(node)?;
        // Fails if the disk is not frozen. A process that waits for a frozen disk cannot end.
        let _ = thaw(&disk);
        let died = self.kill(node)?;

        let next = disk.with_extension("next");
        copy_device(&disk, &next)?;
        swap_image(&disk, &next)?;
        Ok(died)
    }

    /// Cuts the power of all nodes at the same moment, so that no node can react to the death of another.
    pub fn cut_all_power(&self) -> Result<()> {
        let nodes: Vec<String> = self.nodes().into_iter().filter(|node| !self.is_dead(node)).collect();
        let mut processes = Vec::new();
        for node in &nodes {
            self.disk(node)?;
            processes.extend(self.processes_of(node)?);
        }
        processes.iter().for_each(|process| process.signal(libc::SIGSTOP));
        nodes.iter().try_for_each(|node| self.cut_power(node).map(drop))
    }

    /// Saves an image of a node's disk, as a snapshot of a running host. It replaces the last one.
    pub fn save_disk(&self, node: &str) -> Result<()> {
        let disk = self.disk(node)?;
        freeze(&disk)?;
        let copied = copy_image(&image_of(&disk), &snapshot_of(&disk));
        thaw(&disk).and(copied)
    }

    /// Replaces a node's disk by the image of [`Lab::save_disk`]. Cuts its power first, unless it is dead.
    pub fn restore_disk(&self, node: &str) -> Result<()> {
        let disk = self.disk(node)?;
        ensure!(snapshot_of(&disk).exists(), "no image of the disk of {node} was saved");
        if !self.is_dead(node) {
            self.cut_power(node)?;
        }
        let next = disk.with_extension("next");
        copy_image(&snapshot_of(&disk), &next)?;
        swap_image(&disk, &next)
    }

    /// Blocks all writes to a node's disk until [`Lab::thaw`] or [`Lab::heal`].
    pub fn freeze(&self, node: &str) -> Result<()> {
        freeze(&self.disk(node)?)
    }

    /// Ends [`Lab::freeze`].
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

    /// Mounts a node's disk read-only, as after an error of its file system. No file on it may be open for writing.
    pub fn write_protect(&self, node: &str) -> Result<()> {
        tool("mount", &["-o", "remount,ro"], &[&self.disk(node)?])
    }

    /// Ends [`Lab::write_protect`].
    pub fn allow_writes(&self, node: &str) -> Result<()> {
        tool("mount", &["-o", "remount,rw"], &[&self.disk(node)?])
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

/// Mounts a tmpfs on a lab's directory. `/run` may be on a disk, where a build delays the agents' `fsync` by seconds.
pub(super) fn keep_in_memory(directory: &Path) -> Result<()> {
    mount("tmpfs", directory, "tmpfs", MountFlags::empty(), c"mode=755")
        .with_context(|| format!("cannot mount a tmpfs on {}", directory.display()))
}

/// Unmounts all that is mounted below a directory, and then the directory itself, lazily.
pub(super) fn unmount_all(directory: &Path) -> Result<()> {
    for point in mounted_below(directory)?.iter().rev() {
        unmount(point, UnmountFlags::DETACH).with_context(|| format!("cannot unmount {}", point.display()))?;
    }
    Ok(())
}

fn image_of(disk: &Path) -> PathBuf {
    disk.with_extension("image")
}

fn snapshot_of(disk: &Path) -> PathBuf {
    disk.with_extension("snapshot")
}

fn mount_image(disk: &Path) -> Result<()> {
    tool("mount", &["-o", "loop"], &[&image_of(disk), disk])
}

fn copy_image(from: &Path, to: &Path) -> Result<()> {
    tool("cp", &["--sparse=always"], &[from, to])
}

/// Copies what the device of a mounted disk has at one moment. That is without the page cache of its file system.
fn copy_device(disk: &Path, to: &Path) -> Result<()> {
    let device = fs::metadata(disk).with_context(|| format!("cannot read {}", disk.display()))?.dev();
    let path = format!("/sys/dev/block/{}:{}/stat", major(device), minor(device));
    let counters = || fs::read_to_string(&path).with_context(|| format!("cannot read {path}"));
    for _ in 0..COPY_TRIES {
        let before = counters()?;
        copy_image(&image_of(disk), to)?;
        // A write during the copy would give a mix of two states, which no power cut leaves.
        if before.split_whitespace().nth(IN_FLIGHT) == Some("0") && counters()? == before {
            return Ok(());
        }
    }
    bail!("cannot copy the disk at {}: it is written all the time", disk.display())
}

/// Mounts another image as a disk, and ends the other mounts of its host, such as those of killed supervisors.
///
/// The old file system writes its page cache to the old file, which has no name any more.
fn swap_image(disk: &Path, image: &Path) -> Result<()> {
    unmount_all(disk.parent().context("a disk without a host")?)?;
    fs::rename(image, image_of(disk)).with_context(|| format!("cannot move {}", image.display()))?;
    mount_image(disk)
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
