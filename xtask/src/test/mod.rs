//! Runs all checks for a change.

mod built;

use std::path::PathBuf;
use std::process::{Command, Output};
use std::{env, fs, io, thread};

use anyhow::{Context as _, Result, ensure};
use clap::{Args as ClapArgs, ValueEnum};

use crate::cards::{self, Selection};
use crate::setup::{self, Purpose};
use crate::step::{self, Report};
use crate::{ebpf, kernel, sim, user};
use built::{Built, Times};

/// Seeds of the simulation, besides those that its tests use.
const SEEDS: u64 = 50;
const FIRST_SEED: u64 = 5;
/// Seeds with `--quick`, which leaves out the search for known bugs.
const QUICK_SEEDS: u64 = 10;

/// Namespace tests of the whole cluster.
const E2E: &str = "e2e";
/// Module of the end-to-end tests that must run alone.
const ALONE: &str = "alone::";
/// Number of other end-to-end tests at a time. They mostly wait.
const CLUSTERS: &str = "--test-threads=5";
/// Number of all other tests at a time. Some wait.
const PARALLEL: &str = "--test-threads=8";
/// The step that runs beside these tests, since it only computes.
const BESIDE: &str = "sim";
/// Tests of the BPF programs, and of the product on one kernel.
const KERNEL: &str = "kernel";
const SIMULATION: &str = "simulation";

/// What to check.
#[derive(ClapArgs, Debug)]
pub struct Args {
    /// Skip slow steps: namespace tests of the whole cluster, the search for known bugs, and other kernels.
    #[arg(long, conflicts_with = "kernel")]
    quick: bool,
    /// Also test the product on kernels from Linux 6.1 to the newest, under qemu. This is the default if CI is set.
    #[arg(long)]
    kernel: bool,
    /// Run only this step.
    #[arg(long, value_name = "STEP")]
    only: Option<Step>,
    /// Write the greatest cost of each BPF program on all kernels to `xtask/budget.toml`, and do nothing else.
    #[arg(long, conflicts_with_all = ["quick", "kernel", "only"])]
    record: bool,
}

/// The steps, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Step {
    Fmt,
    /// The product and all tests.
    Build,
    /// The compiler and clippy have no warnings.
    Clippy,
    /// Unit, property, differential and namespace tests.
    Test,
    /// Five nodes under virtual time and faults. The known bugs are found.
    Sim,
    /// Content and cost of the BPF object.
    Object,
    /// Every BPF program, and the product, on kernels from Linux 6.1 to the newest.
    Kernel,
    /// The product with emulated network cards. Tests only some of them if it is not the only step.
    Cards,
}

/// Runs the steps that the arguments select. Continues after a failed step, and prints a summary.
pub fn command(args: &Args) -> Result<()> {
    user::become_root(setup::WHY_ROOT)?;
    let on_ci = env::var_os("CI").is_some_and(|value| !value.is_empty() && value != "false");
    let is_full_ci = on_ci && !args.quick;
    let wanted = |step| match (args.only, step) {
        (Some(only), _) => only == step,
        (None, _) if args.record => step == Step::Kernel,
        (None, Step::Kernel) => args.kernel || is_full_ci,
        (None, Step::Cards) => is_full_ci,
        (None, _) => true,
    };
    setup::command(Purpose::Test)?;
    let mut report = Report::default();
    let mut times = Times::default();
    if wanted(Step::Fmt) {
        report.step("fmt", "cargo fmt --all --check", || step::run(step::cargo().args(["fmt", "--all", "--check"])));
    }
    // Without a selection, some steps run beside the end-to-end tests.
    let is_whole = args.only.is_none() && !args.quick && !args.record;
    if wanted(Step::Build) {
        report.step("build", "the product and all tests", || Built::build().map(drop));
    }
    if wanted(Step::Clippy) {
        report.step("clippy", "no warnings", || Built::build()?.check_warnings());
    }
    if wanted(Step::Test) {
        match Built::build() {
            Ok(built) => test(&built, args.quick, is_whole, &mut report, &mut times),
            Err(error) => report.step("test", "all tests", || Err(error)),
        }
    }
    if wanted(Step::Sim) && !is_whole {
        report.step("sim", "five nodes under virtual time and faults; the known bugs are found", || {
            simulate(&Built::build()?, args.quick, &mut times)
        });
    }
    if wanted(Step::Object) {
        report.step("object", "no panics in the BPF object; stack and verified instructions within budget", || {
            Built::build()?.run(KERNEL, &["object", "programs", "--nocapture"], &mut times)
        });
    }
    if wanted(Step::Kernel) {
        let mut skipped = Vec::new();
        report.step("kernel", "Linux 6.1 to 7, under qemu", || {
            let built = Built::build()?;
            let product = (!args.record).then(|| built.program("redirector")).transpose()?;
            skipped = kernel::check(built.test(KERNEL)?, product, args.record)?;
            Ok(())
        });
        skipped.into_iter().for_each(|kernel| report.note(kernel));
    }
    if wanted(Step::Cards) {
        let selection = if args.only.is_some() { Selection::All } else { Selection::Short };
        let mut skipped = Vec::new();
        report.step("cards", "the product with emulated network cards", || {
            skipped = cards::check(Built::build()?.program("redirector")?, selection)?;
            Ok(())
        });
        skipped.into_iter().for_each(|cards| report.note(cards));
    }
    print!("\nslowest tests\n{times}");
    report.finish()
}

