//! Runs tests with cargo-nextest, and collects their results. `.config/nextest.toml` has groups and time limits.

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};
use std::sync::{Mutex, PoisonError};
use std::{fmt, fs};

use anyhow::{Context as _, Result, ensure};
use roxmltree::{Document, Node};

use super::built::{Built, TestKind};
use super::verdict::Verdict;
use crate::{setup, step};

/// Number of tests whose time the summary shows.
const SLOWEST: usize = 10;
/// Exit status of nextest if a test did not pass.
const TEST_RUN_FAILED: i32 = 100;

/// One run of a test.
struct TestRun {
    executable: String,
    name: String,
    seconds: f64,
    verdict: Verdict,
    /// Whether a second run replaces this one.
    is_repeated: bool,
}

/// Runs the built tests, and keeps all results.
pub(super) struct Runner<'a> {
    built: &'a Built,
    runs: Mutex<Vec<TestRun>>,
}

impl<'a> Runner<'a> {
    pub(super) fn new(built: &'a Built) -> Self {
        Self { built, runs: Mutex::default() }
    }

    /// Runs the tests that match a filterset of nextest.
    ///
    /// # Errors
    /// If a test fails, or none matches.
    pub(super) fn run(&self, filter: &str) -> Result<()> {
        let mut runs = self.run_once(filter)?;
        let mut second_runs = Vec::new();
        for run in runs.iter_mut().filter(|run| run.verdict.allows_second_run(&run.name)) {
            run.is_repeated = true;
            second_runs.extend(self.run_once(&format!("test(={})", run.name))?);
        }
        runs.extend(second_runs);
        let failed = runs.iter().filter(|run| !run.is_repeated && run.verdict.is_failure());
        let failed: Vec<String> = failed.map(|run| run.name.clone()).collect();
        self.runs.lock().unwrap_or_else(PoisonError::into_inner).extend(runs);
        ensure!(failed.is_empty(), "{}", failed.join(", "));
        Ok(())
    }

    fn run_once(&self, filter: &str) -> Result<Vec<TestRun>> {
        let mut runs = self.run_kind(TestKind::Unit, filter)?;
        runs.extend(self.run_kind(TestKind::Integration, filter)?);
        ensure!(!runs.is_empty(), "no test matches `{filter}`");
        Ok(runs)
    }

    fn run_kind(&self, kind: TestKind, filter: &str) -> Result<Vec<TestRun>> {
        // The report goes to a directory of this run, so that root writes nothing to `target`.
        let store = tempfile::tempdir().context("cannot make a temporary directory")?;
        let config = store.path().join("nextest.toml");
        fs::write(&config, format!("store.dir = {:?}\nprofile.default.junit.path = 'junit.xml'\n", store.path()))?;
        let mut nextest = self.command(kind, filter)?;
        nextest.arg(format!("--tool-config-file=xtask:{}", config.display()));
        run_with_progress(&mut nextest)?;
        let report = fs::read_to_string(store.path().join("default/junit.xml")).context("nextest wrote no report")?;
        let report = Document::parse(&report).context("cannot read the report of nextest")?;
        report.descendants().filter(|node| node.has_tag_name("testcase")).map(read_test_case).collect()
    }

    fn command(&self, kind: TestKind, filter: &str) -> Result<Command> {
        let mut nextest = Command::new(setup::find("cargo-nextest").context("cargo-nextest is not installed")?);
        nextest.current_dir(step::workspace()).env("REDIRECTOR_BIN", self.built.program("redirector")?);
        nextest.args(["nextest", "run", "--no-tests=pass", "--no-input-handler", "--filterset", filter]);
        // With these files nextest runs no cargo, which root may not have.
        nextest.arg("--cargo-metadata").arg(self.built.cargo_metadata());
        nextest.arg("--binaries-metadata").arg(self.built.binaries_metadata(kind));
        nextest.args(["--retries=0", "--failure-output=immediate", "--final-status-level=none", "--color=never"]);
        Ok(nextest)
    }

