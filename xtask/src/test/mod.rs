//! `cargo xtask test`: builds once, runs the steps of a tier, and says what it left out.

mod logs;
mod nextest;
mod tier;
mod verdict;

use std::panic::resume_unwind;
use std::process::Command;
use std::{env, fs, thread};

use anyhow::{Context as _, Result, ensure};
use clap::ValueEnum;
use nextest::Runner;
use tier::{KNOWN_FAULTS, PROMISES, Tier};

use crate::arch::Arch;
use crate::build::{Built, LAB, Profile, REDIRECTOR, SIM};
use crate::refresh::{self, Comparison, Objects};
use crate::setup::{self, Purpose};
use crate::step::{self, Report};
use crate::{controller, sim, user};

/// Filtersets of the steps. Each test is in exactly one.
const SHORT_TESTS: &str = "not (binary(e2e) or package(simulation))";
const CLUSTER_TESTS: &str = "binary(e2e) - test(/^alone::/)";
const ALONE_TESTS: &str = "binary(e2e) & test(/^alone::/)";
const SIMULATION_TESTS: &str = "package(simulation)";

/// What to check.
#[derive(clap::Args, Debug)]
pub struct Args {
    /// Run only the tests whose name contains one of these, from any tier.
    #[arg(value_name = "NAME", conflicts_with_all = ["only", "record"])]
    names: Vec<String>,
    /// Build and run only the unit tests of this crate, such as redirector-policy.
    #[arg(short, long, value_name = "CRATE", conflicts_with_all = ["only", "record", "full"])]
    package: Option<String>,
    /// Run everything: the whole sweep, all cases of Kubernetes, upgrades to a second build, more seeds, other kernels,
    /// emulated NICs, and arm64.
    #[arg(long)]
    full: bool,
    /// Run only this step. With --full, it includes its long tests.
    #[arg(long, value_name = "STEP")]
    only: Option<Step>,
    /// Write the greatest cost of each BPF program on all kernels to `xtask/budget.toml`, and do nothing else.
    #[arg(long, conflicts_with = "only")]
    record: bool,
}

/// The steps after the build, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Step {
    /// The code is formatted, neither the compiler nor rustdoc warns, and the checked-in BPF objects are current.
    Lint,
    /// Clippy finds nothing in programs, tests and benches.
    Clippy,
    /// The sources compile to the same bytes as the checked-in BPF objects have.
    Objects,
    /// Licences, duplicates and sources of the dependencies.
    Deny,
    /// Lints and unit tests of the controller for Kubernetes.
    Controller,
    /// Unit, packet, property, differential and namespace tests.
    Test,
    /// One round of the benchmark `packet`, which checks each frame.
    Bench,
    /// Whole clusters in network namespaces, side by side.
    E2e,
    /// Sites under virtual time and faults.
    Sim,
    /// Whole clusters that need the machine for themselves.
    Alone,
    /// Every BPF program, and the product, on other kernels.
    Kernel,
    /// The product with emulated NICs.
    Nics,
    /// Every BPF program, and the product, on an emulated arm64 kernel.
    Arm64,
}

impl Step {
    /// Returns the lowest tier that has this step.
    fn tier(self) -> Tier {
        match self {
            Self::Lint | Self::Test | Self::E2e | Self::Sim => Tier::Default,
            Self::Clippy | Self::Objects | Self::Controller | Self::Bench | Self::Alone => Tier::Ci,
            Self::Deny | Self::Kernel | Self::Nics | Self::Arm64 => Tier::Full,
        }
    }
}

impl Args {
    fn tier(&self) -> Tier {
        if self.full || self.record {
            return Tier::Full;
        }
        let is_ci = env::var_os("CI").is_some_and(|value| !value.is_empty() && value != "false");
        let tier = if is_ci { Tier::Ci } else { Tier::Default };
        self.only.map_or(tier, |step| tier.max(step.tier()))
    }

    fn selects(&self, step: Step) -> bool {
        match self.only {
            Some(only) => only == step,
            None if self.record => step == Step::Kernel,
            None => self.names.is_empty() && step.tier() <= self.tier(),
        }
    }

    /// Runs a step if it is selected. Its name and its description are those of `--help`.
    fn run<T>(&self, step: Step, report: &mut Report, work: impl FnOnce() -> Result<T>) -> Option<T> {
        let value = step.to_possible_value().filter(|_| self.selects(step))?;
        report.step(value.get_name(), &value.get_help().map(ToString::to_string).unwrap_or_default(), work)
    }

