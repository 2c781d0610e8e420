//! Runs the program `redirector`: its commands, and the agent.

use std::process::{Output, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, ChildStderr, Command};
use tokio::task::JoinHandle;
use tokio::time::timeout;

const PROGRAM: &str = "redirector";

/// The program prints its fatal error after this text.
const ERROR_PREFIX: &str = "redirector: ";

const COMMAND_TIMEOUT: Duration = Duration::from_secs(45);

/// Time between SIGTERM and SIGKILL.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs a command, and returns its standard output.
pub(super) async fn run(arguments: &[&str]) -> Result<String> {
    run_with_input(arguments, "").await
}

pub(super) async fn run_with_input(arguments: &[&str], input: &str) -> Result<String> {
    let Output { status, stdout, stderr } = output(arguments, input).await?;
    let error = String::from_utf8_lossy(&stderr);
    ensure!(status.success(), "`{PROGRAM} {}` failed: {}", arguments[0], error.trim().trim_start_matches(ERROR_PREFIX));
    Ok(String::from_utf8_lossy(&stdout).into_owned())
}

/// Runs a command, and returns its output with any exit status.
pub(super) async fn output(arguments: &[&str], input: &str) -> Result<Output> {
    let mut child = spawn(Command::new(PROGRAM).args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()))?;
    if let Some(mut stdin) = child.stdin.take() {
        // If the command fails early, the pipe closes. Its error output says why.
        let _ = stdin.write_all(input.as_bytes()).await;
    }
    let output = timeout(COMMAND_TIMEOUT, child.wait_with_output()).await;
    Ok(output.with_context(|| format!("`{PROGRAM} {}` timed out", arguments[0]))??)
}

fn spawn(command: &mut Command) -> Result<Child> {
    command.stderr(Stdio::piped()).kill_on_drop(true).spawn().with_context(|| format!("cannot run {PROGRAM}"))
}

/// A running agent. Dropping it kills the agent, and the data plane keeps forwarding.
pub(super) struct AgentProcess {
    child: Child,
    /// Copies its log, and returns its fatal error.
    log: JoinHandle<String>,
}

impl AgentProcess {
    pub(super) fn start() -> Result<Self> {
        let mut child = spawn(Command::new(PROGRAM).arg("run"))?;
        let stderr = child.stderr.take().context("the agent has no error output")?;
        Ok(Self { child, log: tokio::spawn(copy_log(stderr)) })
    }

    pub(super) fn has_exited(&mut self) -> bool {
        !matches!(self.child.try_wait(), Ok(None))
    }

    /// Ends the agent unless it has exited, and returns its fatal error or its exit status.
    pub(super) async fn stop(mut self) -> Result<String> {
        if let Some(pid) = self.child.id().and_then(|id| Pid::from_raw(id as i32)) {
            kill_process(pid, Signal::TERM)?;
        }
        if timeout(STOP_TIMEOUT, self.child.wait()).await.is_err() {
            self.child.kill().await?;
        }
        let status = self.child.wait().await?;
        Ok(match timeout(STOP_TIMEOUT, self.log).await {
            Ok(Ok(error)) if !error.is_empty() => error,
            _ => status.to_string(),
        })
    }
}

async fn copy_log(stderr: ChildStderr) -> String {
    let mut lines = BufReader::new(stderr).split(b'\n');
    let mut error = Vec::new();
    while let Ok(Some(line)) = lines.next_segment().await {
        let line = String::from_utf8_lossy(&line);
        eprintln!("{line}");
        if line.starts_with(ERROR_PREFIX) || !error.is_empty() {
            error.push(line.trim_start_matches(ERROR_PREFIX).trim().to_owned());
        }
    }
    error.join(" ")
}
