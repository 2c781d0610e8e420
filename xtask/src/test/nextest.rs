//! Runs tests with cargo-nextest, and collects their results. `.config/nextest.toml` has their time limits.

use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::{fmt, fs};

use anyhow::{Context as _, Result, ensure};
use roxmltree::{Document, Node};
use serde_json::Value;
use tempfile::TempDir;

use super::logs::Logs;
use super::verdict::Verdict;
use crate::build::Profile;
use crate::{setup, step};

/// Number of tests whose time the summary shows.
const SLOWEST: usize = 10;
/// Exit status of nextest if a test did not pass.
const TEST_RUN_FAILED: i32 = 100;
/// Lines of each error that the summary repeats. The log of a CI run may show only its end.
const ERROR_LINES: usize = 6;

/// One run of a test.
struct TestRun {
    executable: String,
    name: String,
    seconds: f64,
    verdict: Verdict,
    /// Whether a second run replaces this one.
    is_repeated: bool,
    /// The logs of its agents, if it has failed.
    logs: Option<PathBuf>,
    /// The first lines of its error's cause, if it has failed.
    error: Vec<String>,
}

/// Runs the built tests, and keeps all results.
pub(super) struct Runner<'a> {
    /// The program under test.
    redirector: &'a Path,
    /// Directory of the files that describe the build. With them nextest runs no cargo, which root may not have.
    metadata: TempDir,
    logs: Logs,
    runs: Mutex<Vec<TestRun>>,
}

impl<'a> Runner<'a> {
    /// Describes the finished build to nextest.
    pub(super) fn new(redirector: &'a Path) -> Result<Self> {
        let metadata = tempfile::tempdir().context("cannot make a temporary directory")?;
        let packages = metadata.path().join("cargo.json");
        fs::write(&packages, step::read(step::cargo().args(["metadata", "--format-version=1", "--no-deps"]))?)?;

        let mut list = Profile::Dev.cargo(&["nextest", "list", "--workspace", "--tests"]);
        list.args(["--list-type=binaries-only", "--message-format=json"]);
        fs::write(metadata.path().join("binaries.json"), step::read(&mut list)?)?;
        Ok(Self { redirector, metadata, logs: Logs::create()?, runs: Mutex::default() })
    }

    /// Returns the names of the tests that match a filterset of nextest.
    pub(super) fn list(&self, filter: &str) -> Result<Vec<String>> {
        let list = step::read(self.command("list", filter)?.arg("--message-format=json"))?;
        let list: Value = serde_json::from_str(&list).context("cannot read the list of tests")?;
        let mut names = Vec::new();
        for suite in list["rust-suites"].as_object().context("nextest lists no executables")?.values() {
            for (name, test) in suite["testcases"].as_object().into_iter().flatten() {
                if test["filter-match"]["status"] == "matches" {
                    names.push(name.clone());
                }
            }
        }
        Ok(names)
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
        self.runs.lock().expect("no thread panics while it adds its runs").extend(runs);
        ensure!(failed.is_empty(), "{}", failed.join(", "));
        Ok(())
    }

    fn run_once(&self, filter: &str) -> Result<Vec<TestRun>> {
        // The report goes to a directory of this run, so that root writes nothing to `target`.
        let store = tempfile::tempdir().context("cannot make a temporary directory")?;
        let config = store.path().join("nextest.toml");
        fs::write(&config, config_for_run(store.path()))?;

        let mut nextest = self.command("run", filter)?;
        nextest.arg(format!("--tool-config-file=xtask:{}", config.display()));
        nextest.args(["--no-tests=pass", "--no-input-handler", "--retries=0"]);
        nextest.args(["--failure-output=immediate", "--final-status-level=none"]);
        nextest.env("REDIRECTOR_BIN", self.redirector).env("REDIRECTOR_TEST_LOGS", self.logs.path());
        run_with_progress(&mut nextest)?;

        let report = fs::read_to_string(store.path().join("default/junit.xml")).context("nextest wrote no report")?;
        let report = Document::parse(&report).context("cannot read the report of nextest")?;
        let cases = report.descendants().filter(|node| node.has_tag_name("testcase"));
        let runs = cases.map(|case| read_test_case(case, &self.logs)).collect::<Result<Vec<_>>>()?;
        ensure!(!runs.is_empty(), "no test matches `{filter}`");
        Ok(runs)
    }

    fn command(&self, action: &str, filter: &str) -> Result<Command> {
        let mut nextest = Command::new(setup::find("cargo-nextest").context("cargo-nextest is not installed")?);
        nextest.current_dir(step::workspace()).args(["nextest", action, "--color=never", "--filterset", filter]);
        // Tests that need root or many minutes are ignored only for the sake of plain `cargo test`.
        nextest.arg("--run-ignored=all");
        nextest.arg("--cargo-metadata").arg(self.metadata.path().join("cargo.json"));
        nextest.arg("--binaries-metadata").arg(self.metadata.path().join("binaries.json"));
        Ok(nextest)
    }

