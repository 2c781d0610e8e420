//! The kernel matrix: runs one test executable under qemu on Debian's kernels, from the oldest supported to the newest.
//! The kernels have the architecture of that executable.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use std::{env, fs};

use anyhow::{Context as _, Result, ensure};
use xtask::arch::Arch;
use xtask::step;

use crate::budget::{self, Cost, Costs};
use crate::testbed;
use crate::vm::{Archive, Initramfs, Kernel, Machine, Userspace};

/// A kernel image to use instead of Debian's.
pub(crate) const KERNEL_ENV: &str = "REDIRECTOR_KERNEL";

const OLDEST: &[&str] = &["6.1"];
/// Newer kernels: the newest release of each group.
const NEWER: [&[&str]; 3] = [&["6.12"], &["6.18", "6.19"], &["7"]];
/// Debian's small kernel for virtual machines. The architecture follows.
const FLAVOUR: &str = "cloud-";

/// The tests take 90 s on an emulated CPU, and the long ones some minutes. This leaves room for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(1200);

/// The guest's clock counts instructions, and skips idle time. So its timeouts hold on a slow or busy host too.
const INSTRUCTION_CLOCK: [&str; 2] = ["-icount", "shift=0,sleep=off"];

/// Script of a virtual machine. It tests the product only if the kernel's modules are there: without veth, the product
/// has no network.
const WORK: &str = r#"
echo "Linux $(busybox uname -r)"
export REDIRECTOR_BIN=/bin/redirector
if [ -e /lib/modules/$(busybox uname -r) ]; then tests=; else
    echo "testing only the BPF programs"
    tests=programs
fi
exec test-kernel $tests $skipped --nocapture --test-threads=1
"#;

/// Options of `lab kernels`.
#[derive(clap::Args)]
pub struct Args {
    /// The test executable.
    test: PathBuf,
    /// Add the other kernels, and the long tests.
    #[arg(long)]
    all: bool,
    /// Write the costs of the BPF programs as the new budget, and do not test the product.
    #[arg(long)]
    record: bool,
    /// List the skipped kernels in this file.
    #[arg(long)]
    skipped: PathBuf,
}

struct Outcome {
    kernel: String,
    costs: Costs,
    elapsed: Duration,
    result: Result<()>,
}

/// Runs the test executable on the kernels, and prints the cost of each program on each kernel.
pub(crate) fn command(args: &Args) -> Result<()> {
    let arch = Arch::of(&args.test)?;
    let (kernels, skipped) = kernels(args, arch)?;
    let folder = tempfile::tempdir().context("cannot make a temporary directory")?;
    let initramfs = initramfs(args, arch, &kernels, folder.path())?;
    let mut outcomes = Vec::new();
    if arch == Arch::HOST {
        outcomes.push(run_on_host(&args.test, args.record)?);
    }
    for some in kernels.chunks(step::cpus()) {
        outcomes.append(&mut step::in_parallel(some, |kernel| run_on(arch, kernel, &initramfs)));
    }
    print_table(&outcomes);
    let failures: Vec<String> = outcomes
        .iter()
        .filter_map(|outcome| Some(format!("{}: {:#}", outcome.kernel, outcome.result.as_ref().err()?)))
        .collect();
    ensure!(failures.is_empty(), "{}", failures.join("; "));
    if args.record {
        budget::record(&greatest(&outcomes))?;
    }
    Ok(fs::write(&args.skipped, skipped.join("\n"))?)
}

/// Returns the kernels to boot, and why others are unavailable. Fails without the oldest.
fn kernels(args: &Args, arch: Arch) -> Result<(Vec<Kernel>, Vec<String>)> {
    if let Some(image) = env::var_os(KERNEL_ENV).filter(|_| arch == Arch::HOST) {
        return Ok((vec![Kernel::at(PathBuf::from(image))], Vec::new()));
    }
    let archive = Archive::open(arch)?;
    let flavour = [FLAVOUR, arch.debian_name()].concat();
    let oldest = archive.newest(OLDEST, &flavour);
    let mut kernels = vec![oldest.with_context(|| format!("set {KERNEL_ENV}=IMAGE to use your own kernel"))?];
    let mut skipped = Vec::new();
    let newer = if args.all { &NEWER[..] } else { &NEWER[NEWER.len() - 1..] };
    for series in newer {
        match archive.newest(series, &flavour) {
            Ok(kernel) => kernels.push(kernel),
            Err(error) => skipped.push(format!("Linux {} was not tested: {error:#}", series.join(" or "))),
        }
    }
    Ok((kernels, skipped))
}

