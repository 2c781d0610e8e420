//! Tests of the product with NICs that qemu emulates: a virtual machine runs it, and real clients and backends
//! use it from outside.

mod bond;
mod checks;
mod testbed;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;
use std::{env, fs};

use anyhow::{Context as _, Result, ensure};
use checks::Outcome;
use testbed::Testbed;
use xtask::arch::Arch;
use xtask::step;

use crate::kernel::KERNEL_ENV;
use crate::testbed::binary;
use crate::vm::{Archive, Kernel, QEMU};

/// Kernel of the machines. Debian's kernels for virtual machines lack most drivers.
const SERIES: &[&str] = &["6.12"];
const FLAVOUR: &str = "amd64";

/// If set, only machines whose name contains this text are tested.
const FILTER_ENV: &str = "REDIRECTOR_NICS";

#[derive(Clone, Copy)]
struct Nic {
    /// Name of qemu's device.
    device: &'static str,
    /// Kernel modules of its driver.
    modules: &'static [&'static str],
    queues: u8,
    native: Native,
    /// Whether the emulator delivers frames of 9000 bytes to it.
    has_jumbo: bool,
}

/// What a driver's native XDP can do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Native {
    Missing,
    /// It works with an MTU up to about 3000.
    ShortFrames,
    /// It works with an MTU of 9000 too.
    Works,
}

const VIRTIO: Nic = Nic {
    device: "virtio-net-pci",
    modules: &["virtio_pci", "virtio_net"],
    queues: 1,
    native: Native::Works,
    has_jumbo: true,
};
const VIRTIO_4: Nic = Nic { queues: 4, ..VIRTIO };
const VMXNET3: Nic =
    Nic { device: "vmxnet3", modules: &["vmxnet3"], queues: 1, native: Native::ShortFrames, has_jumbo: false };
const IGB: Nic = Nic { device: "igb", modules: &["igb"], queues: 1, native: Native::ShortFrames, has_jumbo: true };
const E1000E: Nic = Nic { device: "e1000e", modules: &["e1000e"], queues: 1, native: Native::Missing, has_jumbo: true };

/// How a machine uses its NICs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Wiring {
    /// Each is an interface, in a network of its own.
    Separate,
    /// They are the members of a bond, and the interface is a VLAN on it.
    Bond,
}

/// The NICs of each machine: `eth0` and `eth1`.
const MACHINES: [([Nic; 2], Wiring); 7] = [
    ([VIRTIO; 2], Wiring::Separate),
    ([VIRTIO_4; 2], Wiring::Separate),
    ([VMXNET3; 2], Wiring::Separate),
    ([IGB; 2], Wiring::Separate),
    ([E1000E; 2], Wiring::Separate),
    ([VIRTIO, IGB], Wiring::Separate),
    ([IGB; 2], Wiring::Bond),
];

/// XDP mode, as the product's option `--mode` calls it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    Native,
    Generic,
}

impl Mode {
    fn name(self) -> &'static str {
        match self {
            Self::Native => "native",
            Self::Generic => "generic",
        }
    }
}

/// Runs the product with all NICs in both modes, and prints a table. Lists the skipped NICs in a file.
pub(crate) fn command(skipped_file: &Path) -> Result<()> {
    let product = binary()?;
    ensure!(env::consts::ARCH == "x86_64", "the emulated NICs are for x86_64");
    let archive = Archive::open(Arch::Amd64)?;
    let kernel = match env::var_os(KERNEL_ENV) {
        Some(image) => Kernel::at(PathBuf::from(image)),
        None => archive.newest(SERIES, FLAVOUR)?,
    };
    let mut skipped = Vec::new();
    let mut machines = Vec::new();
    let filter = env::var(FILTER_ENV).unwrap_or_default();
    for (nics, wiring) in MACHINES.into_iter().filter(|(nics, wiring)| name(nics, *wiring).contains(&filter)) {
        match emulator(&archive, &nics) {
            Ok(qemu) => machines.push((qemu, nics, wiring)),
            Err(error) => skipped.push(format!("{} was not tested: {error:#}", name(&nics, wiring))),
        }
    }
    let mut outcomes = Vec::new();
    for some in machines.chunks(step::cpus()) {
        let by_machine: Vec<_> =
            step::in_parallel(some, |(qemu, nics, wiring)| check_machine(qemu, &kernel, &product, nics, *wiring));
        outcomes.extend(by_machine.into_iter().flatten());
    }
    println!("\nNICs on Linux {}", kernel.release);
    outcomes.iter().for_each(|outcome| println!("{outcome}"));
    let failed: Vec<String> = outcomes.iter().filter_map(Outcome::failure).collect();
    ensure!(failed.is_empty(), "{}", failed.join("; "));
    Ok(fs::write(skipped_file, skipped.join("\n"))?)
}

/// Tests the modes one after the other in one machine. Stops after a failure, which may leave anything behind.
fn check_machine(qemu: &Path, kernel: &Kernel, product: &Path, nics: &[Nic; 2], wiring: Wiring) -> Vec<Outcome> {
    let mut testbed = None;
    let mut outcomes = Vec::new();
    for mode in [Mode::Native, Mode::Generic] {
        let started = Instant::now();
        let running = match &mut testbed {
            Some(testbed) => Ok(testbed),
            none => Testbed::start(qemu, kernel, product, nics, wiring).map(|testbed| none.insert(testbed)),
        };
        let result = running.and_then(|testbed| match wiring {
            Wiring::Separate => checks::check_mode(testbed, nics, mode),
            Wiring::Bond => bond::check_mode(testbed, mode),
        });
        let outcome = Outcome { nics: name(nics, wiring), mode, result, elapsed: started.elapsed() };
        println!("  {outcome}");
        let has_failed = outcome.result.is_err();
        outcomes.push(outcome);
        if has_failed {
            println!("{}", testbed.as_mut().map(Testbed::logs).unwrap_or_default());
            break;
        }
    }
    outcomes
}

/// Returns the installed emulator, or Debian's newer one if that lacks one of the NICs.
fn emulator(archive: &Archive, nics: &[Nic; 2]) -> Result<PathBuf> {
    let has_all = |qemu: &Path| {
        nics.iter().all(|nic| {
            let help = Command::new(qemu).args(["-device", &format!("{},help", nic.device)]).output();
            help.is_ok_and(|help| !help.stdout.is_empty())
        })
    };
    if has_all(Path::new(QEMU)) {
        return Ok(QEMU.into());
    }
    let newer = archive.emulator().context("the installed qemu lacks a NIC")?;
    ensure!(has_all(&newer), "the installed qemu lacks a NIC, and that of Debian 12 does not run here");
    Ok(newer)
}

fn name(nics: &[Nic; 2], wiring: Wiring) -> String {
    let name = |nic: &Nic| match nic.queues {
        1 => nic.device.to_owned(),
        queues => format!("{}, {queues} queues", nic.device),
    };
    let [first, second] = nics.each_ref().map(name);
    let both = if first == second { first } else { format!("{first} and {second}") };
    match wiring {
        Wiring::Separate => both,
        Wiring::Bond => format!("VLAN on a bond of {both}"),
    }
}