    /// Prints the slowest tests, every run that did not pass, and the totals.
    pub(super) fn print_summary(self) {
        let mut runs = self.runs.into_inner().expect("no thread panics while it adds its runs");
        if runs.is_empty() {
            return;
        }
        runs.sort_by(|one, other| other.seconds.total_cmp(&one.seconds));
        println!("\nslowest tests");
        runs.iter().take(SLOWEST).for_each(|run| println!("{run}"));
        println!();
        for run in runs.iter().filter(|run| run.verdict != Verdict::Passed) {
            println!("{run}");
            run.error.iter().for_each(|line| println!("            {line:.300}"));
        }
        runs.retain(|run| !run.is_repeated);
        let passed = runs.iter().filter(|run| run.verdict == Verdict::Passed).count();
        let failed = runs.iter().filter(|run| run.verdict.is_failure()).count();
        println!("{passed} passed, {failed} failed, {} skipped", runs.len() - passed - failed);
    }
}

/// Returns the settings that depend on this run and on the number of CPUs.
fn config_for_run(store: &Path) -> String {
    // Three clusters keep two cores of 2 GHz busy, so a fourth would only starve their agents.
    let clusters = step::cpus() * 3 / 2;
    let threads = 2 * clusters;
    format!(
        "store.dir = {store:?}
        test-groups.'@tool:xtask:clusters'.max-threads = {clusters}
        [profile.default]
        junit.path = 'junit.xml'
        test-threads = {threads}
        [[profile.default.overrides]]
        filter = 'binary(e2e)'
        test-group = '@tool:xtask:clusters'"
    )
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
            Some("Error:") => {
                println!("{line}");
                others += &(line + "\n");
            }
            _ => others += &(line + "\n"),
        }
    }
    let status = nextest.wait()?;
    let is_complete = matches!(status.code(), Some(0 | TEST_RUN_FAILED)) && !others.contains("Cancelling due to");
    ensure!(is_complete, "cargo-nextest ended with {status}\n{others}");
    Ok(())
}

/// Reads a `testcase` of a JUnit report. Prints it unless it passed, and keeps its logs if it failed.
fn read_test_case(case: Node<'_, '_>, logs: &Logs) -> Result<TestRun> {
    let attribute = |name| case.attribute(name).with_context(|| format!("a test in nextest's report has no {name}"));
    let child = |name: &str| case.children().find(|child| child.has_tag_name(name));
    let [stdout, stderr] = ["system-out", "system-err"].map(|name| child(name).and_then(|child| child.text()));
    let stdout = stdout.unwrap_or_default();
    let stderr = stderr.unwrap_or_default();
    let failure = child("failure").or(child("error")).map(|failure| failure.attribute("type").unwrap_or_default());
    let verdict = match failure {
        None => Verdict::Passed,
        Some(kind) if kind.starts_with("test failure") => Verdict::of_failure(stderr),
        // A timeout or a signal has ended it.
        Some(_) => Verdict::Failed,
    };
    let executable = attribute("classname")?.to_owned();
    let name = attribute("name")?.to_owned();
    if !verdict.is_failure() {
        logs.remove(&name)?;
    }
    let logs = logs.of(&name);
    let error = if verdict == Verdict::Failed { root_cause(stderr) } else { Vec::new() };
    let seconds = attribute("time")?.parse()?;
    let run = TestRun { executable, name, seconds, verdict, is_repeated: false, logs, error };
    match failure {
        Some(kind) if run.verdict.is_failure() => println!("{run}\n{kind}\n{stdout}{stderr}"),
        Some(_) => println!("{run}"),
        None => {}
    }
    Ok(run)
}

/// Returns the lines of a failed test's output that name the cause. The context before it may be a whole log.
fn root_cause(stderr: &str) -> Vec<String> {
    let start = ["Caused by:", "Error: ", "panicked at "].iter().find_map(|marker| stderr.rfind(marker));
    let lines = stderr[start.unwrap_or(0)..].lines().take_while(|line| !line.contains("backtrace:"));
    lines.filter(|line| !line.is_empty()).take(ERROR_LINES).map(str::to_owned).collect()
}

impl fmt::Display for TestRun {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { executable, name, seconds, verdict, is_repeated, logs, error: _ } = self;
        let word = match verdict {
            _ if *is_repeated => "ran twice",
            Verdict::Passed => "passed",
            Verdict::Skipped(_) => "skipped",
            Verdict::TooSlow(_) => "TOO SLOW",
            Verdict::Failed => "FAILED",
        };
        write!(f, "  {word:<9} {seconds:>6.1} s  {executable} {name}")?;
        if let Verdict::Skipped(reason) | Verdict::TooSlow(reason) = verdict {
            write!(f, ": {reason}")?;
        }
        match logs {
            Some(logs) if !is_repeated => write!(f, "\n            logs: {}", logs.display()),
            _ => Ok(()),
        }
    }
}
