//! Builds the workspace once, checked by clippy, and runs its test executables.

use std::fmt;
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::step;

/// Number of tests in the summary.
const SLOWEST: usize = 10;

/// How many failed tests may run again. If more fail, load is not the cause.
const RETRIED_MAX: usize = 10;

/// All programs and tests of the workspace.
#[derive(Debug, Default)]
pub(super) struct Built {
    binaries: Vec<Binary>,
    warnings: usize,
}

#[derive(Debug)]
struct Binary {
    /// Name of its target, as in `cargo test --test NAME`. For unit tests, name of the package.
    name: String,
    is_test: bool,
    path: PathBuf,
    package: PathBuf,
}

impl Built {
    /// Builds everything, with clippy as the compiler: `cargo clippy` would compile all dependencies again. The product is optimised, since several clusters run side by side, and virtual machines emulate
    /// their CPU. Its unit tests are not: that would take another minute. The arguments never differ: for other packages,
    /// cargo chooses other features of dependencies, and builds those again.
    pub(super) fn build() -> Result<Self> {
        let mut built = Self::default();
        let optimised = ["--config", "profile.dev.package.redirector.opt-level=1"];
        built.add(step::cargo().args(["build", "--workspace", "--bins", "--test=*", "--bench=*"]).args(optimised))?;
        let without_unit_tests = ["--exclude=suite", "--exclude=simulation"];
        built.add(step::cargo().args(["test", "--no-run", "--workspace", "--lib"]).args(without_unit_tests))?;
        built.binaries.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(built)
    }

    /// Runs a build, prints its warnings and errors, and adds its executables.
    fn add(&mut self, cargo: &mut Command) -> Result<()> {
        cargo.env("RUSTC_WORKSPACE_WRAPPER", "clippy-driver").arg("--message-format=json").stdout(Stdio::piped());
        let mut child = cargo.spawn().context("run cargo")?;
        for line in BufReader::new(child.stdout.take().context("its output is piped")?).lines() {
            let message: Value = serde_json::from_str(&line?).context("read the messages of cargo")?;
            if let Some(text) = message["message"]["rendered"].as_str() {
                eprint!("{text}");
                self.warnings += 1;
            }
            self.binaries.extend(Binary::from_message(&message));
        }
        let status = child.wait()?;
        ensure!(status.success(), "the build failed: {status}");
        Ok(())
    }

    /// Fails if the compiler or clippy has warned.
    pub(super) fn check_warnings(&self) -> Result<()> {
        ensure!(self.warnings == 0, "the build printed {} warnings", self.warnings);
        Ok(())
    }

    pub(super) fn program(&self, name: &str) -> Result<&Path> {
        self.find(name, false).map(|binary| &*binary.path)
    }

    pub(super) fn test(&self, name: &str) -> Result<&Path> {
        self.find(name, true).map(|binary| &*binary.path)
    }

    pub(super) fn tests(&self) -> Vec<&str> {
        self.binaries.iter().filter(|binary| binary.is_test).map(|binary| &*binary.name).collect()
    }

    /// Runs the test executables of this name, prints their output, and adds the time of each test to `times`. Goes on
    /// after a failure.
    pub(super) fn run(&self, test: &str, args: &[&str], times: &mut Times) -> Result<()> {
        let failed = self.failed_tests(test, args, times)?;
        ensure!(failed.is_empty(), "tests of `{test}` failed: {}", failed.join(", "));
        Ok(())
    }

    /// As [`Built::run`], but runs up to [`RETRIED_MAX`] failed tests again, one at a time: tests that run side by side can
    /// starve each other. Calls `calm` before that. Returns the tests that passed only then.
    pub(super) fn run_and_retry(
        &self,
        test: &str,
        args: &[&str],
        times: &mut Times,
        calm: impl FnOnce(),
    ) -> Result<Vec<String>> {
        let failed = self.failed_tests(test, args, times);
        calm();
        let failed = failed?;
        ensure!(failed.len() <= RETRIED_MAX, "{} tests of `{test}` failed: {}", failed.len(), failed.join(", "));
        if !failed.is_empty() {
            let mut args = vec!["--exact", "--test-threads=1"];
            args.extend(failed.iter().map(String::as_str));
            self.run(test, &args, times)?;
        }
        Ok(failed)
    }

    fn failed_tests(&self, test: &str, args: &[&str], times: &mut Times) -> Result<Vec<String>> {
        let mut failed = Vec::new();
        for binary in self.binaries.iter().filter(|binary| binary.is_test && binary.name == test) {
            failed.extend(self.run_binary(binary, args, times)?);
        }
        Ok(failed)
    }

