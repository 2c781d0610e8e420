//! Runs other programs, and reports the progress of longer jobs.

use std::ffi::OsStr;
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Output};
use std::time::{Duration, Instant};
use std::{env, fmt, thread};

use anyhow::{Context as _, Result, ensure};

use crate::user;

/// Runs a command with its output on the terminal.
pub fn run(command: &mut Command) -> Result<()> {
    let status = command.status().with_context(|| format!("run {}", Line(command)))?;
    ensure!(status.success(), "{} failed: {status}", Line(command));
    Ok(())
}

/// Runs a command and returns its standard output.
pub fn read(command: &mut Command) -> Result<String> {
    let Output { status, stdout, stderr } = command.output().with_context(|| format!("run {}", Line(command)))?;
    ensure!(status.success(), "{} failed: {status}\n{}", Line(command), String::from_utf8_lossy(&stderr));
    String::from_utf8(stdout).with_context(|| format!("read the output of {}", Line(command)))
}

/// Returns a command that gets SIGTERM after this time, and SIGKILL a minute later. Ctrl-C still reaches it.
pub fn with_timeout(time: Duration, program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new("timeout");
    command.args(["--foreground", "--verbose", "--kill-after=60", &time.as_secs().to_string()]).arg(program);
    command
}

/// Returns the cargo that runs this program, without the variables that describe this package. Build scripts that read
/// them would run again, and dependencies would be built twice. It runs as the [user].
pub fn cargo() -> Command {
    cargo_at(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()).into())
}

/// As [`cargo`], with the cargo of another toolchain.
pub(crate) fn cargo_at(program: PathBuf) -> Command {
    let mut cargo = user::command(program);
    cargo.current_dir(workspace());
    let describes_package = |name: &str| {
        ["CARGO_PKG_", "CARGO_MANIFEST_"].iter().any(|prefix| name.starts_with(prefix))
            || name == "CARGO_PRIMARY_PACKAGE"
    };
    for (name, _) in env::vars_os().filter(|(name, _)| name.to_str().is_some_and(describes_package)) {
        cargo.env_remove(name);
    }
    cargo
}

/// Returns the top directory of the source tree.
pub fn workspace() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("xtask is a folder of the workspace")
}

/// Returns cargo's target directory.
pub fn target() -> PathBuf {
    let directory = env::var_os("CARGO_TARGET_DIR").map_or_else(|| "target".into(), PathBuf::from);
    workspace().join(directory)
}

/// Returns the number of CPUs that this process may use.
pub fn cpus() -> usize {
    thread::available_parallelism().map_or(1, usize::from)
}

/// Works on each item in a thread of its own. Returns the results in the order of the items.
pub fn in_parallel<I: Send, T: Send, All: FromIterator<T>>(
    items: impl IntoIterator<Item = I>,
    work: impl Fn(I) -> T + Sync,
) -> All {
    thread::scope(|scope| {
        let threads: Vec<_> = items.into_iter().map(|item| scope.spawn(|| work(item))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic))).collect()
    })
}

/// Prints the error of a command, if it has one, and returns its exit status.
pub fn exit_code(result: Result<()>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Results of the steps of a longer job.
#[derive(Default)]
pub(crate) struct Report {
    lines: Vec<(String, Duration, Option<String>)>,
    notes: Vec<String>,
}

impl Report {
    /// Runs one step and prints its result. The job continues after a failure, which returns `None`.
    pub(crate) fn step<T>(&mut self, name: &str, what: &str, work: impl FnOnce() -> Result<T>) -> Option<T> {
        println!("\n[{name}] {what}");
        let start = Instant::now();
        let result = work();
        let failure = result.as_ref().err().map(|error| format!("{error:#}"));
        let elapsed = start.elapsed();
        match &failure {
            None => println!("[{name}] done in {:.1} s", elapsed.as_secs_f64()),
            Some(failure) => println!("[{name}] FAILED after {:.1} s: {failure}", elapsed.as_secs_f64()),
        }
        self.lines.push((name.to_owned(), elapsed, failure));
        result.ok()
    }

    pub(crate) fn note(&mut self, note: String) {
        self.notes.push(note);
    }

    /// Prints the summary. Fails if any step has failed.
    pub(crate) fn finish(self) -> Result<()> {
        println!("\nsummary");
        for (name, elapsed, failure) in &self.lines {
            let verdict = failure.as_deref().map_or("ok", |failure| failure.lines().next().unwrap_or_default());
            println!("  {name:<10} {:>7.1} s  {verdict}", elapsed.as_secs_f64());
        }
        for note in &self.notes {
            println!("  note: {note}");
        }
        let failed: Vec<_> =
            self.lines.iter().filter(|(_, _, failure)| failure.is_some()).map(|(name, ..)| name.as_str()).collect();
        ensure!(failed.is_empty(), "failed: {}", failed.join(", "));
        Ok(())
    }
}

/// Shows a command as a user would type it.
struct Line<'a>(&'a Command);

impl fmt::Display for Line<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "`{}", self.0.get_program().display())?;
        for argument in self.0.get_args() {
            write!(formatter, " {}", argument.display())?;
        }
        formatter.write_str("`")
    }
}