/// Builds one userspace for all kernels.
fn initramfs(args: &Args, arch: Arch, kernels: &[Kernel], folder: &Path) -> Result<PathBuf> {
    let userspace = match arch {
        Arch::HOST => Userspace::of_host(),
        foreign => Archive::open(foreign)?.userspace()?,
    };
    let initramfs = Initramfs::new(folder.join("root"), userspace)?;
    initramfs.program(&args.test, "test-kernel")?;
    if !args.record {
        initramfs.program(&testbed::binary()?, "redirector")?;
        ["ip", "nsenter"].into_iter().try_for_each(|program| initramfs.installed(program))?;
        for kernel in kernels {
            initramfs.modules(kernel, &["8021q", "bonding", "bridge", "fou", "ip6_tunnel", "ipip", "tun", "veth"])?;
        }
    }

    let record = if args.record { format!("export {}=1\n", budget::RECORD_ENV) } else { String::new() };
    let skipped = if args.all { "" } else { "skipped='--skip long::'\n" };
    let archive = folder.join("initramfs");
    initramfs.pack(&[record.as_str(), skipped, WORK].concat(), &archive)?;
    Ok(archive)
}

/// Measures the programs on this machine's kernel. `cargo test` covers the other tests here.
fn run_on_host(executable: &Path, record: bool) -> Result<Outcome> {
    let started = Instant::now();
    let mut test = Command::new(executable);
    test.args(["programs", "--nocapture", "--test-threads=1"]);
    if record {
        test.env(budget::RECORD_ENV, "1");
    }
    let costs = step::read(&mut test)?.lines().filter_map(Cost::from_line).collect();
    let release = step::read(Command::new("uname").arg("-r"))?;
    Ok(Outcome { kernel: format!("here: {}", release.trim()), costs, elapsed: started.elapsed(), result: Ok(()) })
}

fn run_on(arch: Arch, kernel: &Kernel, initramfs: &Path) -> Outcome {
    let name = kernel.release.replace(FLAVOUR, "");
    let started = Instant::now();
    let mut costs = Costs::new();
    let machine = Machine { arch, kernel, initramfs, devices: &INSTRUCTION_CLOCK.map(str::to_owned) };
    let result = machine.run(TIMEOUT, |line| {
        println!("  {name} | {line}");
        costs.extend(Cost::from_line(line));
    });
    Outcome { kernel: name, costs, elapsed: started.elapsed(), result }
}

/// Returns the greatest cost of each program over all kernels.
fn greatest(outcomes: &[Outcome]) -> Costs {
    let mut greatest = Costs::new();
    for (name, cost) in outcomes.iter().flat_map(|outcome| &outcome.costs) {
        let max = greatest.entry(name.clone()).or_default();
        *max = max.max(*cost);
    }
    greatest
}

fn print_table(outcomes: &[Outcome]) {
    let widths: Vec<usize> = outcomes.iter().map(|outcome| outcome.kernel.len().max(7) + 2).collect();
    let line = |first: &str, second: &str, cells: Vec<String>| {
        let cells: String = cells.iter().zip(&widths).map(|(cell, width)| format!("{cell:>width$}")).collect();
        println!("{first:<18}{second:>6}{cells}");
    };
    println!("\nverified instructions, and bytes of stack as Linux 6.1 counts them");
    line("", "stack", outcomes.iter().map(|outcome| outcome.kernel.clone()).collect());
    for (program, Cost { stack_bytes, .. }) in greatest(outcomes) {
        let cost = |outcome: &Outcome| match outcome.costs.get(&program) {
            Some(cost) => cost.verified_instructions.to_string(),
            None => "-".to_owned(),
        };
        line(&program, &stack_bytes.to_string(), outcomes.iter().map(cost).collect());
    }
    line("seconds", "", outcomes.iter().map(|outcome| format!("{:.0}", outcome.elapsed.as_secs_f32())).collect());
    line(
        "",
        "",
        outcomes.iter().map(|outcome| if outcome.result.is_ok() { "ok" } else { "FAILED" }.to_owned()).collect(),
    );
}