    /// Returns the filterset for the tests of a step.
    fn filter(&self, tests: &str) -> String {
        format!("({tests}) & {}", self.tier().filter())
    }
}

/// Runs the steps that the arguments select. Continues after a failed step, and prints a summary.
pub(crate) fn command(args: &Args) -> Result<()> {
    user::become_root(setup::WHY_ROOT)?;
    if let Some(package) = &args.package {
        return test_crate(args, package);
    }

    let tier = args.tier();
    let mut report = Report::default();
    let built =
        report.step("build", "the product and all tests", || setup::install_during(tier.purpose(), || build(args)));
    let Some((built, objects)) = built else { return report.finish() };

    let runner = Runner::new(built.program(REDIRECTOR)?)?;
    if !args.names.is_empty() {
        report.step("test", &args.names.join(", "), || test_by_name(&args.names, &runner));
    }
    lint(args, &built, &mut report);
    let comparison =
        objects.and_then(|objects| args.run(Step::Objects, &mut report, || objects?.compare(step::workspace())));
    if let Some(Comparison::Inconclusive(why)) = comparison {
        report.note(why);
    }
    test_on_host(args, &built, &runner, &mut report);
    test_under_qemu(args, &built, &mut report);
    note_left_out(args, &runner, &mut report)?;
    runner.print_summary();
    report.finish()
}

/// Builds all programs and tests. If their step is selected, the BPF objects compile meanwhile: they use only one CPU.
fn build(args: &Args) -> Result<(Built, Option<Result<Objects>>)> {
    let mut cargo = Profile::Dev.cargo(&["build", "--workspace", "--bins", "--tests"]);
    thread::scope(|scope| {
        let compiler = args.selects(Step::Objects).then(|| scope.spawn(Objects::compile));
        let built = Built::by(&mut cargo)?;
        Ok((built, compiler.map(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic)))))
    })
}

/// Runs the unit tests of one crate. The crates that depend on it are not compiled.
fn test_crate(args: &Args, package: &str) -> Result<()> {
    let mut cargo = Profile::Dev.cargo(&["test", "--no-run", "--lib", "--package", package]);
    let built = setup::install_during(Purpose::Build, || Built::by(&mut cargo))?;
    step::run(
        Command::new(built.test(&package.replace('-', "_"))?)
            .args(["--include-ignored", "--skip=known_faults::"])
            .args(&args.names),
    )
}

fn test_by_name(names: &[String], runner: &Runner<'_>) -> Result<()> {
    let filters: Vec<String> = names.iter().map(|name| format!("test(~{name})")).collect();
    let mut filter = format!("({})", filters.join(" | "));
    if !names.iter().any(|name| name.contains("known_faults")) {
        filter += &format!(" - {KNOWN_FAULTS}");
    }
    if !runner.list(&format!("({filter}) - {}", Tier::Default.filter()))?.is_empty() {
        setup::command(Purpose::Ci)?;
    }
    runner.run(&filter)
}

fn lint(args: &Args, built: &Built, report: &mut Report) {
    args.run(Step::Lint, report, || {
        step::run(step::cargo().args(["fmt", "--all", "--check"]))?;
        built.check_warnings()?;
        refresh::ensure_current(step::workspace())?;
        // It checks all dependencies a second time, which takes three minutes on two cores.
        if args.tier() == Tier::Full { check_documentation() } else { Ok(()) }
    });
    args.run(Step::Clippy, report, || {
        Built::by(&mut Profile::Dev.cargo(&["clippy", "--workspace", "--bins", "--tests", "--bench=*"]))?
            .check_warnings()
    });
    args.run(Step::Deny, report, || {
        step::run(step::cargo().args(["deny", "--workspace", "check", "licenses", "bans", "sources"]))?;
        step::run(step::cargo().args(["deny", controller::MANIFEST, "check", "licenses", "sources"]))
    });
}

/// Fails if a doc comment of the product has a broken link, or anything else that rustdoc warns of.
fn check_documentation() -> Result<()> {
    let mut cargo = step::cargo();
    cargo.args(["doc", "--locked", "--no-deps", "--lib", "--document-private-items", "--keep-going"]);
    cargo.args(["--package", "redirector", "--package", "redirector-*"]);
    // The module heads link to private items on purpose: they are written for those who change the code.
    step::run(cargo.env("RUSTDOCFLAGS", "--deny=warnings --allow=rustdoc::private_intra_doc_links"))
}

