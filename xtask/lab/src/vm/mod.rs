//! Boots a kernel under qemu with a small initramfs, and runs a script or single commands in it.

mod debian;
mod initramfs;
mod kernel;
mod shell;

use std::ffi::OsStr;
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
pub(crate) use debian::Archive;
pub(crate) use initramfs::{Initramfs, Userspace};
pub(crate) use kernel::Kernel;
pub(crate) use shell::{SERVE, Shell};
use xtask::arch::Arch;
use xtask::step;

/// A virtual machine with one emulated CPU, since hardware virtualisation is not available everywhere.
pub(crate) struct Machine<'a> {
    pub(crate) arch: Arch,
    pub(crate) kernel: &'a Kernel,
    /// Archive from [`Initramfs::pack`].
    pub(crate) initramfs: &'a Path,
    /// More arguments for the emulator, such as devices.
    pub(crate) devices: &'a [String],
}

/// Name of the emulator of amd64 in distributions.
pub(crate) const QEMU: &str = "qemu-system-x86_64";

const BASE: &str = "-accel tcg -smp 1 -m 1G -no-reboot -nodefaults -display none -serial stdio";

impl Machine<'_> {
    /// Returns the emulator's arguments. The machine's console is its standard output.
    pub(crate) fn args(&self) -> impl Iterator<Item = &OsStr> {
        let board = match self.arch {
            Arch::Amd64 => ["-machine", "pc", "-cpu", "max", "-append", "console=ttyS0 quiet panic=-1"],
            // The CPU of common servers. `max` would spend most of its time on pointer authentication.
            Arch::Arm64 => ["-machine", "virt", "-cpu", "neoverse-n1", "-append", "console=ttyAMA0 quiet panic=-1"],
        };
        let image = [OsStr::new("-kernel"), self.kernel.image.as_os_str()];
        let initramfs = [OsStr::new("-initrd"), self.initramfs.as_os_str()];
        let devices = self.devices.iter().map(OsStr::new);
        BASE.split(' ').chain(board).map(OsStr::new).chain(image).chain(initramfs).chain(devices)
    }

    /// Boots the machine, calls `show` with every line of its console, and waits for the halt. Fails unless its script
    /// has succeeded in time.
    pub(crate) fn run(&self, timeout: Duration, mut show: impl FnMut(&str)) -> Result<()> {
        let program = format!("qemu-system-{}", self.arch.linux_name());
        let mut qemu = step::with_timeout(timeout, &program);
        qemu.args(self.args()).stdin(Stdio::null()).stdout(Stdio::piped());
        let mut qemu = qemu.spawn().with_context(|| format!("run {program}"))?;

        let mut status = None;
        for line in BufReader::new(qemu.stdout.take().context("qemu has a console")?).split(b'\n') {
            let line = String::from_utf8_lossy(&line?).trim_end().to_owned();
            match line.strip_prefix(initramfs::ENDED) {
                Some(ended) => status = Some(ended.to_owned()),
                None => show(&line),
            }
        }
        qemu.wait().with_context(|| format!("wait for {program}"))?;

        match status.as_deref() {
            Some("0") => Ok(()),
            Some(status) => bail!("the script on Linux {} ended with status {status}", self.kernel.release),
            None => bail!("Linux {} halted or timed out before the script ended", self.kernel.release),
        }
    }
}
