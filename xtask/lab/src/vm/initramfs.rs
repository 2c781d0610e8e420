//! Initramfs of a virtual machine: busybox, programs with their libraries, kernel modules, and a script to run.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use xtask::arch::Arch;
use xtask::step;

use super::Kernel;

/// Text on the console when the script has ended. The exit status follows.
pub(super) const ENDED: &str = "the script ended with status ";

/// Suffix of compressed kernel modules.
const COMPRESSED: &str = ".xz";

const INIT: &str = r#"#!/bin/busybox sh
export PATH=/bin
busybox mount -t proc proc /proc
busybox mount -t sysfs sysfs /sys
busybox mount -t devtmpfs devtmpfs /dev
busybox mount -t bpf bpf /sys/fs/bpf
for folder in /run /tmp; do busybox mount -t tmpfs tmpfs $folder; done
modules=/lib/modules/$(busybox uname -r)
if [ -e $modules ]; then busybox modprobe -aq $(busybox cat $modules/wanted); fi
busybox sh /work
echo "ENDED$?"
busybox poweroff -f
"#;

/// A tree of installed programs and their libraries.
pub(crate) struct Userspace {
    pub(crate) arch: Arch,
    pub(crate) root: PathBuf,
}

impl Userspace {
    /// Returns that of this machine.
    pub(crate) fn of_host() -> Self {
        Self { arch: Arch::HOST, root: "/".into() }
    }

    fn find(&self, program: &str) -> Result<PathBuf> {
        let folders = ["usr/local/sbin", "usr/local/bin", "usr/sbin", "usr/bin", "sbin", "bin"];
        let mut places = folders.into_iter().map(|folder| self.root.join(folder).join(program));
        places.find(|path| path.is_file()).with_context(|| format!("found no {program} in {}", self.root.display()))
    }
}

/// An initramfs under construction.
pub(crate) struct Initramfs {
    root: PathBuf,
    userspace: Userspace,
}

impl Initramfs {
    /// Creates one with only busybox in the directory `root`, whose contents are deleted.
    pub(crate) fn new(root: PathBuf, userspace: Userspace) -> Result<Self> {
        if root.exists() {
            fs::remove_dir_all(&root).with_context(|| format!("remove {}", root.display()))?;
        }
        for folder in ["bin", "dev", "proc", "run", "sys", "tmp", "var"] {
            fs::create_dir_all(root.join(folder)).with_context(|| format!("create {folder} in {}", root.display()))?;
        }
        symlink("/run", root.join("var/run")).context("link /var/run to /run")?;
        let initramfs = Self { root, userspace };
        initramfs.installed("busybox")?;
        initramfs.script("init", &INIT.replace("ENDED", ENDED))?;
        Ok(initramfs)
    }

    /// Adds a program as `/bin/NAME`, with its shared libraries.
    pub(crate) fn program(&self, path: &Path, name: &str) -> Result<()> {
        let Userspace { arch, root } = &self.userspace;
        arch.strip(path, &self.root.join("bin").join(name))?;
        arch.libraries(path, root)?.iter().try_for_each(|library| self.copy(&root.join(library), library))
    }

    /// Adds a program of its userspace.
    pub(crate) fn installed(&self, name: &str) -> Result<()> {
        self.program(&self.userspace.find(name)?, name)
    }

    /// Adds kernel modules and their dependencies, to load at boot.
    pub(crate) fn modules(&self, kernel: &Kernel, modules: &[&str]) -> Result<()> {
        let Some(from) = &kernel.modules else { return Ok(()) };
        let files = kernel.files_of(modules)?;
        let folder = Path::new("/lib/modules").join(&kernel.release);
        for file in files.keys() {
            self.module(&from.join(file), &folder.join(file))?;
        }
        let lines: String = files.values().map(|line| format!("{line}\n")).collect();
        let lines = lines.replace(COMPRESSED, "");
        for (name, text) in [("modules.dep", lines), ("wanted", modules.join(" "))] {
            let path = self.host_path(&folder.join(name))?;
            fs::write(&path, text).with_context(|| format!("write {}", path.display()))?;
        }
        Ok(())
    }

    /// Writes the initramfs to `archive`. `work` is the shell script to run.
    pub(crate) fn pack(&self, work: &str, archive: &Path) -> Result<()> {
        self.script("work", work)?;
        let file = File::create(archive).with_context(|| format!("create {}", archive.display()))?;
        step::run(
            Command::new("sh").args(["-c", "find . | cpio --quiet -o -H newc"]).current_dir(&self.root).stdout(file),
        )
    }

    fn script(&self, name: &str, text: &str) -> Result<()> {
        let path = self.root.join(name);
        fs::write(&path, text).with_context(|| format!("write {}", path.display()))?;
        fs::set_permissions(&path, Permissions::from_mode(0o755)).with_context(|| format!("chmod {}", path.display()))
    }

    /// Adds a module, decompressed: busybox cannot load compressed ones.
    fn module(&self, from: &Path, to: &Path) -> Result<()> {
        let name = to.to_string_lossy();
        let Some(name) = name.strip_suffix(COMPRESSED) else { return self.copy(from, to) };
        let to = self.host_path(Path::new(name))?;
        let file = File::create(&to).with_context(|| format!("create {}", to.display()))?;
        step::run(Command::new("xz").args(["--decompress", "--stdout"]).arg(from).stdout(file))
    }

    fn copy(&self, from: &Path, to: &Path) -> Result<()> {
        let to = self.host_path(to)?;
        fs::copy(from, &to).with_context(|| format!("copy {} to {}", from.display(), to.display()))?;
        Ok(())
    }

    /// Returns the path below `root` for a file of the virtual machine. Creates its directory.
    fn host_path(&self, path: &Path) -> Result<PathBuf> {
        let path = self.root.join(path.strip_prefix("/").unwrap_or(path));
        let folder = path.parent().unwrap_or(&self.root);
        fs::create_dir_all(folder).with_context(|| format!("create {}", folder.display()))?;
        Ok(path)
    }
}