fn test_on_host(args: &Args, built: &Built, runner: &Runner<'_>, report: &mut Report) {
    args.run(Step::Controller, report, controller::check);
    args.run(Step::Test, report, || runner.run(&args.filter(SHORT_TESTS)));
    args.run(Step::Bench, report, || try_benchmark(built));
    let simulate = || {
        runner.run(&args.filter(SIMULATION_TESTS))?;
        sim::run(built.program(SIM)?, args.tier().first_seed(), args.tier().seeds())
    };
    let simulate_in_idle_time = || {
        // On Linux this changes only this thread and its children.
        rustix::process::nice(19).context("cannot lower the priority of the simulation")?;
        simulate()
    };
    thread::scope(|scope| {
        // The default tier may run on a busy machine, where a simulation of low priority would starve.
        let runs_in_background = args.selects(Step::Sim) && args.tier() != Tier::Default;
        let background = runs_in_background.then(|| scope.spawn(simulate_in_idle_time));
        args.run(Step::E2e, report, || test_clusters(args, runner));
        args.run(Step::Sim, report, || match background {
            Some(thread) => thread.join().unwrap_or_else(|panic| resume_unwind(panic)),
            None => simulate(),
        });
    });
    args.run(Step::Alone, report, || runner.run(&args.filter(ALONE_TESTS)));
}

/// Runs a few cells, which use nearly all of the benchmark's code.
fn try_benchmark(built: &Built) -> Result<()> {
    let results = tempfile::tempdir().context("cannot make a temporary directory")?;
    let mut lab = Command::new(built.program(LAB)?);
    lab.args(["bench", "packet", "--rounds=1", "--cell=stateless", "--cell=connection-3", "--cell=snat-connection"]);
    lab.arg("--json").arg(results.path().join("bench.json"));
    step::run(lab.env("REDIRECTOR_BIN", built.program(REDIRECTOR)?))
}

fn test_clusters(args: &Args, runner: &Runner<'_>) -> Result<()> {
    let filter = args.filter(CLUSTER_TESTS);
    // A renamed test would leave the default tier unnoticed.
    let tests = runner.list(&filter)?;
    for promise in PROMISES {
        ensure!(tests.iter().any(|test| test == promise), "there is no test {promise}: correct xtask/src/test/tier.rs");
    }
    runner.run(&filter)
}

fn test_under_qemu(args: &Args, built: &Built, report: &mut Report) {
    let skipped = args.run(Step::Kernel, report, || {
        let mut lab = Command::new(built.program(LAB)?);
        lab.args(["kernels", "--all"]).arg(built.test("kernel")?);
        run_virtual_machines(lab.args(args.record.then_some("--record")), built)
    });
    skipped.into_iter().flatten().for_each(|kernel| report.note(kernel));

    let skipped =
        args.run(Step::Nics, report, || run_virtual_machines(Command::new(built.program(LAB)?).arg("nics"), built));
    skipped.into_iter().flatten().for_each(|nics| report.note(nics));

    args.run(Step::Arm64, report, || {
        let arm64 = Built::by(Profile::Dev.product_for(Arch::Arm64)?.arg("--test=kernel"))?;
        run_virtual_machines(Command::new(built.program(LAB)?).arg("kernels").arg(arm64.test("kernel")?), &arm64)
    });
}

/// Runs a command of `lab`. Returns a line for each machine that it had to skip.
fn run_virtual_machines(lab: &mut Command, built: &Built) -> Result<Vec<String>> {
    let skipped = tempfile::NamedTempFile::new().context("cannot make a temporary file")?;
    step::run(lab.arg("--skipped").arg(skipped.path()).env("REDIRECTOR_BIN", built.program(REDIRECTOR)?))?;
    Ok(fs::read_to_string(skipped.path())?.lines().map(str::to_owned).collect())
}

fn note_left_out(args: &Args, runner: &Runner<'_>, report: &mut Report) -> Result<()> {
    if args.only.is_some() || args.record || !args.names.is_empty() {
        report.note("left out: all other steps and tests".to_owned());
        return Ok(());
    }
    if args.tier() < Tier::Ci {
        let count = runner.list(&format!("{} - {}", Tier::Ci.filter(), Tier::Default.filter()))?.len();
        report.note(format!("left out: {count} tests, clippy, Kubernetes, compiling BPF; CI=true adds them"));
    }
    if args.tier() < Tier::Full {
        let count = runner.list(&format!("{} - {}", Tier::Full.filter(), Tier::Ci.filter()))?.len();
        report.note(format!("left out: {count} long tests, other kernels, NICs, arm64, cargo-deny; --full adds them"));
    }
    Ok(())
}