    fn run_binary(&self, binary: &Binary, args: &[&str], times: &mut Times) -> Result<Vec<String>> {
        let test = &binary.name;
        println!("\n{test} {}", args.join(" "));
        let mut command = Command::new(&binary.path);
        command.args(args).current_dir(&binary.package).env("REDIRECTOR_BIN", self.program("redirector")?);
        // On a stable toolchain, only this makes tests report their times.
        command.args(["-Zunstable-options", "--report-time"]).env("RUSTC_BOOTSTRAP", "1").stdout(Stdio::piped());
        let mut child = command.spawn().with_context(|| format!("run the tests of `{test}`"))?;
        let mut failed = Vec::new();
        for line in BufReader::new(child.stdout.take().context("its output is piped")?).split(b'\n') {
            let line = line.with_context(|| format!("read the output of the tests of `{test}`"))?;
            let line = String::from_utf8_lossy(&line);
            println!("{line}");
            times.read(test, &line);
            failed.extend(failed_test(&line).map(str::to_owned));
        }
        let status = child.wait()?;
        ensure!(status.success() || !failed.is_empty(), "the tests of `{test}` ended early: {status}");
        Ok(failed)
    }

    fn find(&self, name: &str, is_test: bool) -> Result<&Binary> {
        let binary = self.binaries.iter().find(|binary| binary.name == name && binary.is_test == is_test);
        binary.with_context(|| format!("cargo built no {} named `{name}`", if is_test { "test" } else { "program" }))
    }
}

impl Binary {
    /// Reads the executable from a message of cargo, if the message announces one. Benches are only checked.
    fn from_message(message: &Value) -> Option<Self> {
        if message["target"]["kind"][0] == "bench" {
            return None;
        }
        Some(Self {
            name: message["target"]["name"].as_str()?.to_owned(),
            is_test: message["profile"]["test"].as_bool()?,
            path: message["executable"].as_str()?.into(),
            package: Path::new(message["manifest_path"].as_str()?).parent()?.into(),
        })
    }
}

/// Time of each test, in seconds.
#[derive(Debug, Default)]
pub(super) struct Times(Vec<(f64, String)>);

impl Times {
    /// Adds the time in a line like `test NAME ... ok <1.234s>`. Ignores other lines.
    fn read(&mut self, executable: &str, line: &str) {
        if let Some((seconds, test)) = time(line) {
            self.0.push((seconds, format!("{executable} {test}")));
        }
    }
}

impl fmt::Display for Times {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut slowest: Vec<_> = self.0.iter().collect();
        slowest.sort_by(|one, other| other.0.total_cmp(&one.0));
        for (seconds, test) in slowest.into_iter().take(SLOWEST) {
            writeln!(formatter, "  {seconds:>7.1} s  {test}")?;
        }
        Ok(())
    }
}

/// Returns the name in a line like `test NAME ... FAILED <1.234s>`.
fn failed_test(line: &str) -> Option<&str> {
    let (name, outcome) = line.strip_prefix("test ")?.split_once(" ... ")?;
    outcome.starts_with("FAILED").then_some(name)
}

fn time(line: &str) -> Option<(f64, &str)> {
    let (name, outcome) = line.strip_prefix("test ")?.split_once(" ... ")?;
    let (_, seconds) = outcome.strip_suffix("s>")?.rsplit_once('<')?;
    Some((seconds.parse().ok()?, name))
}

#[cfg(test)]
mod tests {
    use super::{Times, failed_test, time};

    #[test]
    fn times_are_read_from_result_lines_only() {
        assert_eq!(time("test lab::faults ... ok <1.250s>"), Some((1.25, "lab::faults")));
        assert_eq!(time("test lab::faults ... FAILED <12.000s>"), Some((12.0, "lab::faults")));
        assert_eq!(time("test lab::held ... ignored, run by another"), None);
        assert_eq!(time("test result: ok. 3 passed; finished in 0.01s"), None);
    }

    #[test]
    fn failed_tests_are_named() {
        assert_eq!(failed_test("test lab::faults ... FAILED <12.000s>"), Some("lab::faults"));
        assert_eq!(failed_test("test lab::faults ... ok <1.250s>"), None);
        assert_eq!(failed_test("test result: FAILED. 3 passed; 1 failed"), None);
    }

    #[test]
    fn ten_slowest_tests_are_printed_slowest_first() {
        let times = Times((0..20).map(|number| (f64::from(number), format!("test{number}"))).collect());
        let lines: Vec<String> = times.to_string().lines().map(str::to_owned).collect();
        assert_eq!(lines.len(), 10);
        assert!(lines[0].ends_with("19.0 s  test19"), "{}", lines[0]);
    }
}
