//! Runs all checks for a change.

mod built;
mod nextest;
mod rare_cases;
mod verdict;

use std::panic::resume_unwind;
use std::path::PathBuf;
use std::{env, fs, thread};

use anyhow::{Context as _, Result};
use built::Built;
use clap::{Args as ClapArgs, ValueEnum};
use nextest::Runner;
use rare_cases::RARE_CASES;

use crate::kernel::{self, Matrix};
use crate::setup::{self, Purpose};
use crate::step::{self, Report};
use crate::{cards, ebpf, sim, user};

/// Seeds of the simulation, besides those that its tests use.
const SEEDS: u64 = 50;
const FIRST_SEED: u64 = 5;
/// Seeds with `--quick`.
const QUICK_SEEDS: u64 = 10;

/// Filtersets of the steps. Each test is in exactly one.
const SHORT_TESTS: &str = "not (binary(e2e) or package(simulation))";
const CLUSTER_TESTS: &str = "binary(e2e) - test(/^alone::/)";
const ALONE_TESTS: &str = "binary(e2e) & test(/^alone::/)";
const SIMULATION_TESTS: &str = "package(simulation)";
/// Tests that take minutes, or build the product again. Most are in a module named `long`.
const LONG_TESTS: &str =
    "test(/(^|::)long::/) | test(=known_bugs_are_found) | test(=backends::failover_table::failover_table)";

/// What to check.
#[derive(ClapArgs, Debug)]
#[group(multiple = false)]
pub struct Args {
    /// Run only the tests whose name contains one of these.
    #[arg(value_name = "NAME")]
    names: Vec<String>,
    /// Skip slow steps: tests of the whole cluster, most of the simulation, and other kernels.
    #[arg(long)]
    quick: bool,
    /// Add the long runs: tests that take minutes, all kernels from Linux 6.1, and all emulated network cards.
    #[arg(long)]
    full: bool,
    /// Run only this step, at full length.
    #[arg(long, value_name = "STEP")]
    only: Option<Step>,
    /// Write the greatest cost of each BPF program on all kernels to `xtask/budget.toml`, and do nothing else.
    #[arg(long)]
    record: bool,
}

/// The steps after the build, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Step {
    /// The code is formatted, and neither the compiler nor clippy warns.
    Lint,
    /// Unit, packet, property, differential and namespace tests.
    Test,
    /// Whole clusters in network namespaces, side by side.
    E2e,
    /// Five nodes under virtual time and faults.
    Sim,
    /// Whole clusters that need the machine for themselves.
    Alone,
    /// Every BPF program, and the product, on other kernels.
    Kernel,
    /// The product with emulated network cards.
    Cards,
}

impl Args {
    fn is_full_length(&self) -> bool {
        self.full || self.record || self.only.is_some()
    }

    /// Returns the filterset for the tests of a step.
    fn filter(&self, tests: &str) -> String {
        if self.is_full_length() {
            return tests.to_owned();
        }
        let rare_cases = RARE_CASES.iter().map(|name| format!("test(={name})")).collect::<Vec<_>>().join(" | ");
        format!("({tests}) - ({LONG_TESTS}) - ({rare_cases})")
    }

    fn selects(&self, step: Step) -> bool {
        let is_ci = env::var_os("CI").is_some_and(|value| !value.is_empty() && value != "false");
        match (self.only, step) {
            (Some(only), _) => only == step,
            _ if self.record => step == Step::Kernel,
            _ if !self.names.is_empty() => false,
            (None, Step::Lint | Step::Test | Step::Sim) => true,
            (None, Step::E2e | Step::Alone) => !self.quick,
            (None, Step::Kernel) => self.full || is_ci && !self.quick,
            (None, Step::Cards) => self.full,
        }
    }
}

/// Runs the steps that the arguments select. Continues after a failed step, and prints a summary.
pub fn command(args: &Args) -> Result<()> {
    user::become_root(setup::WHY_ROOT)?;
    setup::command(Purpose::Test)?;
    let mut report = Report::default();
    let Some(built) = report.step("build", "the product and all tests", Built::build) else { return report.finish() };
    if args.selects(Step::Lint) {
        report.step("lint", "formatted, and no warnings", || {
            step::run(step::cargo().args(["fmt", "--all", "--check"]))?;
            built.check_warnings()
        });
    }
    let runner = Runner::new(&built);
    test_on_host(args, &built, &runner, &mut report);
    test_under_qemu(args, &built, &mut report);
    runner.print_summary();
    report.finish()
}

fn test_on_host(args: &Args, built: &Built, runner: &Runner<'_>, report: &mut Report) {
    if !args.names.is_empty() {
        let filters: Vec<String> = args.names.iter().map(|name| format!("test(~{name})")).collect();
        report.step("test", &args.names.join(", "), || runner.run(&filters.join(" | ")));
    }
    if args.selects(Step::Test) {
        report.step("test", "unit, packet, property, differential and namespace tests", || {
            runner.run(&args.filter(SHORT_TESTS))
        });
    }
    thread::scope(|scope| {
        // The simulation only computes, and clusters mostly wait.
        let simulation = args.selects(Step::Sim).then(|| scope.spawn(|| simulate(args, built, runner)));
        if args.selects(Step::E2e) {
            report.step("e2e", "whole clusters in network namespaces", || runner.run(&args.filter(CLUSTER_TESTS)));
        }
        if let Some(simulation) = simulation {
            report.step("sim", "five nodes under virtual time and faults", || {
                simulation.join().unwrap_or_else(|panic| resume_unwind(panic))
            });
        }
    });
    if args.selects(Step::Alone) {
        report.step("alone", "whole clusters, one at a time", || runner.run(&args.filter(ALONE_TESTS)));
    }
}

/// Runs the simulation. From now on, this thread and its children get only the CPU time that others leave.
fn simulate(args: &Args, built: &Built, runner: &Runner<'_>) -> Result<()> {
    // On Linux this changes only this thread.
    rustix::process::nice(19).context("cannot lower the priority of the simulation")?;
    if args.quick {
        return sim::run(built.program("sim")?, FIRST_SEED, QUICK_SEEDS);
    }
    runner.run(&args.filter(SIMULATION_TESTS))?;
    sim::run(built.program("sim")?, FIRST_SEED, SEEDS)
}

fn test_under_qemu(args: &Args, built: &Built, report: &mut Report) {
    if args.selects(Step::Kernel) {
        let matrix = if args.is_full_length() { Matrix::All } else { Matrix::OldestAndNewest };
        let skipped = report.step("kernel", "other kernels, under qemu", || {
            let product = (!args.record).then(|| built.program("redirector")).transpose()?;
            kernel::check(matrix, built.test("kernel")?, product, args.record)
        });
        skipped.into_iter().flatten().for_each(|kernel| report.note(kernel));
    }
    if args.selects(Step::Cards) {
        let skipped = report.step("cards", "emulated network cards", || cards::check(built.program("redirector")?));
        skipped.into_iter().flatten().for_each(|cards| report.note(cards));
    }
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