/// Runs all tests that no other step runs.
fn test(built: &Built, is_quick: bool, is_whole: bool, report: &mut Report, times: &mut Times) {
    report.step("test", "unit, property, differential and replication tests", || {
        let mut outcome = Ok(());
        for test in built.tests() {
            if ![E2E, KERNEL, SIMULATION].contains(&test) {
                outcome = built.run(test, &[PARALLEL], times).and(outcome);
            }
        }
        outcome
    });
    if is_quick {
        return;
    }
    let beside = is_whole.then(|| thread::spawn(run_beside));
    let mut output = None;
    test_clusters(built, "e2e", &["--skip", ALONE, CLUSTERS], report, times, || {
        output = beside.and_then(|beside| beside.join().ok());
    });
    if let Some(output) = output {
        report_beside(output, report);
    }
    test_clusters(built, "alone", &[ALONE, "--test-threads=1", "--show-output"], report, times, || ());
}

/// Runs end-to-end tests as a step. Calls `calm` before failed ones run again. Notes those that passed only then.
fn test_clusters(
    built: &Built,
    name: &str,
    args: &[&str],
    report: &mut Report,
    times: &mut Times,
    calm: impl FnOnce(),
) {
    let mut retried = Vec::new();
    report.step(name, "whole clusters in network namespaces", || {
        retried = built.run_and_retry(E2E, args, times, calm)?;
        Ok(())
    });
    retried.into_iter().for_each(|test| report.note(format!("{test} passed only when it ran again, alone")));
}

/// Runs the step [`BESIDE`] in a process that only gets the CPU time that others leave.
fn run_beside() -> io::Result<Output> {
    // The build has replaced the file of this process.
    let program = step::target().join("debug/xtask");
    Command::new("nice").arg("-n19").arg(&program).args(["test", "--only", BESIDE]).output()
}

fn report_beside(output: io::Result<Output>, report: &mut Report) {
    report.step(BESIDE, "ran beside the end-to-end tests", || {
        let output = output.context("cannot run it")?;
        print!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        ensure!(output.status.success(), "see its output above");
        Ok(())
    });
}

fn simulate(built: &Built, is_quick: bool, times: &mut Times) -> Result<()> {
    if is_quick {
        return sim::run(built.program("sim")?, FIRST_SEED, QUICK_SEEDS);
    }
    built.run(SIMULATION, &[], times)?;
    sim::run(built.program("sim")?, FIRST_SEED, SEEDS)
}

/// Builds only the BPF object, and prints its path.
pub fn build_ebpf() -> Result<()> {
    println!("{}", build_object(ebpf::OBJECT)?.display());
    Ok(())
}

/// Builds one of the BPF objects and returns its path.
pub fn build_object(object: &str) -> Result<PathBuf> {
    let target = step::target();
    let toolchain = ebpf::Toolchain::find()?;
    user::with_file_rights(|| {
        fs::create_dir_all(&target).with_context(|| format!("create {}", target.display()))?;
        let _lock = ebpf::lock(&target)?;
        ebpf::build(&toolchain, object, step::workspace(), &target, user::command)
    })
}