    /// Prints the slowest tests, every run that did not pass, and the totals.
    pub(super) fn print_summary(self) {
        let mut runs = self.runs.into_inner().unwrap_or_else(PoisonError::into_inner);
        if runs.is_empty() {
            return;
        }
        runs.sort_by(|one, other| other.seconds.total_cmp(&one.seconds));
        println!("\nslowest tests");
        runs.iter().take(SLOWEST).for_each(|run| println!("{run}"));
        println!();
        runs.iter().filter(|run| run.verdict != Verdict::Passed).for_each(|run| println!("{run}"));
        runs.retain(|run| !run.is_repeated);
        let passed = runs.iter().filter(|run| run.verdict == Verdict::Passed).count();
        let failed = runs.iter().filter(|run| run.verdict.is_failure()).count();
        println!("{passed} passed, {failed} failed, {} skipped", runs.len() - passed - failed);
    }
}

/// Runs nextest, and shows the end of each test and its error at once. Only the report tells a failed test from a
/// skipped one.
///
/// # Errors
/// If nextest did not run all tests. The error has the output of the tests that have failed until then.
fn run_with_progress(nextest: &mut Command) -> Result<()> {
    let mut nextest = nextest.stderr(Stdio::piped()).spawn().context("cannot run cargo-nextest")?;
    let mut others = String::new();
    for line in BufReader::new(nextest.stderr.take().context("its output is piped")?).lines().map_while(Result::ok) {
        match line.split_whitespace().next() {
            Some("PASS" | "LEAK" | "SLOW") => println!("{line}"),
            Some("FAIL") => println!("{}", line.replacen("    FAIL", "NOT PASS", 1)),
            Some("Error:") => println!("{line}"),
            _ => others += &(line + "\n"),
        }
    }
    let status = nextest.wait()?;
    let is_complete = matches!(status.code(), Some(0 | TEST_RUN_FAILED)) && !others.contains("Cancelling due to");
    ensure!(is_complete, "cargo-nextest ended with {status}\n{others}");
    Ok(())
}

/// Reads a `testcase` of a JUnit report. Prints it unless it passed.
fn read_test_case(case: Node<'_, '_>) -> Result<TestRun> {
    let attribute = |name| case.attribute(name).with_context(|| format!("a test in nextest's report has no {name}"));
    let child = |name: &str| case.children().find(|child| child.has_tag_name(name));
    let [stdout, stderr] = ["system-out", "system-err"].map(|name| child(name).and_then(|child| child.text()));
    let (stdout, stderr) = (stdout.unwrap_or_default(), stderr.unwrap_or_default());
    let failure = child("failure").or(child("error")).map(|failure| failure.attribute("type").unwrap_or_default());
    let verdict = match failure {
        None => Verdict::Passed,
        Some(kind) if kind.starts_with("test failure") => Verdict::of_failure(stderr),
        // A timeout or a signal has ended it.
        Some(_) => Verdict::Failed,
    };
    let (executable, name) = (attribute("classname")?.to_owned(), attribute("name")?.to_owned());
    let run = TestRun { executable, name, seconds: attribute("time")?.parse()?, verdict, is_repeated: false };
    match failure {
        Some(kind) if run.verdict.is_failure() => println!("{run}\n{kind}\n{stdout}{stderr}"),
        Some(_) => println!("{run}"),
        None => {}
    }
    Ok(run)
}

impl fmt::Display for TestRun {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { executable, name, seconds, verdict, is_repeated } = self;
        let word = match verdict {
            _ if *is_repeated => "ran twice",
            Verdict::Passed => "passed",
            Verdict::Skipped(_) => "skipped",
            Verdict::TooSlow(_) => "TOO SLOW",
            Verdict::Failed => "FAILED",
        };
        write!(f, "  {word:<9} {seconds:>6.1} s  {executable} {name}")?;
        match verdict {
            Verdict::Skipped(reason) | Verdict::TooSlow(reason) => write!(f, ": {reason}"),
            Verdict::Passed | Verdict::Failed => Ok(()),
        }
    }
}
