//! One host of a lab: a network namespace, and functions that run commands in it.
//!
//! Commands enter only the network namespace. `ip netns exec` also mounts a new /sys, which hides the pins in
//! /sys/fs/bpf.

use std::ffi::OsStr;
use std::io::Write;
use std::process::{Command, Output, Stdio};
use std::{fs, panic, thread};

use anyhow::{Context, Result, bail, ensure};
use redirector_base::namespace::enter_network;

/// A host of a lab.
#[derive(Clone, Debug)]
pub struct Host {
    name: String,
    namespace: String,
}

impl Host {
    pub(super) fn new(name: String, namespace: String) -> Self {
        Self { name, namespace }
    }

    /// Returns the host's name within its lab.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the namespace's name, as `ip netns` lists it.
    pub fn namespace(&self) -> &str {
        &self.namespace
    }

    /// Returns a command that runs on this host.
    ///
    /// `nsenter` enters the namespace. A hook before `exec` would do that too, but then the kernel copies the page tables
    /// of the test, which maps large BPF maps.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net=/run/netns/{}", self.namespace)).arg(program);
        command
    }

    /// Runs a closure on this host, on a new thread. Threads and sockets that it creates belong to this host too.
    pub fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> Result<T> {
        let enter = || enter_network(fs::File::open(format!("/run/netns/{}", self.namespace))?);
        let entered = thread::scope(|scope| {
            let thread = scope.spawn(|| enter().map(|()| work()));
            thread.join().unwrap_or_else(|payload| panic::resume_unwind(payload))
        });
        entered.with_context(|| format!("cannot enter the network namespace {}", self.namespace))
    }

    /// Runs `ip -batch` with these lines on this host.
    pub fn ip(&self, lines: &[impl AsRef<str>]) -> Result<()> {
        ip_batch(self.command("ip"), lines).with_context(|| format!("setting up the network of {}", self.name))
    }

    /// Runs a program on this host with a text as its input. If the program is missing, the error names `package`.
    pub(crate) fn feed(&self, program: &str, package: &str, args: &[&str], text: &str) -> Result<()> {
        let output = feed(self.command(program).args(args), text)?;
        let error = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.code() != Some(127), "cannot run `{program}`: install the package {package}");
        ensure!(output.status.success(), "`{program}` on {}: {}", self.name, error.trim());
        Ok(())
    }

    /// Applies rules of nftables on this host, in one transaction.
    pub(crate) fn nft(&self, rules: &str) -> Result<()> {
        self.feed("nft", "nftables", &["-f", "-"], rules)
    }

    /// Writes settings below `/proc/sys/net`.
    pub fn sysctl(&self, settings: &[(&str, &str)]) -> Result<()> {
        self.run(|| {
            for (key, value) in settings {
                let path = format!("/proc/sys/net/{key}");
                fs::write(&path, value).with_context(|| format!("cannot write {value} to {path} on {}", self.name))?;
            }
            Ok(())
        })?
    }
}

/// Runs `ip -batch` with these lines. `ip` is the command without arguments.
pub(super) fn ip_batch(mut ip: Command, lines: &[impl AsRef<str>]) -> Result<()> {
    let text: String = lines.iter().flat_map(|line| [line.as_ref(), "\n"]).collect();
    let output = feed(ip.args(["-batch", "-"]), &text)?;
    if !output.status.success() {
        let error = String::from_utf8_lossy(&output.stderr);
        // The last line is "Command failed -:LINE".
        let line = error.trim().rsplit(':').next().and_then(|number| number.parse::<usize>().ok());
        let failed = line.and_then(|number| text.lines().nth(number.checked_sub(1)?)).unwrap_or("-batch");
        bail!("`ip {failed}`: {}", error.lines().next().unwrap_or("failed"));
    }
    Ok(())
}

/// Runs a command with a text as its input.
fn feed(command: &mut Command, text: &str) -> Result<Output> {
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut child = command.spawn().with_context(|| format!("cannot run {command:?}"))?;
    if let Some(mut input) = child.stdin.take() {
        // If the program fails early, the pipe closes. Its error output says why.
        let _ = input.write_all(text.as_bytes());
    }
    child.wait_with_output().with_context(|| format!("waiting for {command:?}"))
}
